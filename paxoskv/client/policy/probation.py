"""Step 5: when calls return to a node that has been SLOW."""

import math
from collections import deque
from typing import Final

from paxoskv.client.policy.probes import ConnectionView, Probe

_PERIOD_S_MIN: Final = 0.25
"""The first period of a probation. It spans more than two of the 100 ms cycles in which Linux throttles a container.
Test: test_a_throttled_node_delays_no_call_after_its_first_stalls"""
_PERIOD_S_MAX: Final = 16.0
"""The longest period, so that calls return to a node that has been repaired after many relapses.
Test: test_calls_return_within_20_s_however_often_a_node_has_relapsed"""
_RELAPSE_S: Final = 2.0
"""A node that becomes SLOW within this time after its probation has relapsed, which doubles its next period.
Test: test_each_relapse_keeps_the_calls_away_for_longer"""
_PROBE_INTERVAL_S: Final = 0.02
"""The shortest interval between probes of a node on probation, so that a busy client does not flood it.
Test: test_a_node_that_stays_slow_gets_few_of_a_busy_clients_probes_and_calls"""
_ROUND_TRIPS: Final = 16
"""The number of recent probes whose fastest is the baseline for a stall. Older ones are dropped, so that a path that
has become longer for good counts as steady again.
Test: test_a_client_returns_to_its_chosen_node_although_the_path_has_become_longer"""
_FIRST_TRIAL_MS: Final = 250
"""The first trial call is due when the node's clock shows a multiple of this, so that all clients return together.
Test: test_clients_that_leave_during_one_stall_make_their_first_trials_together"""
_LATER_TRIAL_MS: Final = 500
"""The same for further trial calls. It also limits how many calls a node that stays slow can delay.
Test: test_a_node_that_stays_slow_gets_few_of_a_busy_clients_probes_and_calls"""


class Probation:
    """The probation of one node, for reads or for writes."""

    def __init__(self) -> None:
        self.is_active = False
        self._period_s = _PERIOD_S_MIN
        self._trial_at = -math.inf
        self._steady_since = self._ended_at = -math.inf
        self.probe: Probe | None = None
        self._round_trips_s: deque[float] = deque(maxlen=_ROUND_TRIPS)
        """Round-trip times of the last probes, whose minimum is the baseline for a stall."""

    def begin(self, now: float) -> None:
        """Record that the node has become SLOW, unless it already is."""
        if self.is_active:
            return
        is_relapse = now < self._ended_at + _RELAPSE_S
        self._period_s = min(2 * self._period_s, _PERIOD_S_MAX) if is_relapse else _PERIOD_S_MIN
        self.is_active, self._steady_since, self.probe, self._trial_at = True, now, None, now

    def forget_relapses(self) -> None:
        """Return to the first period. In an overload every node seems slow, and clients that stay on different nodes
        make those compete for keys."""
        self._period_s = _PERIOD_S_MIN

    def record_stall(self, until: float) -> None:
        """Restart the period that must pass without a stall, because the node was unresponsive up to `until`."""
        self._steady_since = max(self._steady_since, until)

    def record_prompt_answer(self, now: float) -> None:
        """End the probation if the node has been steady."""
        if self.is_active and self._is_steady(now):
            self.is_active, self._ended_at = False, now

    def take_trial(self, connection: ConnectionView, now: float) -> bool:
        """Return True if a trial call is due, which the caller should then send. Call `observe` first."""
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

    def observe(self, connection: ConnectionView, late_s: float, now: float) -> bool:
        """Record a stall if the last probe is `late_s` overdue. Returns whether to send another, and set `probe`.

        Calls that avoid the node drive this method, and no timer does. So an idle client sends nothing, and probes
        never outnumber calls.
        """
        probe, round_trips_s = self.probe, self._round_trips_s
        if not round_trips_s:
            round_trips_s.append(connection.probes.round_trip_s)
        # A probe that is neither answered nor pending was lost with an earlier connection, and shows nothing.
        if probe is not None and (probe.answered_at is not None or probe in connection.probes.unanswered):
            waited_until = now if probe.answered_at is None else probe.answered_at
            if waited_until - probe.sent_at > min(round_trips_s) + late_s:
                self.record_stall(waited_until)
            if probe.answered_at is None or now < probe.sent_at + _PROBE_INTERVAL_S:
                return False
            round_trips_s.append(waited_until - probe.sent_at)
        self.probe = None
        return not self._is_steady(now)


def _next_multiple(connection: ConnectionView, time: float, step_ms: int) -> float:
    """Return the first loop time after `time` at which the node's clock shows a multiple of `step_ms`."""
    return time + (step_ms - connection.time_ms(time) % step_ms) / 1000
