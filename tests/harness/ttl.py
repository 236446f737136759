"""How much more than the requested TTL a real cluster may report.

A TTL starts at the upper bound of the cluster's time and ends by the lower. Late heartbeats move those bounds apart.
"""

from paxoskv.server.peers.intervals import TOLERANCE_MS

TTL_EXCESS_MS = TOLERANCE_MS
TTL_EXCESS_S = TTL_EXCESS_MS / 1000
