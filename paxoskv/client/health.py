"""Detection of unresponsive and slow nodes."""

import asyncio
from collections.abc import Callable
from typing import Final

from paxoskv.client.connection import Connection

# A node with pending requests is checked at this interval. If it has sent nothing it is probed, and after two more
# checks it is declared unresponsive.
_CHECK_S: Final = 0.1
_PROBE_CHECKS: Final = 2
# Each answered probe doubles the number of checks before the next one, to spare a busy node.
_PROBE_AFTER_MAX: Final = 16
# A node is slow after this many consecutive samples above _SLOW_TIMES * baseline + _SLOW_S.
_SLOW_ANSWERS: Final = 3
_SLOW_TIMES: Final = 3.0
_SLOW_S: Final = 0.005
# Interval between trial calls to a slow node.
_RETRY_S: Final = 1.0
# A node that a hedge has overtaken gets its first trial call this soon. The interval doubles up to _RETRY_S.
_TRIAL_S_MIN: Final = 0.05


class Health:
    """The health of one node. It adds itself to `group`, the nodes that its latency is compared with."""

    def __init__(self, group: "list[Health]", on_silence: Callable[[Connection], None]) -> None:
        self.watched: Connection | None = None
        """The connection being monitored."""
        self.samples = True
        """Whether to sample the latency of the next request."""
        self._group = group
        self._on_silence = on_silence
        self._silent = 0
        """Consecutive checks without incoming data."""
        self._probe_after = 1
        """Number of such checks that triggers a probe."""
        self._is_probed = False
        # Latest and lowest latency in seconds, indexed by `is_read`.
        self._last = [0.0, 0.0]
        self._best = [float("inf"), float("inf")]
        self._slow = [0, 0]
        self._retry_at = 0.0
        self._trial_s = [0.0, 0.0]
        """The interval between trial calls while the node is overtaken, else 0."""
        self._trial_at = [0.0, 0.0]
        group.append(self)

    def watch(self, connection: Connection) -> None:
        """Monitor the connection while it has pending requests."""
        self.watched = connection
        if connection.heard:
            self._silent = 0
            connection.heard = False
        asyncio.get_running_loop().call_later(_CHECK_S, self._check, connection)

    def _check(self, connection: Connection) -> None:
        if self.watched is not connection:
            return
        self.samples = True
        if connection.takes_ids and connection.heard:
            connection.refresh_clock()
        if connection.closed or not connection.has_pending:
            self.watched = None
            return
        # Count checks rather than seconds, because this process may itself have been paused. Silence during write
        # backpressure is not the node's fault either.
        if connection.heard or connection.suspect or not connection.writable:
            self._silent = 0
            self._probe_after = min(2 * self._probe_after, _PROBE_AFTER_MAX) if self._is_probed else 1
            self._is_probed = False
        else:
            self._silent += 1
        connection.heard = False
        if self._silent == self._probe_after:
            self._is_probed = True
            connection.probe()
        elif self._silent >= self._probe_after + _PROBE_CHECKS:
            self._silent = 0
            self._probe_after = 1
            self._is_probed = False
            self._on_silence(connection)
        asyncio.get_running_loop().call_later(_CHECK_S, self._check, connection)

    def record_latency(self, is_read: bool, seconds: float) -> None:
        """Record a latency sample."""
        self.samples = False
        self._last[is_read] = seconds
        self._best[is_read] = min(self._best[is_read], seconds)
        others = [each._last[is_read] for each in self._group if each is not self and each._last[is_read]]
        # The baseline includes the node's own best, so that distance alone does not move its keys to other nodes.
        usual = max(min(others, default=seconds), self._best[is_read])
        if seconds > _SLOW_TIMES * usual + _SLOW_S:
            self._slow[is_read] += 1
        else:
            self._slow[is_read] = 0

    def record_overtaken(self, is_read: bool) -> None:
        """Record that another node answered a request first, although this one had a head start."""
        if not self._trial_s[is_read]:
            self._trial_s[is_read] = _TRIAL_S_MIN
            self._trial_at[is_read] = asyncio.get_running_loop().time() + _TRIAL_S_MIN

    def record_recovered(self, is_read: bool) -> None:
        """Record that the node has answered a request before any hedge did."""
        self._trial_s[is_read] = 0.0

    def is_overtaken(self, is_read: bool) -> bool:
        """Whether hedges keep winning, as when the node is cut off from its peers. Lets a trial call through."""
        if not self._trial_s[is_read]:
            return False
        now = asyncio.get_running_loop().time()
        if now < self._trial_at[is_read]:
            return True
        self._trial_s[is_read] = min(2 * self._trial_s[is_read], _RETRY_S)
        self._trial_at[is_read] = now + self._trial_s[is_read]
        self.samples = True
        return False

    def is_sound(self, is_read: bool) -> bool:
        """Whether the node is neither overtaken nor slow."""
        return not self._trial_s[is_read] and self._slow[is_read] < _SLOW_ANSWERS

    def should_avoid(self, is_read: bool) -> bool:
        """Whether to route around this node. Lets an occasional trial call through."""
        if self._trial_s[is_read]:
            return self.is_overtaken(is_read)
        if self._slow[is_read] < _SLOW_ANSWERS:
            return False
        now = asyncio.get_running_loop().time()
        if now < self._retry_at:
            return True
        self._retry_at = now + _RETRY_S
        self.samples = True
        return False
