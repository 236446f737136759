"""Steps 1 and 4: one client's hedge delays, and the budget that its hedges and its repeats of refused calls share."""

import math
from collections.abc import Sequence
from typing import Final

from paxoskv.client.policy.allowances import (
    READ,
    SCAN,
    TRANSACTION,
    WRITE,
    RequestView,
    busy_limit_s,
    share_of,
    transfer_s,
)
from paxoskv.client.policy.backoff import Backoff
from paxoskv.client.policy.health import Health, NodeView, State
from paxoskv.client.policy.progress import Limits, Progress

_MANY_KEYS: Final = 4
"""Transactions with many keys are of the class TRANSACTION, but have their own estimate."""

# Step 1: the hedge delay.

_DELAYS_S_MIN: Final = (0.025, 0.025, 0.15, 0.025, 0.025)
"""By request class: the shortest hedge delay. It keeps the brief pauses of a healthy node from causing hedges.
The pages of scans differ too much in cost for their average to predict the next, so they get longer.
Test: test_a_brief_pause_of_a_node_causes_no_hedge"""
_LATENCY_S_FIRST: Final = 0.05
"""The latency estimate before any reply. It is high, so that a client in another region does not hedge its first
calls.
Test: test_a_distant_client_does_not_hedge_its_first_call"""
_SAMPLE_EVERY: Final = 8
"""One reply in this many is sampled. That saves CPU, and one stall does not count once for each call that it has
delayed.
Test: test_one_stall_of_several_calls_barely_delays_the_next_hedge"""
_RECENT_TIMES: Final = 12
"""The hedge delay of a read or write is at most this multiple of the fastest recent sample. A node that stalls half of
the time would otherwise raise the delay above its stalls, and never be found SLOW.
Test: test_a_throttled_node_delays_no_call_after_its_first_stalls"""
_RECENT_S: Final = 0.2
"""How long that sample counts. It expires so that the delay can follow a lasting rise in latency.
Test: test_hedges_stop_after_a_lasting_rise_in_latency"""
_HOLD_PATIENCE_S: Final = 0.1
"""How long a responsive node may make no progress in locking the keys that `transact` reads, since a needless copy
would lock them a second time. A wait for another caller's locks counts as progress, and needs no patience.
Test: test_a_short_wait_for_a_hold_does_not_lock_its_keys_twice"""
_BARE_QUORUM_PATIENCE_S: Final = 1.0
"""The same for any transaction while only a majority of its replicas is up. Another node would wait for the same
replicas, and its copy would compete for the locks.
Test: test_a_transaction_is_not_hedged_to_a_node_that_needs_the_same_slow_replica"""

# Step 4: the cost of hedges.

_BURST: Final = 512.0
"""The size of the token bucket. It covers an application's calls in flight when a node fails.
Test: test_hedges_add_a_small_fraction_to_a_sustained_overload"""
_HEDGES_PER_REPLY: Final = 0.05
"""The tokens that a reply earns, and so the share that hedges can add to a sustained overload.
Test: test_hedges_add_a_small_fraction_to_a_sustained_overload"""
_HEDGES_PER_S: Final = 10.0
"""The tokens that time earns, so that a client with an empty bucket and no replies can recover.
Test: test_a_client_without_tokens_or_replies_can_soon_hedge_again"""
_TOKENS_WHEN_REFUSED: Final = 4.0
"""A node's refusal for lack of capacity leaves at most this many tokens. They let a client that is rarely refused try
each node, and keep one that is often refused from multiplying the load.
Test: test_refused_calls_are_rarely_repeated"""
_REFUSED_S: Final = 1.0
"""For this long after such a refusal, only replies earn tokens. Many small clients would otherwise each add
_HEDGES_PER_S to the overload.
Test: test_refused_calls_are_rarely_repeated"""
_ATTEMPTS_MAX: Final = 3
"""The most copies of a call on responsive nodes. A stall of a large cluster would otherwise put a copy on every
node.
Test: test_a_stall_of_five_nodes_does_not_put_a_copy_on_each"""
_HEDGE_INTERVAL_S_MAX: Final = 0.5
"""A call's hedges come at growing intervals up to this one, so that an old call soon finds a node that has
recovered.
Test: test_an_old_call_soon_finds_nodes_that_have_recovered"""
_BACKLOG_CALLS: Final = 4
"""A client with fewer calls in flight cannot overload the cluster with hedges, so it ignores a backoff.
Test: test_a_backoff_delays_neither_a_lone_call_nor_calls_with_a_short_timeout"""


class Hedging:
    """One client's latency estimates, computed like TCP's retransmission timeout, and its token bucket."""

    def __init__(self) -> None:
        self.delays_s = [max(2 * _LATENCY_S_FIRST, least) for least in _DELAYS_S_MIN]
        """By request class: the *hedge delay*, for which a request may make no progress before it is hedged."""
        writes = Backoff()
        self.backoffs = (writes, Backoff(), Backoff(), writes)
        """The backoff of each request class. Transactions and writes share one."""
        self.replies = 0
        """The number of successful replies so far. Replies earn tokens for hedges."""
        self.fastest_s = 0.0
        """The lowest latency sampled so far, or 0 without a sample. It bounds the round trip to the nearest node."""
        self._means = [_LATENCY_S_FIRST] * len(_DELAYS_S_MIN)
        self._deviations = [0.0] * len(_DELAYS_S_MIN)
        self._recent_s = [math.inf, math.inf]
        """For writes and reads: the fastest recent sample, which counts until `_recent_until`."""
        self._recent_until = [0.0, 0.0]
        self._tokens = _BURST
        self._credited = 0
        """The value of `replies` when the bucket was last refilled."""
        self._refilled_at = 0.0
        """From when time earns tokens. It is in the future after a refusal."""

    @property
    def probe_s(self) -> float:
        """The time to allow for a probe's round trip. Half a hedge delay estimates one request's latency."""
        return max(min(self.delays_s) / 2, 1.5 * self.fastest_s, min(_DELAYS_S_MIN))

    def count_results(self, health: Health, request_class: int, is_read: bool, count: int, now: float) -> bool:
        """Record that a node has given `count` calls their results. Returns whether to sample the latency of one."""
        self.replies += count
        health.answered_at[is_read] = now
        return (
            health.samples[is_read]  # Each check asks for one, so that a client with few calls learns too.
            or self.replies % _SAMPLE_EVERY < count
            or self.backoffs[request_class].futile_hedges > 0
            or request_class > READ  # Scans and transactions cost far more than a sample does.
        )

    def record_sample(
        self, node: NodeView, nodes: Sequence[NodeView], request_class: int, seconds: float, now: float, replies: int
    ) -> bool:
        """Learn from a small request's latency on one of the `nodes`, which stands for this many replies.

        Returns whether the node should be judged by it too. Scans and transactions vary too much for that.
        """
        is_read = request_class in (READ, SCAN)
        backoff = self.backoffs[request_class]
        backoff.record_latency(seconds, now)
        if backoff.futile_hedges and self.replies % _SAMPLE_EVERY >= replies and not node.health.samples[is_read]:
            return False  # Only the backoff wanted this sample. One stall must not count once for each delayed call.
        # A slow node is ignored while another is up, because its stalls would inflate the hedge delay.
        if not node.health.is_slow(is_read) or not any([each.state(is_read) is State.UP for each in nodes]):
            farthest_s = 0.0
            if request_class <= READ:
                farthest_s = max(
                    [each.connection.probes.round_trip_s for each in nodes if each.connection], default=0.0
                )
            self.record_latency(request_class, seconds, now, farthest_s)
        return request_class <= READ

    def record_latency(self, request_class: int, seconds: float, now: float, farthest_s: float = 0.0) -> None:
        """Update the hedge delay of a request class with a latency sample.

        The sample is capped, so that one outage does not delay the reaction to the next. `farthest_s` is the round trip
        to the farthest node, whose calls may be slower than all recent samples.
        """
        self.fastest_s = min(self.fastest_s or seconds, seconds)
        # Both averages move an eighth of the way to each sample. Only samples above the mean add to the deviation,
        # because an unusually fast reply is no reason to wait longer.
        error = min(seconds, 2 * self.delays_s[request_class]) - self._means[request_class]
        self._means[request_class] += error / 8
        self._deviations[request_class] += (max(error, 0.0) - self._deviations[request_class]) / 8
        delay_s = 2 * self._means[request_class] + 8 * self._deviations[request_class]
        if request_class in (WRITE, READ):
            if seconds <= self._recent_s[request_class] or now > self._recent_until[request_class]:
                self._recent_s[request_class], self._recent_until[request_class] = seconds, now + _RECENT_S
            if not self.backoffs[request_class].wait_s(now):
                delay_s = min(delay_s, _RECENT_TIMES * max(self._recent_s[request_class], farthest_s))
        self.delays_s[request_class] = max(delay_s, _DELAYS_S_MIN[request_class])
        # Slow writes raise the hedge delay of transactions too, whose own samples come much later under rising load.
        if request_class == WRITE:
            self.delays_s[TRANSACTION] = max(self.delays_s[TRANSACTION], delay_s)

    def record_many_keys(self, request: RequestView, seconds: float, now: float) -> None:
        """Learn from the latency of a transaction that has more than _FEW_KEYS keys."""
        self.record_latency(_MANY_KEYS, max(seconds - transfer_s(request.size), seconds / 2), now)

    def limits(self, request: RequestView, health: Health, left_s: float, has_bare_quorum: bool) -> Limits:
        """Return the limits of a new attempt on a node. `has_bare_quorum` marks a transaction with no spare replica."""
        bytes_s, share_s = transfer_s(request.size), share_of(left_s)
        limit_s, patience_s = self.delays_s[request.request_class] + request.keys_s + bytes_s, 0.0
        if request.begins_hold:
            # Contention raises the usual latency, but not that of a probe. So a silent node is left as early as ever.
            limit_s, patience_s = 2 * self.probe_s + bytes_s, max(_HOLD_PATIENCE_S, limit_s)
        elif request.keys_s:
            # Without answers to probes, the node gets only the time that such transactions usually take.
            limit_s, patience_s = min(limit_s, self.delays_s[_MANY_KEYS] + bytes_s), limit_s
        elif request.request_class == TRANSACTION and health.is_on_trial(request.is_read):
            # The recovery from this node's fault has raised the usual latency, which a trial call must not wait for.
            limit_s = min(limit_s, 2 * self.probe_s + bytes_s)
        if has_bare_quorum:
            patience_s = max(patience_s, _BARE_QUORUM_PATIENCE_S)
        return Limits(
            limit_s=min(limit_s, share_s),
            patience_s=min(patience_s, share_s),
            replicating_s=share_s if request.is_large else 0.0,
            busy_s=0.0 if request.is_large else busy_limit_s(request.request_class, left_s),
            left_s=left_s,
        )

    def backoff_s(self, request_class: int, nodes: Sequence[NodeView], now: float) -> float:
        """See `Backoff.wait_s`. It is 0 for a client whose backlog has gone."""
        wait_s = self.backoffs[request_class].wait_s(now)
        in_flight = wait_s and sum([len(each.connection.in_flight) for each in nodes if each.connection])
        return wait_s if in_flight >= _BACKLOG_CALLS else 0.0

    def may_hedge(self, attempts: Sequence[Progress], is_read: bool, now: float) -> bool:
        """Whether a call whose attempts are all overdue may have another. This takes a token if one is needed."""
        # Leaving a node that has stopped, or that completes no calls, adds no load and so needs no token.
        if all([each.health.has_stopped(each.connection, now) for each in attempts]):
            return True
        if len(attempts) >= _ATTEMPTS_MAX:
            return False
        return all([each.health.is_stuck(is_read, now - each.limit_s) for each in attempts]) or self.take_token(now)

    def next_hedge_s(self, stalled_s: float, left_s: float) -> float:
        """Return the time until a call's next hedge. Waiting as long as the call has stalled doubles each interval."""
        return min(max(self.probe_s, min(stalled_s, _HEDGE_INTERVAL_S_MAX)), share_of(left_s))

    def take_token(self, now: float) -> bool:
        """Take the token for one hedge, or for repeating a refused call. Returns False if the bucket is empty."""
        self._refill(now)
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True

    def record_refusal(self, now: float) -> None:
        """Record that a node has refused a request because the cluster is beyond its capacity."""
        self._refill(now)
        self._tokens, self._refilled_at = min(self._tokens, _TOKENS_WHEN_REFUSED), now + _REFUSED_S

    def _refill(self, now: float) -> None:
        idle_s = max(now - self._refilled_at, 0.0)
        earned = (self.replies - self._credited) * _HEDGES_PER_REPLY + idle_s * _HEDGES_PER_S
        self._tokens = min(self._tokens + earned, _BURST)
        self._credited, self._refilled_at = self.replies, max(now, self._refilled_at)
