"""Batching and retransmission of Prepares and Accepts.

Each iteration sends one batch per replica set. Replicas acknowledge a batch by number and name only the keys they
refuse, so counting a vote takes constant time. A batch is kept until every replica has answered or hinted handoff takes
over.
"""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.probes import Probe
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.result_cache import ResultCache, evaluated
from paxoskv.paxos.messages import Missed, Proposals
from paxoskv.paxos.propose.batch import (
    LARGE_BYTES,
    LOCAL_FIRST,
    PARALLEL,
    ROW_BYTES,
    UNLOADED,
    Batch,
    Outbox,
)
from paxoskv.paxos.propose.initial_ballots import InitialBallots
from paxoskv.paxos.propose.key_state import KeyState, PendingAccept

# Maximum time to keep a Prepare batch for latency estimates.
_PROMISES_S_MAX = 10.0
# Maximum time to keep a chosen batch for a replica behind a slow link.
_ARRIVAL_S_MAX = 30.0

_BATCH_FULL: Final = Probe("batch of proposals full", "paxos")


class Rounds:
    """Holds the outboxes and the batches in flight.

    `vote` passes a batch to the local acceptor. `behind` reports the keys that a replica never acknowledged, with
    their Accepts if this node has no records of them.
    """

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        initial: InitialBallots,
        result_cache: ResultCache,
        counters: dict[str, int],
        vote: Callable[[Proposals], None],
        behind: Callable[[int, Iterable[bytes], Iterable[PendingAccept]], None],
    ) -> None:
        self._context = context
        self._detector = detector
        self._initial = initial
        self._result_cache = result_cache
        self.counters = counters
        self._vote = vote
        self._behind = behind
        self.voting = True
        """False while the local acceptor is stalled by its disk."""
        self.outboxes: dict[tuple[ReplicaSet, int], Outbox] = {}
        self._outbox_used: Outbox | None = None
        """The most recently used outbox, cached to save a lookup."""
        self.batches: dict[int, Batch] = {}

    def add_prepare(self, state: KeyState, known: int, size: int) -> None:
        """Queue a Prepare at the key's ballot. `known` is the version whose register promises may omit."""
        outbox = self._outbox_of(state)
        outbox.preparing.append((state, state.ballot, known))
        outbox.bytes += size
        self._context.iteration_bytes += size

    def add_accept(self, state: KeyState, accept: PendingAccept) -> None:
        """Queue an Accept."""
        # Read first: fetching the outbox can flush it, and the local vote can then preempt this key.
        version, register, jobs = accept.version, accept.register, accept.jobs
        outbox = self._outbox_of(state)
        if jobs:
            outbox.evaluated += evaluated(state, jobs)
        outbox.accepts.append(accept)
        outbox.keys.append(state.key)
        outbox.versions.append(version)
        outbox.registers.append(register)
        size = len(state.key) + len(register) + ROW_BYTES
        outbox.bytes += size
        self._context.iteration_bytes += size

    def outbox(self, group: ReplicaSet, kind: int) -> Outbox:
        """Return an outbox with room. Flushing a full one runs the local vote, which can re-enter the proposer."""
        outbox = self._outbox_used
        if outbox is None or outbox.group is not group or outbox.kind != kind:
            outbox = self.outboxes.get((group, kind))
        if outbox is not None and outbox.bytes > self._context.capacity.batch_bytes:
            _BATCH_FULL.hit()
            self.flush()
            outbox = self.outboxes.get((group, kind))  # The local vote may have opened a new one.
        if outbox is None:
            outbox = self.outboxes[(group, kind)] = Outbox(group, kind)
        self._outbox_used = outbox
        return outbox

    def _outbox_of(self, state: KeyState) -> Outbox:
        kind = LOCAL_FIRST if state.local_first else UNLOADED if state.record is None else PARALLEL
        used = self._outbox_used
        if (
            used is not None
            and used.group is state.group
            and used.kind == kind
            and used.bytes <= self._context.capacity.batch_bytes
        ):
            return used
        return self.outbox(state.group, kind)

    def preparing_bytes(self) -> int:
        """Estimate the size of the large records whose promises are outstanding."""
        waiting = [batch.bytes for batch in self.batches.values() if batch.bytes > LARGE_BYTES and batch.is_preparing]
        return self._context.iteration_bytes + sum(waiting)

    def flush(self) -> None:
        """Send the outboxes."""
        if not self.outboxes:
            return
        context = self._context
        outboxes = self.outboxes
        self.outboxes = {}
        self._outbox_used = None
        for outbox in outboxes.values():
            message, asked = outbox.seal(context.next_batch(), context.epoch)
            if not message.accept_keys and not message.prepare_keys:
                continue
            local_first = outbox.kind == LOCAL_FIRST
            timing = context.timing
            wake = context.now + context.timeout(timing.local_first_s if local_first else timing.resend_s)
            batch = self.batches[message.number] = Batch(outbox, message, asked, context.now, wake)
            self.counters["proposed_steps"] += len(message.accept_keys)
            if local_first:
                batch.unsent = message
                self._vote(message)
                continue
            if outbox.evaluated:
                self._result_cache.broadcast(outbox.group, outbox.evaluated)
            for node in outbox.group.nodes:
                if node != context.node:
                    context.send(node, message)
            if self.voting and context.node in outbox.group.nodes:
                self._vote(message)

    def send_deferred(self, batch: Batch, message: Proposals) -> None:
        """Send initial-ballot Accepts to the peers, now that the local vote is durable."""
        context = self._context
        batch.wake = context.now + context.timeout(context.timing.resend_s)
        for node in batch.group.nodes:
            if node != context.node:
                context.send(node, message)
                batch.sent_at = context.now

    def clear(self) -> None:
        """Forget all batches, sent or not."""
        self.batches, self.outboxes, self._outbox_used = {}, {}, None

    def peer_returned(self, peer: int) -> None:
        """Make every batch that the peer has not answered due for retransmission."""
        now = self._context.now
        for batch in self.batches.values():
            if not batch.acks.has_vote(peer) and batch.unsent is None:
                batch.wake = now
                if batch.fast_prepares is not None:
                    batch.fast_prepares.wake = now

    def resend(self, give_up: Callable[[Batch], None]) -> None:
        """Retransmit unchosen Accepts and retire old batches.

        `give_up` receives each initial-ballot batch whose local vote is overdue.
        """
        context = self._context
        now = context.now
        finished = []
        given_up = []
        votes = []
        for number, batch in self.batches.items():
            if batch.wake > now:
                continue
            if batch.unsent is not None:
                if not self._initial.needs_local_vote(batch.group):
                    finished.append(number)
                    given_up.append(batch)
                continue
            message = batch.unchosen()
            lagging = [node for node in batch.group.nodes if not batch.acks.has_vote(node) and node != context.node]
            if not message.accept_keys:
                if not self._extend_wait(batch, lagging) and not batch.is_preparing:
                    finished.append(number)
                    for node in lagging:
                        self._behind(node, batch.keys, () if context.node in batch.group.nodes else batch.accepts)
                    self._request_repair(batch)
                continue
            votes_again = self.voting and context.node in batch.group.nodes and not batch.acks.has_vote(context.node)
            if votes_again and self._context.iteration_bytes > self._context.capacity.iteration_bytes:
                continue  # Retried at the next tick.
            batch.attempt += 1
            batch.wake = now + context.timeout(context.timing.resend_s, batch.attempt)
            self.counters["resends"] += 1
            for node in lagging:
                if node in context.up and not self._detector.is_in_transit(node, batch.sent_to_at(node)):
                    batch.resent(node, now)
                    context.send(node, message)
            if votes_again:
                votes.append(message)
                self._context.iteration_bytes += sum(map(len, message.accept_registers))
        for number in finished:
            del self.batches[number]
        for batch in given_up:
            give_up(batch)
        for message in votes:
            # The local acceptor drops requests under backpressure, so it needs retransmissions too.
            self._vote(message)

    def _extend_wait(self, batch: Batch, lagging: list[int]) -> bool:
        """Reschedule a batch that has nothing to resend, if late replies are still useful. Returns whether they are."""
        context = self._context
        now = context.now
        if batch.has_steps and now - batch.sent_at < context.timing.repair_delay_s:
            batch.wake = batch.sent_at + context.timing.repair_delay_s
        elif self._is_arriving(batch, lagging):
            batch.forget_steps()
            batch.wake = now + context.timing.repair_delay_s
        elif not batch.has_steps and not batch.acks.has_quorum() and now - batch.sent_at < _PROMISES_S_MAX:
            # Even obsolete promises give a round-trip sample, without which too short a timeout would never grow.
            batch.wake = now + context.timing.resend_s
        else:
            return False
        return True

    def _is_arriving(self, batch: Batch, lagging: list[int]) -> bool:
        """Whether a large batch may still be in transit to every reachable replica that lacks it."""
        context = self._context
        awaited = [node for node in lagging if node in context.up]
        return (
            batch.bytes > LARGE_BYTES
            and bool(awaited)
            and context.now - batch.sent_at < _ARRIVAL_S_MAX
            and all([self._detector.is_in_transit(node, batch.sent_to_at(node)) for node in awaited])
        )

    def _request_repair(self, batch: Batch) -> None:
        """If the local acceptor missed the batch, ask a replica that has it to send the keys back."""
        context, nodes = self._context, batch.group.nodes
        if batch.has_steps and context.node in nodes and not batch.acks.has_vote(context.node):
            for node in nodes:
                if batch.acks.has_vote(node) and node in context.up:
                    context.send(node, Missed(batch.keys, context.epoch))
                    return
