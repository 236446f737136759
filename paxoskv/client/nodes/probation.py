"""How long a SLOW node must be steady before the client returns to it.

A throttled node answers most calls promptly, so one prompt call proves little. The client therefore probes the node
while it routes calls around it, and returns only after a *period* without a late answer. All clients see the same
stalls, so they stay away together. Probes cannot show every fault, so the period doubles after each relapse.

After the period, the node gets *trial calls*, and the first prompt one ends the probation. All clients make them at the
same moments of the nodes' time, because a hot key is slow for as long as its writers use different nodes.
"""

import math
from collections import deque
from typing import Final

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.probes import Probe

_PERIOD_S_MIN: Final = 0.25
_PERIOD_S_MAX: Final = 16.0
# A node that becomes SLOW within this time after its probation has relapsed, which doubles its next period.
_RELAPSE_S: Final = 2.0
_PROBE_INTERVAL_S: Final = 0.02
_ROUND_TRIPS: Final = 16
# Trial calls are due when the node's clock shows a multiple of these intervals, so that all clients return together.
_FIRST_TRIAL_MS: Final = 250
_LATER_TRIAL_MS: Final = 500


class Probation:
    """The probation of one node, for reads or for writes. Times are the event loop's."""

    def __init__(self) -> None:
        self.is_active = False
        self._period_s = _PERIOD_S_MIN
        self._trial_at = -math.inf
        self._steady_since = self._ended_at = -math.inf
        self._probe: Probe | None = None
        self._round_trips_s: deque[float] = deque(maxlen=_ROUND_TRIPS)
        """Round-trip times of the last probes, whose minimum is the baseline for a stall. Older times are dropped, so
        that a path that has become longer for good counts as steady again."""

    def begin(self, now: float) -> None:
        """Record that the node has become SLOW, unless it already is."""
        if self.is_active:
            return
        is_relapse = now < self._ended_at + _RELAPSE_S
        self._period_s = min(2 * self._period_s, _PERIOD_S_MAX) if is_relapse else _PERIOD_S_MIN
        self.is_active, self._steady_since, self._probe, self._trial_at = True, now, None, now

    def record_stall(self, until: float) -> None:
        """Restart the period that must pass without a stall, because the node was unresponsive up to `until`."""
        self._steady_since = max(self._steady_since, until)

    def record_prompt_answer(self, now: float) -> None:
        """End the probation if the node has been steady."""
        if self.is_active and self._is_steady(now):
            self.is_active, self._ended_at = False, now

    def take_trial(self, connection: Connection, late_s: float) -> bool:
        """Return True if a trial call is due. Until then, probe the node; an answer `late_s` overdue is a stall.

        Calls that avoid the node drive this method, and no timer does. So an idle client sends nothing, and probes
        never outnumber calls.
        """
        now = connection.loop.time()
        self._observe(connection, late_s, now)
        if not self._is_steady(now):
            self._trial_at = _next_multiple(connection, self._steady_since + self._period_s, _FIRST_TRIAL_MS)
        if now < self._trial_at:
            return False
        # Skip _PROBE_INTERVAL_S ahead, so that a corrected estimate of the node's clock does not repeat this trial.
        self._trial_at = _next_multiple(connection, now + _PROBE_INTERVAL_S, _LATER_TRIAL_MS)
        return True

    def _is_steady(self, now: float) -> bool:
        """Whether no stall has been seen for a whole period."""
        return now >= self._steady_since + self._period_s

    def _observe(self, connection: Connection, late_s: float, now: float) -> None:
        """Record a stall if the last probe's answer is late, and send the next probe when it is due."""
        probe, round_trips_s = self._probe, self._round_trips_s
        if not round_trips_s:
            round_trips_s.append(connection.probes.round_trip_s)
        if probe is not None and (probe.answered_at is not None or probe in connection.probes.unanswered):
            waited_until = now if probe.answered_at is None else probe.answered_at
            if waited_until - probe.sent_at > min(round_trips_s) + late_s:
                self.record_stall(waited_until)
            if probe.answered_at is None or now < probe.sent_at + _PROBE_INTERVAL_S:
                return
            round_trips_s.append(waited_until - probe.sent_at)
        self._probe = None if self._is_steady(now) else connection.probe()


def _next_multiple(connection: Connection, time: float, step_ms: int) -> float:
    """Return the first loop time after `time` at which the node's clock shows a multiple of `step_ms`."""
    return time + (step_ms - connection.time_ms(time) % step_ms) / 1000
