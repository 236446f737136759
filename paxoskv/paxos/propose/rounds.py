"""Sends Prepares and Accepts, counts the replies, and retransmits. This is where a write is found to be chosen.

It implements the reference's `Proposer._ask` and `is_chosen`, and adds batching. Each iteration sends one batch
per replica set. Replicas acknowledge a batch by number and name only the keys they refuse, so counting a vote takes
constant time. A batch is kept until every replica has answered or is overdue. Hinted handoff then repairs the
writes that a replica has missed, or has refused after they were chosen.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.result_cache import ResultCache, evaluated
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.messages import Accepted, LacksBase, Missed, Promised, Proposals, Refusal, Refused
from paxoskv.paxos.propose.batch import LARGE_BYTES, PARALLEL, UNLOADED, Outbox, ProposalBatch
from paxoskv.paxos.propose.key_state import KeyState, PendingAccept
from paxoskv.paxos.propose.take_over import TakeOvers
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.short_accepts import ShortAccepts

# Maximum time to keep a Prepare batch for latency estimates.
_PROMISES_S_MAX = 10.0
# Maximum time to keep a chosen batch for a replica behind a slow link.
_ARRIVAL_S_MAX = 30.0
# Maximum time to keep a chosen batch for a replica's slow commit. Handoff to the other replicas waits as long.
_COMMIT_S_MAX = 2.0
# This many unchosen batches count as one large batch: replicas that are behind need time, and copies would add to it.
_BACKLOG_BATCHES: Final = 16
# Older batches are resent in any case, because a process that keeps pausing completes no probe.
_BACKLOG_S_MAX: Final = 2.0

_BATCH_FULL: Final = RareBranch("batch of proposals full", "paxos")


class FastPathEvents(Protocol):
    """What `Rounds` reports about the fast path's rows, a whole batch at a time. See `FastPath`."""

    def on_promised(self, batch: ProposalBatch, sender: int, message: Promised) -> None: ...
    def on_chosen(self, batch: ProposalBatch) -> None: ...
    def give_up_prepares(self, batch: ProposalBatch) -> None: ...
    def demote(self, records: Iterable[Record]) -> None: ...


class RoundsHost(Protocol):
    """What `Rounds` reports about single keys. See `Proposer`."""

    counters: dict[str, int]

    @property
    def fast_path(self) -> FastPathEvents: ...
    def on_prepared(self, state: KeyState) -> None: ...
    def on_chosen(self, state: KeyState, accept: PendingAccept) -> None: ...
    def on_preempted(self, state: KeyState, promised: int, by_floor: bool) -> None: ...
    def renew_ballot(self, state: KeyState) -> None: ...
    def schedule(self, state: KeyState) -> None: ...


class Rounds:
    """Holds the outboxes and the batches in flight. `vote` passes a batch to the local acceptor."""

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        records: Records,
        durability: Durability,
        take_overs: TakeOvers,
        result_cache: ResultCache,
        host: RoundsHost,
        vote: Callable[[Proposals], None],
        handoff: HintedHandoff,
        short_accepts: ShortAccepts,
    ) -> None:
        self._context = context
        self._detector = detector
        self._records = records
        self._durability = durability
        self._take_overs = take_overs
        self._result_cache = result_cache
        self._host = host
        self._vote = vote
        self._handoff = handoff
        self._short_accepts = short_accepts
        self._whole_until: dict[int, int] = {}
        """By peer that has lacked a base: it gets whole batches until it has accepted one with a higher number (U1)."""
        self.outboxes: list[Outbox] = []
        """Proposals that wait for `flush`, oldest first."""
        self._filling: dict[tuple[ReplicaSet, int], Outbox] = {}
        """The newest outbox for each replica set and kind."""
        self.batches: dict[int, ProposalBatch] = {}

    @property
    def voting(self) -> bool:
        """Whether the local acceptor votes. It does not while its disk is far behind."""
        return not self._durability.is_stalled

    # Sending.

    def add_prepare(self, state: KeyState, known: int, size: int) -> None:
        """Queue a Prepare at the key's ballot. `known` is the version whose register promises may omit."""
        outbox = self._outbox_of(state)
        outbox.preparing.append((state, state.ballot, known))
        outbox.bytes += size
        self._context.iteration_bytes += size

    def add_accept(self, state: KeyState, accept: PendingAccept) -> None:
        """Queue an Accept."""
        outbox = self._outbox_of(state)
        if accept.jobs:
            outbox.evaluated += evaluated(state, accept.jobs)
        outbox.accepts.append(accept)
        context = self._context
        context.iteration_bytes += outbox.add_accept(
            state.key, accept.version, accept.register, state.record, context.node
        )

    def outbox(self, group: ReplicaSet, kind: int) -> Outbox:
        """Return an outbox with room. A full one waits for `flush` with the others."""
        outbox = self._filling.get((group, kind))
        if outbox is not None:
            if outbox.bytes <= self._context.capacity.batch_bytes:
                return outbox
            _BATCH_FULL.hit()
        outbox = self._filling[(group, kind)] = Outbox(group, kind)
        self.outboxes.append(outbox)
        return outbox

    def _outbox_of(self, state: KeyState) -> Outbox:
        return self.outbox(state.group, UNLOADED if state.record is None else PARALLEL)

    def preparing_bytes(self) -> int:
        """Estimate the size of the large records whose promises are outstanding."""
        waiting = [batch.bytes for batch in self.batches.values() if batch.bytes > LARGE_BYTES and batch.is_preparing]
        return self._context.iteration_bytes + sum(waiting)

    def flush(self) -> None:
        """Send the outboxes. Only `Proposer.advance` calls this, because the local vote can re-enter the proposer."""
        context = self._context
        outboxes, self.outboxes, self._filling = self.outboxes, [], {}
        for outbox in outboxes:
            message, asked = outbox.seal(context.next_batch(), context.epoch)
            if not message.accept_keys and not message.prepare_keys:
                continue
            wake = context.now + context.timeout(context.timing.resend_s)
            batch = self.batches[message.number] = ProposalBatch(outbox, message, asked, context.now, wake)
            self._host.counters["proposed_steps"] += len(message.accept_keys)
            if outbox.evaluated:
                self._result_cache.broadcast(outbox.group, outbox.evaluated)
            # While this node does not vote, its peers get ahead of the votes that it would use as bases.
            shortened = self._short_accepts.shorten(message) if self.voting else None
            if shortened is not None:
                batch.whole = message
            for node in outbox.group.nodes:
                if node != context.node:
                    context.send(node, message if shortened is None or node in self._whole_until else shortened)
            if batch.unconfirmed is None:
                if self.voting and context.node in outbox.group.nodes:
                    self._vote(message)
            elif len(outbox.group.nodes) == 1:
                self._confirm(batch)

    # Counting replies.

    def on_promised(self, sender: int, message: Promised) -> None:
        """Count a replica's promises."""
        if message.floor or message.time_floor:
            self._take_overs.note_floors(message.floor, message.time_floor)
        batch = self.batches.get(message.number)
        if batch is None:
            return
        start = message.start
        end = start + len(message.accepted)
        refused = {refusal.key for refusal in message.exceptions} if message.exceptions else ()
        if batch.fast_prepares is not None:
            self._host.fast_path.on_promised(batch, sender, message)
        for index, (state, ballot) in batch.asked_between(start, end):
            if not state.is_preparing(ballot) or state.key in refused:
                continue
            accepted, register = message.accepted[index - start], message.registers[index - start]
            if state.add_promise(sender, accepted, register, message.floor, message.time_floor):
                self._host.on_prepared(state)
        for refusal in message.exceptions:
            self._refused(batch, refusal, sender)
        if not batch.has_steps and end >= len(batch.prepare_keys):
            # No Accepted follows a batch of Prepares only.
            if batch.acks.add(sender):
                self._context.record_round_trip(batch.sent_at)
            if batch.acks.is_unanimous():
                self._end(batch)

    def on_accepted(self, sender: int, message: Accepted) -> bool:
        """Count an acknowledgement. Returns False if the batch is unknown."""
        if self._whole_until and message.number > self._whole_until.get(sender, message.number):
            del self._whole_until[sender]
        batch = self.batches.get(message.number)
        if batch is None:
            return False
        if batch.acks.has_vote(sender):
            return True
        if message.exceptions:
            for refusal in message.exceptions:
                self._refused(batch, refusal)
            batch.record_refusals(sender, message.exceptions)
        is_chosen = batch.acks.add(sender)
        if batch.unconfirmed is not None:
            self._confirm(batch)
            return True
        if is_chosen:
            self._context.record_round_trip(batch.sent_at)
            if batch.fast_accepts is not None:
                self._host.fast_path.on_chosen(batch)
            for accept in batch.accepts:
                if accept.state is not None:
                    self._host.on_chosen(accept.state, accept)
        if batch.acks.is_unanimous():
            self._end(batch)
        return True

    def on_refused(self, sender: int, message: Refused) -> None:
        """Handle refusals that were sent ahead of the full reply, or the report that the batch waits for a commit."""
        batch = self.batches.get(message.number)
        if batch is not None:
            now = self._context.now
            is_awaited = not batch.acks.has_quorum() or now - batch.sent_at < _COMMIT_S_MAX
            if not message.exceptions and batch.bytes > LARGE_BYTES and is_awaited:
                # The replica has the batch. As after a retransmission, only a later ping can show that it is lost.
                batch.resent(sender, now)
            for refusal in message.exceptions:
                self._refused(batch, refusal)
            if not batch.acks.has_quorum():
                batch.record_refusals(sender, message.exceptions)  # The full reply repeats them, perhaps too late.

    def on_lacks_base(self, sender: int, message: LacksBase) -> None:
        """Send the whole batch. To the replica it is the original message, only later.

        Each short batch that is in flight may lack a base from the ignored one, and be ignored in turn. That would
        spread to all busy keys and never end, so the following batches are whole too.
        """
        self._whole_until[sender] = self._context.next_batch()
        batch = self.batches.get(message.number)
        if batch is None or batch.whole is None:
            return  # Hinted handoff repairs the replica, because it has not acknowledged the batch.
        if sender not in (batch.resent_at or ()):  # A retransmission is whole too.
            batch.resent(sender, self._context.now)
            self._context.send(sender, batch.whole)

    def _refused(self, batch: ProposalBatch, refusal: Refusal, durable_at: int | None = None) -> None:
        """Handle one refusal. `durable_at` is the sender, if its promises for this batch are already on disk."""
        self._context.note_refusal(refusal)
        record = self._records.resident.get(refusal.key)
        if (
            record is not None
            and record.fast_batch is not None
            and record.fast_batch in (batch.fast_accepts, batch.fast_prepares)
        ):
            self._host.fast_path.demote((record,))
        accept = batch.accept(refusal.key)
        if accept is not None and (holding := accept.state) is not None:
            # An equal ballot means a conflicting step (I2). Phase 1 at a higher ballot then finds a base again.
            if refusal.promised >= holding.ballot or refusal.by_floor or batch.is_take_over:
                self._host.on_preempted(holding, refusal.promised, refusal.by_floor)
        elif (asked := batch.prepared(refusal.key)) is not None:
            state, ballot = asked
            if not state.is_preparing(ballot):
                return
            if refusal.promised > ballot or refusal.by_floor:
                self._host.on_preempted(state, refusal.promised, refusal.by_floor)
            elif refusal.promised < ballot:
                return  # (H3) The replica has a blank. The others may still be a quorum, and the Accept repairs it.
            elif durable_at is not None and not state.promises.has_vote(durable_at):
                # The replica promised this ballot earlier, and that reply was lost.
                self._host.renew_ballot(state)

    def _end(self, batch: ProposalBatch) -> None:
        """Retire a batch that every replica has answered. Parts of their promises may have been lost."""
        del self.batches[batch.number]
        if batch.refused_late is not None:
            self._hand_off(batch)
        if batch.fast_prepares is not None:
            self._host.fast_path.give_up_prepares(batch)

    def _confirm(self, batch: ProposalBatch) -> None:
        """Finish phase 1 for the keys of a take-over that the first peer has not refused, and vote for them (P4)."""
        batch.unconfirmed = None
        if batch.fast_accepts is not None:
            batch.fast_accepts.is_unconfirmed = False
        for accept in batch.accepts:
            if (state := accept.state) is not None:
                state.confirm_take_over()
                if state.waiting or state.forwarded:
                    self._host.schedule(state)
        message = batch.unchosen()
        if message.accept_keys and self.voting:
            self._vote(message)

    # Retransmission.

    def clear(self) -> None:
        """Forget all batches, sent or not."""
        self.batches, self.outboxes, self._filling = {}, [], {}

    def peer_up(self, peer: int) -> None:
        """Make every batch that the peer has not answered due for retransmission."""
        now = self._context.now
        for batch in self.batches.values():
            if not batch.acks.has_vote(peer):
                batch.wake = now
                if batch.fast_prepares is not None:
                    batch.fast_prepares.wake = now

    def resend(self) -> None:
        """Retransmit unchosen Accepts, and retire old batches."""
        context = self._context
        now = context.now
        finished = []
        votes = []
        has_backlog = self._has_backlog()
        for number, batch in self.batches.items():
            if batch.wake > now:
                continue
            message = batch.unchosen()
            lagging = [node for node in batch.group.nodes if not batch.acks.has_vote(node) and node != context.node]
            if not message.accept_keys:
                if not self._extend_wait(batch, lagging) and not batch.is_preparing:
                    finished.append(number)
                    self._hand_off(batch)
                continue
            may_vote = self.voting and context.node in batch.group.nodes and batch.unconfirmed is None
            votes_again = may_vote and not batch.acks.has_vote(context.node)
            if votes_again and self._context.iteration_bytes > self._context.capacity.iteration_bytes:
                continue  # Retried at the next tick.
            is_large = batch.bytes > LARGE_BYTES or (has_backlog and now < batch.sent_at + _BACKLOG_S_MAX)
            awaited = [node for node in lagging if node in context.up]
            lost = [
                node for node in awaited if not self._detector.is_in_transit(node, batch.sent_to_at(node), is_large)
            ]
            if is_large and awaited and not lost and not votes_again:
                # Look at the probes again soon. That would be costly for each batch of a backlog at every tick.
                batch.wake = now if batch.bytes > LARGE_BYTES else now + context.timing.resend_s / 2
                continue
            batch.attempt += 1
            batch.wake = now + context.timeout(context.timing.resend_s, batch.attempt)
            self._host.counters["resends"] += 1
            for node in lost:
                batch.resent(node, now)
                context.send(node, message)
            if votes_again:
                votes.append(message)
                self._context.iteration_bytes += sum(map(len, message.accept_registers))
        for number in finished:
            del self.batches[number]
        for message in votes:
            # The local acceptor drops requests under backpressure, so it needs retransmissions too.
            self._vote(message)

    def _has_backlog(self) -> bool:
        if len(self.batches) < _BACKLOG_BATCHES:
            return False
        return len([batch for batch in self.batches.values() if not batch.acks.has_quorum()]) >= _BACKLOG_BATCHES

    def _extend_wait(self, batch: ProposalBatch, lagging: list[int]) -> bool:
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

    def count_unanswered(self, peer: int, age_s: float) -> int:
        """Count the chosen writes of at least this age that may still be in transit to the peer."""
        sent_by = self._context.now - age_s
        old = [batch for batch in self.batches.values() if batch.sent_at <= sent_by and batch.acks.has_quorum()]
        return sum([len(batch.keys_missed_by(peer)) for batch in old if peer in batch.group.nodes])

    def _is_arriving(self, batch: ProposalBatch, lagging: list[int]) -> bool:
        """Whether a large batch may still be in transit to every reachable replica that lacks it."""
        context = self._context
        awaited = [node for node in lagging if node in context.up]
        return (
            batch.bytes > LARGE_BYTES
            and bool(awaited)
            and context.now - batch.sent_at < _ARRIVAL_S_MAX
            and all([self._detector.is_in_transit(node, batch.sent_to_at(node), True) for node in awaited])
        )

    def _hand_off(self, batch: ProposalBatch) -> None:
        """Arrange the repair of every replica that lacks some of the batch's writes.

        This waits until the batch is retired, because handoff sends the local vote, which must be durable by then.
        """
        context, nodes = self._context, batch.group.nodes
        missed = {node: batch.keys_missed_by(node) for node in nodes}
        for node, keys in missed.items():
            if keys and node != context.node:
                self._handoff.add(node, keys, () if context.node in nodes else batch.accepts_of(keys))
        if own := missed.get(context.node):
            # Ask the replica that has most of the batch to send the keys back.
            peers = [node for node in nodes if node in context.up and batch.acks.has_vote(node)]
            if peers:
                context.send(min(peers, key=lambda node: len(missed[node])), Missed(own, context.epoch))
