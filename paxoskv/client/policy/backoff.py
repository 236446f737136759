"""Step 4: the suspension of probes and hedges after hedges that have not helped."""

from typing import Final

from paxoskv.client.policy.allowances import DEADLINE_PARTS

_FUTILE_HEDGES: Final = 3
"""A backoff begins after this many hedges that did not help.
Test: test_a_stall_of_all_nodes_causes_few_hedges_and_does_not_delay_the_next_failover"""
_PROMPT_SHARE: Final = 0.6
"""An answer is *prompt*, and ends a backoff, if its latency is below this share of the hedge delay before the
backoff.
Test: test_a_stall_of_all_nodes_causes_few_hedges_and_does_not_delay_the_next_failover"""
_BACKOFF_TIMES: Final = 4
"""During a backoff, an attempt is left alone for this multiple of the highest latency seen, which outruns a growing
queue.
Test: test_a_stall_of_all_nodes_causes_few_hedges_and_does_not_delay_the_next_failover"""
_BACKOFF_S_MAX: Final = 4.0
"""The limit of that wait, so that a call with a long timeout leaves a node that fails during an overload.
Test: test_calls_leave_a_node_that_fails_during_a_backoff"""
_BACKOFF_LASTS_S_MAX: Final = 1.0
"""A backoff ends this long after the latency has stopped rising. If the node has failed, no prompt answer would end
it.
Test: test_calls_leave_a_node_that_fails_during_a_backoff"""
BACKOFF_RECHECK_S: Final = 0.025
"""The time after which a call that waits out a backoff checks it again, because a backoff may end early.
Test: test_calls_leave_a_node_that_fails_during_a_backoff"""


class Backoff:
    """Postpones probes and hedges while they would only add to the load of a cluster that is slow as a whole.

    A hedge is *futile* if it loses to an earlier copy or becomes overdue itself. A backoff begins after _FUTILE_HEDGES
    such hedges with no prompt answer in between. It ends with the first prompt answer, or at most _BACKOFF_LASTS_S_MAX
    after the latency has stopped rising.
    """

    def __init__(self) -> None:
        self.futile_hedges = 0
        """The number of futile hedges since the last prompt answer. While there are any, every reply is sampled, so
        that no prompt answer is missed."""
        self._wait_s = self._until = self._prompt_s = 0.0
        """The wait of each attempt, the end of the backoff, and the latency below which an answer is prompt."""

    def wait_s(self, now: float) -> float:
        """Return how long a copy must have waited before it is probed or hedged. It is 0 outside a backoff."""
        return self._wait_s if now < self._until and self.futile_hedges >= _FUTILE_HEDGES else 0.0

    def record_futile_hedge(self, delay_s: float, waited_s: float, now: float) -> None:
        """Record a call that has waited for `waited_s`, although it was hedged after `delay_s`."""
        if now >= self._until:
            self.futile_hedges, self._wait_s, self._prompt_s = 0, 0.0, _PROMPT_SHARE * delay_s
        self.futile_hedges += 1
        self._extend(waited_s, now)

    def record_latency(self, seconds: float, now: float) -> None:
        """Record an answer's latency. A prompt answer ends the backoff, and a rising latency extends it."""
        if seconds < self._prompt_s or now >= self._until:
            self.futile_hedges, self._until = 0, 0.0
        else:
            self._extend(seconds, now)

    def _extend(self, waited_s: float, now: float) -> None:
        # The backoff lasts for two waits, so that the attempts that it postpones can report their latency in time.
        if (wait_s := min(_BACKOFF_TIMES * waited_s, _BACKOFF_S_MAX)) >= self._wait_s:
            self._wait_s, self._until = wait_s, now + min(2 * wait_s, _BACKOFF_LASTS_S_MAX)


def backoff_ends_at(wait_s: float, sent_at: float, left_s: float) -> float:
    """Return until when a backoff of `wait_s` keeps an attempt, sent with `left_s` to go, from probes and hedges."""
    return sent_at + min(wait_s, left_s / DEADLINE_PARTS)
