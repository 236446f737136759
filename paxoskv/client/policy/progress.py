"""Step 3: whether one attempt is getting anywhere, and when it is overdue."""

import math
from typing import Final, NamedTuple

from paxoskv.client.policy.allowances import TRANSACTION, RequestView, spare_s, transfer_s
from paxoskv.client.policy.health import Health
from paxoskv.client.policy.probes import SLACK_S_MAX, ConnectionView, Probe

_UPLOAD_TIMES: Final = 3
"""The time allowed for replicating a large value, as a multiple of its upload time. If the node's own network link is
the bottleneck, the node sends the value to each peer as slowly as it has received it.
Test: test_a_node_gets_the_time_to_pass_a_slow_upload_on_to_two_peers"""
_QUEUED_LIMIT_S_MAX: Final = 0.4
"""An attempt that has waited in a moving queue may stand still for as long again, up to this time. A short pause would
otherwise copy the whole queue to another node.
Test: test_a_short_pause_does_not_copy_a_long_queue_of_holds_to_another_node"""
_PROBE_STEP_S_MAX: Final = 0.125
"""Older attempts are probed less often, but a probe is put off by at most this time, so that a failure is still
noticed.
Test: test_a_call_that_has_queued_for_long_soon_leaves_a_failed_node"""


class Limits(NamedTuple):
    """How long an attempt may make no progress."""

    limit_s: float
    """The hedge delay, adjusted for the request's size and deadline."""
    patience_s: float
    """The limit while the node answers probes. It is set where a needless copy is costly, and is otherwise 0."""
    replicating_s: float
    """The limit while the node reports transfers to its peers. It is only a share of the call's time, because another
    node may have a faster network link, and a copy sent there needs time too."""
    busy_s: float = 0.0
    """The maximum time for which the node's answers to other calls postpone this attempt's probe."""
    left_s: float = math.inf
    """The time until the call's deadline."""


class Progress:
    """The evidence that one attempt is getting anywhere, and the decision when it is overdue.

    `limit_s` has two halves: the attempt waits for its reply during the first, and for a probe's answer during the
    second. Progress starts the first half again. The caller sends a probe when `plan_probe` says so, stores it in
    `probe`, and then asks `overdue_at`.
    """

    def __init__(self, health: Health, connection: ConnectionView, now: float, limits: Limits) -> None:
        self.health = health
        self.connection = connection
        self.sent_at = self.progress_at = now
        self.limit_s, self._patience_s, self._replicating_s, self._busy_s, self._left_s = limits
        self._probe_at = now + self.limit_s / 2
        self._busy_until = now
        self.probe: Probe | None = None
        """The probe whose answer, or lack of one, decides whether this attempt is overdue. None between probes."""
        self._received_at = math.inf
        """When a probe first showed that the node has the request."""
        self._was_held = False
        """Whether a probe of this attempt has waited behind other data, which is the evidence of a slow upload."""
        self.identifier = 0
        """The request's id on its connection."""

    def plan_probe(self, request: RequestView, now: float, call_progress_at: float) -> float:
        """Record the attempt's progress, and return when the next probe is due. That matters only if `probe` is None.

        `call_progress_at` is the latest progress of any copy of the request.
        """
        if self.probe is not None:
            self._read_probe(request, self.probe, now, call_progress_at)
        if request.request_class == TRANSACTION:
            # Answers to the client's other writes suggest a moving queue, even before a probe has confirmed one.
            self._extend_limit(min(self.health.answered_at[False], self.sent_at + self._busy_s))
        self._busy_until = self.health.busy_until(
            request.request_class, self.progress_at, self.limit_s / 2, self._busy_s
        )
        return max(self._probe_at, self._busy_until)

    def _read_probe(self, request: RequestView, probe: Probe, now: float, call_progress_at: float) -> None:
        """Drop the probe and plan another if its answer gives a reason to wait. A probe that stays leads to a hedge."""
        half_s = self.limit_s / 2
        round_trip_jitter_s = half_s / 8  # A probe that is only this late has not been held up.
        if self.connection.probes.held_s(probe, self.connection.heard_at) > round_trip_jitter_s:
            self._was_held = True
        if probe.answered_at is None:
            return
        self._received_at = min(self._received_at, probe.answered_at)
        moved_at = self._latest_progress(request, probe)
        advance_s_min = half_s / 4  # Less could be the jitter of a stalled node's answers, and not progress.
        if moved_at > self.progress_at + advance_s_min:
            if moved_at == probe.moved_at.get(request.key):
                self._extend_limit(moved_at)
            self.progress_at = moved_at
            self._probe_again(moved_at + self.limit_s / 2, now)
        elif probe.is_replicating and now < self._received_at + self._replicating_s:
            # The node is sending large messages to its peers, and this request is probably among them.
            self.progress_at = probe.answered_at
            self._probe_again(probe.answered_at + half_s, now)
        elif now < max(self.progress_at + self._patience_s, self._replicated_at(request)):
            # Nothing has moved, but a copy would be costly. Keep probing, so that a silent node is still left at once.
            self._probe_again(probe.sent_at + half_s, now)
        elif probe.answered_at < call_progress_at:
            # Another copy's progress has postponed the next hedge, so this probe's answer is stale. Probe again,
            # because the key's queue on this node may have resumed meanwhile.
            self._probe_again(probe.answered_at, now)

    def _probe_again(self, time: float, now: float) -> None:
        """Plan a further probe, at `time` rounded up to a multiple of a power of two below a quarter of the wait.

        Old attempts are thus probed rarely and together. Otherwise a long queue's probes would keep its node busy.
        """
        _, exponent = math.frexp(max((now - self.sent_at) / 4, 0.001))
        step_s = min(math.ldexp(0.5, exponent), _PROBE_STEP_S_MAX)
        self.probe, self._probe_at = None, math.ceil(time / step_s) * step_s

    def overdue_at(self, request: RequestView, now: float) -> float:
        """Return when to look at a probed attempt again. The attempt is overdue if that is not after `now`."""
        assert self.probe is not None
        half_s, due_at = self.limit_s / 2, self._due_at(request, self.probe)
        return max(due_at, self._busy_until + half_s, min(self._replicated_at(request), now + half_s))

    def _extend_limit(self, queued_until: float) -> None:
        """Raise `limit_s` to the time that the attempt has waited on a working node.

        A hedge would start at the end of another node's queue, and two queues for one key are slower than one. The
        raise is capped, so that most of a short timeout remains for the hedge.
        """
        waited_s = queued_until - self.sent_at
        self.limit_s = max(self.limit_s, min(waited_s, _QUEUED_LIMIT_S_MAX, spare_s(self._left_s)))

    def _replicated_at(self, request: RequestView) -> float:
        """Return until when the replication of a slowly uploaded request can delay even the answers to probes."""
        uploaded_at = min(self.connection.transferred_at, self._received_at)
        if not request.is_large or uploaded_at <= self.sent_at or not self._was_held:
            return -math.inf
        return uploaded_at + min(_UPLOAD_TIMES * (uploaded_at - self.sent_at), SLACK_S_MAX, self._replicating_s)

    def is_transferring(self, now: float) -> bool:
        """Whether part of a long frame has moved, in either direction, in the last quarter of this attempt's wait."""
        return self.connection.transferred_at > now - (now - self.sent_at) / 4

    def record_overdue(self, now: float) -> bool:
        """Return whether the node of an overdue attempt is silent: it has sent nothing in the wait's second half."""
        if self.probe is not None and self.probe.answered_at is not None:
            self._probe_again(self.probe.answered_at, now)  # The key's queue may yet resume.
            return False
        return now - self.connection.heard_at > (now - self.progress_at) / 2

    def was_overtaken_by(self, winner: Progress) -> bool:
        """Whether another copy's answer shows that this attempt's node is SLOW.

        Nodes take turns on a contended key, so a copy can win by chance. Progress since the winner left excuses a node.
        """
        return self.progress_at <= winner.sent_at

    def is_backlogged(self, other: ConnectionView | None, now: float) -> bool:
        """Whether a hedge would only lengthen the backlog of another connection, whose probe has used half its time."""
        return other is not None and other.probes.backlog_s(now) > self._half_probe_s

    @property
    def _half_probe_s(self) -> float:
        """Half of the time that a probe has for its answer, which in turn is half of the attempt's limit."""
        return self.limit_s / 4

    def _moved_at(self, request: RequestView) -> float:
        """Return when the connection last carried data that can explain a delay.

        For a small request, only long frames count. Small replies keep arriving from a node that is merely slow, and
        hedging a small request is cheap.
        """
        return self.connection.heard_at if request.is_large else self.connection.transferred_at

    def _latest_progress(self, request: RequestView, probe: Probe) -> float:
        """Return the latest time at which an answered probe, or the connection, shows that the request has moved."""
        connection = self.connection
        times = [probe.moved_at.get(request.key, -math.inf)]
        held_s = connection.probes.held_s(probe, connection.heard_at)
        # Once the node has the request, a late probe alone shows no transfer: a busy event loop delays every answer.
        may_be_held = probe.sent_at < self._received_at or probe.is_replicating
        moved_at = self._moved_at(request) if may_be_held else connection.transferred_at
        if held_s > self.limit_s / 2 and moved_at > probe.sent_at:
            times.append(probe.sent_at + held_s)  # The request may have been in transit for as long as the probe.
        if transfer_s(connection.incoming_bytes):
            times.append(connection.heard_at)  # A long frame is arriving. The reply may be in it or behind it.
        if request.is_large and connection.has_answered_before(self.identifier):
            times.append(connection.answered_at)  # The node is still working through the requests ahead of this one.
        return max(times)

    def _due_at(self, request: RequestView, probe: Probe) -> float:
        """Return when the probe has had its half of the limit, not counting its wait behind a transfer."""
        connection, probes, moved_at = self.connection, self.connection.probes, self._moved_at(request)
        since = probe.sent_at
        # Bytes that were already on their way when the probe left do not show that the node is still working.
        has_moved = moved_at > since + min(probes.round_trip_s, self._half_probe_s)
        if probe.answered_at is not None:
            return since + (probes.held_s(probe, moved_at) if has_moved else 0.0) + self.limit_s / 2
        if has_moved or request.is_large:
            since = (moved_at if has_moved else since) + probes.slack_s(moved_at)
        # A transfer that moved just before the probe left is progress too, so a whole `limit_s` must pass after it.
        since = max(since, min(connection.transferred_at, probe.sent_at + probes.round_trip_s) + self.limit_s / 2)
        return since + self.limit_s / 2 + transfer_s(connection.incoming_bytes)
