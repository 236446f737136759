"""One copy of a request, and the decision whether it is overdue.

An attempt is overdue when it has made no progress for its limit, which is about twice the usual latency. The client
sends a probe halfway through (see `probes`), so it knows by the limit whether any of these counts as progress:

| Progress | Evidence |
| --- | --- |
| The request or its reply is being transferred | Receipts or parts of a long frame arrive ahead of the probe's answer |
| The request waits behind transactions | The probe's answer says that the key's queue has moved |
| A large request is being replicated | The probe's answer says that transfers to the node's peers are moving |
| A large request waits behind other large ones | Earlier requests are answered, or anything overtakes the first probe |

Without progress, the node is silent, or it has the request and cannot complete it: it is cut off from its quorum, its
disk hangs, or it is slow. Another node may do better in each of these cases.

A node that completes the client's other calls is probably just busy, and probes and copies would overload it. For a
limited time, each such answer therefore postpones the probe and the hedge of a small request.
"""

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.hedging import READ, TRANSACTION, transfer_s
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.probes import SLACK_S_MAX, Probe
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.kinds import Request

# The time allowed for replicating a large value, as a multiple of its upload time. If the node's own network link is
# the bottleneck, the node sends the value to each peer as slowly as it has received it.
_UPLOAD_TIMES: Final = 3
_QUEUED_LIMIT_S_MAX: Final = 0.4
_PROBE_STEP_S_MAX: Final = 0.125


class Limits(NamedTuple):
    """How long an attempt may make no progress."""

    limit_s: float
    patience_s: float
    """The limit while the node answers probes. It is set where a needless copy is costly, and is otherwise 0."""
    replicating_s: float
    """The limit while the node reports transfers to its peers. It is only a share of the call's time, because another
    node may have a faster network link, and a copy sent there needs time too."""
    busy_s: float = 0.0
    """The maximum time for which the node's answers to other calls postpone this attempt's probe."""
    left_s: float = math.inf
    """The time until the call's deadline."""


class Attempt:
    """One copy of a request on one connection. Times are the event loop's."""

    def __init__(
        self, wake: Callable[[], None], link: Link, connection: Connection, now: float, limits: Limits
    ) -> None:
        self.link = link
        self.connection = connection
        self.sent_at = self.progress_at = now
        self.limit_s, self._patience_s, self._replicating_s, self._busy_s, self._left_s = limits
        self._probe_at = now + self.limit_s / 2
        self.probe: Probe | None = None
        """The probe whose answer, or lack of one, decides whether this attempt is overdue. None between probes."""
        self._received_at = math.inf
        """When a probe first showed that the node has the request."""
        self._was_held = False
        """Whether a probe of this attempt has waited behind other data, which is the evidence of a slow upload."""
        self.identifier = 0
        self.reply: tuple[Any, ...] = ()
        self._wake = wake

    def on_reply(self, *reply: Any) -> None:
        """Record the reply or the loss of the connection."""
        self.reply = reply
        self._wake()

    def review(self, router: Router, request: Request, now: float, call_progress_at: float) -> float:
        """Record the attempt's progress, and send a probe if one is due.

        Returns the time of the next review, which is at most `now` if the attempt is overdue. `call_progress_at` is the
        latest progress of any copy of the request.
        """
        half_s, probe = self.limit_s / 2, self.probe
        if probe is not None and self.connection.probes.held_s(probe, self.connection.heard_at) > half_s / 8:
            self._was_held = True
        if probe is not None and probe.answered_at is not None:
            self._received_at = min(self._received_at, probe.answered_at)
            moved_at = self._latest_progress(request, probe)
            # Ignore an advance below `half_s / 4`, or the jitter of a stalled node's answers would look like progress.
            if moved_at > self.progress_at + half_s / 4:
                if moved_at == probe.moved_at.get(request.key):
                    half_s = self._extend_limit(moved_at) / 2
                self.progress_at, self.probe, self._probe_at = moved_at, None, moved_at + half_s
            elif probe.is_replicating and now < self._received_at + self._replicating_s:
                self.progress_at, self.probe, self._probe_at = probe.answered_at, None, probe.answered_at + half_s
            elif now < max(self.progress_at + self._patience_s, self._replicated_at(request)):
                self.probe, self._probe_at = None, probe.sent_at + half_s
            elif probe.answered_at < call_progress_at:
                # Another copy's progress has postponed the next hedge, so this probe's answer is stale. Probe again,
                # because the key's queue on this node may have resumed meanwhile.
                self.probe, self._probe_at = None, probe.answered_at
            if self.probe is None:
                self._probe_at = _round_up(self._probe_at, (now - self.sent_at) / 4)
        answered_at = self.link.health.answered_at[request.request_class == READ]
        if request.request_class == TRANSACTION:
            half_s = self._extend_limit(min(answered_at, self.sent_at + self._busy_s)) / 2
        busy_until = min(answered_at + half_s, self.progress_at + self._busy_s)
        if self.probe is None:
            if now < (probe_at := max(self._probe_at, busy_until)):
                return probe_at
            self.probe = self._send_probe(router, request)
        due_at = self._due_at(request, self.probe)
        return max(due_at, busy_until + half_s, min(self._replicated_at(request), now + half_s))

    def _extend_limit(self, queued_until: float) -> float:
        """Raise `limit_s` to the time that the attempt has waited on a working node, and return the new limit.

        A hedge would start at the end of another node's queue, and two queues for one key are slower than one. The
        raise is capped, so that most of a short timeout remains for the hedge.
        """
        waited_s = queued_until - self.sent_at
        self.limit_s = max(self.limit_s, min(waited_s, _QUEUED_LIMIT_S_MAX, self._left_s / 8))
        return self.limit_s

    def _replicated_at(self, request: Request) -> float:
        """Return until when the replication of a slowly uploaded request can delay even the answers to probes."""
        uploaded_at = min(self.connection.transferred_at, self._received_at)
        if not request.is_large or uploaded_at <= self.sent_at or not self._was_held:
            return -math.inf
        return uploaded_at + min(_UPLOAD_TIMES * (uploaded_at - self.sent_at), SLACK_S_MAX, self._replicating_s)

    def is_transferring(self, now: float) -> bool:
        """Whether part of a long frame has moved, in either direction, in the last quarter of this attempt's wait."""
        return self.connection.transferred_at > now - (now - self.sent_at) / 4

    def on_overdue(self, now: float) -> None:
        """Mark the node SILENT if it is quiet. If it has answered, plan another probe: the key's queue may resume."""
        if self.probe is not None and self.probe.answered_at is not None:
            self._probe_at = _round_up(self.probe.answered_at, (now - self.sent_at) / 4)
            self.probe = None
        elif now - self.connection.heard_at > (now - self.progress_at) / 2:
            self.link.health.mark_silent(self.connection)

    def _moved_at(self, request: Request) -> float:
        """Return when the connection last carried data that can explain a delay.

        For a small request, only long frames count. Small replies keep arriving from a node that is merely slow, and
        hedging a small request is cheap.
        """
        return self.connection.heard_at if request.is_large else self.connection.transferred_at

    def _latest_progress(self, request: Request, probe: Probe) -> float:
        connection = self.connection
        times = [probe.moved_at.get(request.key, -math.inf)]
        held_s = connection.probes.held_s(probe, connection.heard_at)
        # Once the node has the request, a late probe alone shows no transfer: a busy event loop delays every answer.
        may_be_held = probe.sent_at < self._received_at or probe.is_replicating
        moved_at = self._moved_at(request) if may_be_held else connection.transferred_at
        if held_s > self.limit_s / 2 and moved_at > probe.sent_at:
            times.append(probe.sent_at + held_s)  # The request may have been in transit for as long as the probe.
        if transfer_s(connection.incoming_bytes):
            times.append(connection.heard_at)
        if request.is_large and connection.has_answered_before(self.identifier):
            times.append(connection.answered_at)
        return max(times)

    def _send_probe(self, router: Router, request: Request) -> Probe:
        probe = self.connection.probe(request.key if request.may_queue else None)
        if request.is_large or router.has_transferred_since(self.progress_at):
            # Probe the other nodes too. If the client's own network link is the bottleneck, their answers are late as
            # well, and no hedge is sent.
            for link in router.links:
                if link.usable and (connection := link.connection) is not None and not connection.probes.unanswered:
                    connection.probe()
                    link.health.watch(connection)
        return probe

    def _due_at(self, request: Request, probe: Probe) -> float:
        connection, probes, moved_at = self.connection, self.connection.probes, self._moved_at(request)
        since = probe.sent_at
        # Bytes that were already on their way when the probe left do not show that the node is still working.
        has_moved = moved_at > since + min(probes.round_trip_s, self.limit_s / 4)
        if probe.answered_at is not None:
            return since + (probes.held_s(probe, moved_at) if has_moved else 0.0) + self.limit_s / 2
        if has_moved or request.is_large:
            since = (moved_at if has_moved else since) + probes.slack_s(moved_at)
        # A transfer that moved just before the probe left is progress too, so a whole `limit_s` must pass after it.
        since = max(since, min(connection.transferred_at, probe.sent_at + probes.round_trip_s) + self.limit_s / 2)
        return since + self.limit_s / 2 + transfer_s(connection.incoming_bytes)


def _round_up(time: float, step_s_max: float) -> float:
    """Round the time of a further probe up to a multiple of a power of two.

    Old attempts are thus probed rarely and together. Otherwise the probes for a long queue would keep its node busy.
    """
    step_s = min(math.ldexp(0.5, math.frexp(max(step_s_max, 0.001))[1]), _PROBE_STEP_S_MAX)
    return math.ceil(time / step_s) * step_s
