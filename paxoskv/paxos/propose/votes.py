"""Counts acceptors' replies. This is where a write is found to be chosen, or a ballot preempted."""

from paxoskv.core import errors
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Accepted, Promised, Proposals, Refusal, Refused
from paxoskv.paxos.propose.batch import (
    Batch,
)
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.records import Records


class VoteCounter:
    """Turns replies to batches into per-key events for the proposer."""

    def __init__(self, context: Context, records: Records, proposer: Proposer) -> None:
        self._context = context
        self._records = records
        self._proposer = proposer
        self._rounds = proposer.rounds

    def on_promised(self, sender: int, message: Promised) -> None:
        """Count a replica's promises."""
        batch = self._rounds.batches.get(message.number)
        if batch is None:
            return
        if message.floor:
            self._context.note_floor(ballots.ballot_of(message.floor))
        start = message.start
        end = start + len(message.accepted)
        refused = {refusal.key for refusal in message.exceptions} if message.exceptions else ()
        if batch.fast_prepares is not None:
            self._proposer.fast_path.on_promised(batch, sender, message)
        for index, (state, ballot) in batch.asked_between(start, end):
            if not state.is_preparing(ballot) or state.key in refused:
                continue
            accepted, register = message.accepted[index - start], message.registers[index - start]
            if state.add_promise(sender, accepted, register, message.floor, message.time_floor):
                self._proposer.on_prepared(state)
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
        batch = self._rounds.batches.get(message.number)
        if batch is None:
            return False
        if batch.acks.has_vote(sender):
            return True
        if batch.unsent is not None and sender != self._context.node:
            return True  # The batch has not been sent to peers.
        for refusal in message.exceptions:
            self._refused(batch, refusal)
        is_chosen = batch.acks.add(sender)
        if batch.unsent is not None and not self._release_deferred(batch, batch.unsent):
            return True
        if is_chosen:
            self._context.record_round_trip(batch.sent_at)
            if batch.fast_accepts is not None:
                self._proposer.fast_path.chosen(batch)
            for accept in batch.accepts:
                if accept.state is not None:
                    self._proposer.on_chosen(accept.state, accept)
        if batch.acks.is_unanimous():
            self._end(batch)
        return True

    def on_refused(self, sender: int, message: Refused) -> None:
        """Handle refusals that were sent ahead of the full reply."""
        batch = self._rounds.batches.get(message.number)
        if batch is not None:
            for refusal in message.exceptions:
                self._refused(batch, refusal)

    def _refused(self, batch: Batch, refusal: Refusal, durable_at: int | None = None) -> None:
        """Handle one refusal. `durable_at` is the sender, if its promises for this batch are already on disk."""
        record = self._records.resident.get(refusal.key)
        if (
            record is not None
            and record.fast_batch is not None
            and record.fast_batch in (batch.fast_accepts, batch.fast_prepares)
        ):
            self._proposer.open(record.key, record)
        accept = batch.accept(refusal.key)
        if accept is not None and (holding := accept.state) is not None:
            if refusal.promised > holding.ballot or refusal.by_floor:
                self._proposer.on_preempted(holding, refusal.promised, refusal.by_floor)
            elif refusal.promised == holding.ballot:
                # A replica holds steps of this node's ballot that this node has no record of.
                raise errors.StorageError(
                    f"this node's disk has lost writes to key {holding.key[:64]!r} that other replicas have. "
                    "Keep the node stopped and replace it (docs/guides/replace-a-node.md)."
                )
        elif (asked := batch.prepared(refusal.key)) is not None:
            state, ballot = asked
            if not state.is_preparing(ballot):
                return
            if refusal.promised > ballot or refusal.by_floor:
                self._proposer.on_preempted(state, refusal.promised, refusal.by_floor)
            elif durable_at is not None and not state.promises.has_vote(durable_at):
                # The replica promised this ballot earlier, and that reply was lost.
                self._proposer.renew_ballot(state)

    def _end(self, batch: Batch) -> None:
        """Retire a batch that every replica has answered. Parts of their promises may have been lost."""
        del self._rounds.batches[batch.number]
        if batch.fast_prepares is not None:
            self._proposer.fast_path.give_up_prepares(batch)

    def _release_deferred(self, batch: Batch, message: Proposals) -> bool:
        """Send initial-ballot Accepts after the local commit. Returns False if all were preempted meanwhile."""
        context = self._context
        batch.unsent = None
        # Leave out keys that the local acceptor has since promised to another node.
        if batch.fast_accepts is not None:
            batch.fast_accepts.local_first = False
            initial = ballots.initial_ballot(context.node)
            self._proposer.fast_path.demote(
                [record for record in batch.fast_accepts.records() if record.promised > initial]
            )
        for accept in batch.accepts:
            state = accept.state
            if state is not None and state.record is not None and state.record.promised > state.ballot:
                self._proposer.on_preempted(state, state.record.promised, False)
        states = [accept.state for accept in batch.accepts if accept.state is not None]
        lost = len(batch.accepts) - len(states)
        if lost == len(batch.keys):
            del self._rounds.batches[batch.number]
            return False
        if lost:
            message = batch.unchosen()
        self._proposer.initial.record_commit_latency(batch.sent_at)
        self._rounds.send_deferred(batch, message)
        for state in states:
            state.local_first = False
            if (state.waiting or state.forwarded) and not state.scheduled:
                self._proposer.schedule(state)
        return True
