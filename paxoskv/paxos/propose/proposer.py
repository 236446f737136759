"""The proposer: drives each key through the state machine in `key_state` (protocol.md sections 3 and 5).

It implements the reference's `Proposer.write`, which handles one operation on one key at a time, and adds:

- Pipelining. An owner sends the next step without waiting for the last one to be chosen.
- Batching. Events only schedule a key, and `advance` does the work at the end of the iteration. An owned key combines
  all queued operations into one Accept, and `on_chosen` answers them.
- Forwarding. After `on_preempted`, unchosen operations are in doubt and go to the new owner, so proposers do not duel.

A write that is the only operation on its key, as most are, takes `fast_path` and needs no `KeyState`. On both paths,
`evaluate` computes the register and `rounds` sends it and counts the votes.
"""

from collections.abc import Callable
from typing import Any, Final

from paxoskv.core import errors, operations
from paxoskv.core.context import NO_QUORUM
from paxoskv.core.operations import Operation
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.forward.owners import OwnerLookup
from paxoskv.paxos.forward.receiver import ForwardReceiver
from paxoskv.paxos.forward.result_cache import ResultCache
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.messages import (
    Proposals,
)
from paxoskv.paxos.propose.ballot_history import BallotHistory
from paxoskv.paxos.propose.batch import LARGE_BYTES, ROW_BYTES
from paxoskv.paxos.propose.evaluate import UNKNOWN, Draft, ForwardedRequest, apply_queued
from paxoskv.paxos.propose.evaluations import recall
from paxoskv.paxos.propose.fast_path import FastPath
from paxoskv.paxos.propose.key_state import KeyState, PendingAccept, Phase
from paxoskv.paxos.propose.rounds import Rounds
from paxoskv.paxos.propose.take_over import TakeOvers
from paxoskv.paxos.records import Record
from paxoskv.paxos.short_accepts import ShortAccepts

# Per key.
_PENDING_ACCEPTS_MAX = 8
_PENDING_ACCEPTS_WITH_LARGE_TABLE: Final = 2
_LARGE_TABLE_RESULTS: Final = 64
_RENEWAL_S_MAX: Final = 10.0
# These names are released keys of `status --json`. A "relay" is a forwarded request.
_COUNTERS: Final = (
    "proposed_steps",
    "folded_operations",  # Operations evaluated into steps.
    "solo_operations",  # Writes that took the fast path.
    "solos_given_chains",  # Fast-path writes that moved to the general path.
    "one_round_takeovers",
    "prepares",
    "prepare_retries",
    "preemptions",
    "relays_sent",
    "relays_taken",
    "relays_refused",
    "takeovers",  # Keys prepared after their owner failed to answer a forwarded request.
    "resends",
    "unknown_outcomes",
    "timeouts",
)

_UNAVAILABLE: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas answered in time; nothing was changed, try again",
    0,
)
_NOT_BEGUN: Final = Result(
    errors.Unavailable.status,
    b"no majority of the key's replicas votes yet, as `paxoskv status` shows; nothing was changed, try again",
    0,
)

_POSTPONED: Final = RareBranch("proposal waits for the next iteration", "paxos")


class Proposer(Component):
    """Coordinates this node's writes."""

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        acceptor: Acceptor,
        durability: Durability,
        vote: Callable[[Proposals], None],
        read: Callable[[Operation], None],
        handoff: HintedHandoff,
        short_accepts: ShortAccepts,
    ) -> None:
        """`vote` passes a batch to the local acceptor. `read` hands a get back to the reader."""
        self._context = context
        records = self._records = acceptor.records
        self._read = read
        self.states: dict[bytes, KeyState] = {}
        self.scheduled: list[KeyState] = []
        self._postponed: list[KeyState] = []
        """Scheduled keys that exceeded this iteration's byte budget."""
        self.forward_outbox = ForwardOutbox(context)
        self.forwarder = ForwardSender(context, detector=detector, outbox=self.forward_outbox, host=self, read=read)
        self.receiver = ForwardReceiver(context, records=records, outbox=self.forward_outbox, host=self)
        self.owners = OwnerLookup(context, detector=detector, forwarder=self.forwarder, retry=self.schedule_or_close)
        self.result_cache = ResultCache(context, states=self.states)
        self.history = BallotHistory(context)
        self.take_overs = TakeOvers(context, acceptor=acceptor, durability=durability, history=self.history)
        self._full_at = float("-inf")
        """When the budget for Prepares of large records was last found exhausted."""
        self.counters = dict.fromkeys(_COUNTERS, 0)
        self.rounds = Rounds(
            context,
            detector=detector,
            records=records,
            durability=durability,
            take_overs=self.take_overs,
            result_cache=self.result_cache,
            host=self,
            vote=vote,
            handoff=handoff,
            short_accepts=short_accepts,
        )
        self.fast_path = FastPath(context, host=self, rounds=self.rounds, forwarder=self.forwarder)

    # Inputs.

    def write(self, operation: Operation, record: Record) -> None:
        """Start a write, on the fast path if its key is uncontended."""
        if record.fast_write is None and (record.owned or operation.key not in self.states):
            record.fast_write = operation
            record.busy = True
            self.fast_path.arrived.append(record)
        else:
            self.submit(operation, record)

    def submit(self, operation: Operation, record: Record | None) -> None:
        """Queue a write, or a read that needs an Accept, on the general path. `record` is None if not loaded."""
        state = self.states.get(operation.key)
        if state is None:
            state = self.open(operation.key, record)
        state.enqueue(operation, operation.kind == operations.GET)
        self.schedule(state)

    def piggyback_read(self, operation: Operation, record: Record | None) -> bool:
        """Attach a get to an Accept that has not been sent yet. Returns False if there is none."""
        state = self.states.get(operation.key)
        if state is None and record is not None and record.fast_write is not None and record.owned:
            state = self.open(operation.key, record)
        if state is None or state.phase is not Phase.OWNING or not state.waiting:
            return False
        state.enqueue(operation)
        return True

    def renew(self, key: bytes, version: int) -> None:
        """Propose an idle key's value again at a new ballot, unless its version has changed."""
        context = self._context
        record = self._records.resident.get(key) if context.is_local(key) else None
        # A key state created before the record was loaded has not marked it busy.
        if record is None or record.accepted != version or record.busy or key in self.states:
            return
        record.disown()
        self.write_identity(key, record, context.now + _RENEWAL_S_MAX, False)

    def renew_above(self, key: bytes, version: int, promised: int) -> None:
        """Propose the key's value again for a replica that has refused this version's ballot because of `promised`.

        The new ballot exceeds `promised`, or a quorum could choose it before that replica refuses again. A busy key
        changes its ballot too, since it may never become idle.
        """
        context = self._context
        record = self._records.resident.get(key) if context.is_local(key) else None
        if record is not None and ballots.ballot_of(record.accepted) != ballots.ballot_of(version):
            return  # A later ballot has written the key.
        (self.states.get(key) or self.open(key, record)).exceed(promised)
        self.write_identity(key, record, context.now + _RENEWAL_S_MAX, False)

    def write_identity(self, key: bytes, record: Record | None, deadline: float, needs_accept: bool) -> None:
        """Propose the key's register unchanged, as background work. See `InternalReply` for `needs_accept`."""
        self._context.begin_internal_read()
        self._context.background += 1
        reply = InternalReply(self._on_identity_written, needs_accept=needs_accept)
        self.submit(Operation(operations.GET, key, deadline=deadline, reply=reply), record)

    def _on_identity_written(self, operation: Operation, result: Result) -> None:
        self._context.background -= 1

    def peer_restarted(self, peer: int) -> None:
        """Drop requests from the peer's previous incarnation, and give up on those sent to it."""
        self.forward_outbox.forget(peer)
        self.receiver.peer_restarted(peer)
        self.peer_lost(peer)

    def peer_lost(self, peer: int) -> None:
        """Stop waiting for requests forwarded to the peer."""
        self.forwarder.peer_lost(peer)

    def peer_up(self, peer: int) -> None:
        """Make everything that the peer has not answered due for retransmission."""
        now = self._context.now
        self.rounds.peer_up(peer)
        for state in self.states.values():
            if state.phase is Phase.PREPARING and not state.promises.has_vote(peer):
                state.set_timer(now)

    def map_changed(self) -> None:
        """Abandon all rounds after a change of map, and resolve their writes under the new one (M3)."""
        context = self._context
        self.rounds.clear()
        for state in list(self.states.values()):
            if state.phase in (Phase.PREPARING, Phase.OWNING):
                self._release_ballot(state, state.ballot, False)
            elif state.phase is Phase.LOCATING:
                state.stop_locating()
            state.change_replicas(context.placement.replicas(state.key), context.node)
            if state.phase is Phase.IDLE:
                self.schedule_or_close(state)

    # Phases 1 and 2.

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Create the key's state, resuming ownership and demoting a fast-path write where they exist."""
        group = self._context.placement.replicas(key)
        state = KeyState(key, group, record)
        self.states[key] = state
        if record is not None:
            record.busy = True
            # (M3) An owner does not go on before its new map is durable. A crash would return this node to the old map,
            # under which the key could be deleted and collected while a new replica has a vote for the step.
            if record.owned and self._context.serving:
                # Every earlier step is chosen and the local record holds the last one.
                state.resume_ownership(record.accepted, record.register)
            record.disown()
            if record.fast_write is not None:
                self.fast_path.hand_over(record, state)
        return state

    def schedule(self, state: KeyState) -> None:
        """Process the key at the end of the iteration."""
        if not state.scheduled:
            state.set_scheduled(True)
            self.scheduled.append(state)

    def schedule_or_close(self, state: KeyState) -> None:
        """Schedule the key if it has more work, and close it otherwise."""
        if state.is_drained():
            self.close(state)
        else:
            self.schedule(state)

    def close(self, state: KeyState) -> None:
        """Discard the key's state. Ownership is kept if the local record holds the last proposed step."""
        del self.states[state.key]
        record = state.record
        if record is not None:
            record.release(0 if state.draft is None else state.draft.version)
            if record.owned:
                return
        self.history.abandon(state)

    @property
    def busy(self) -> bool:
        """Whether `advance` has work."""
        return bool(self.scheduled or self.fast_path.arrived or self.fast_path.promised or self.rounds.outboxes)

    def end_iteration(self) -> None:
        """Reset the byte budget and reschedule postponed keys."""
        self._context.iteration_bytes = 0
        if self._postponed:
            self.scheduled += self._postponed
            self._postponed = []
            self._context.wake_by(self._context.now)

    def advance(self) -> None:
        """Process all scheduled keys and send the resulting batches."""
        # A refusal by the local acceptor during the flush can create more work.
        while self.busy:
            if self.fast_path.arrived or self.fast_path.promised:
                self.fast_path.propose()
            scheduled = self.scheduled
            self.scheduled = []
            for state in scheduled:
                if self._context.iteration_bytes > self._context.capacity.iteration_bytes:
                    _POSTPONED.hit()
                    self._postponed.append(state)
                    continue
                state.set_scheduled(False)
                if self.states.get(state.key) is not state:
                    continue
                if state.phase is Phase.OWNING:
                    self._propose_queued(state)
                elif state.phase is Phase.IDLE:
                    self._acquire(state)
            self.rounds.flush()
            if self.owners.queued:
                self.owners.flush()

    def _acquire(self, state: KeyState) -> None:
        """Forward an idle key's operations if that worked recently, and otherwise try to own the key."""
        if state.is_drained():
            self.close(state)
            return
        if (ballot := self.forwarder.take_recent_owner(state)) and not self._blocks_move(state):
            self.forwarder.forward(state, ballot)
        elif not (self._prefers_replica(state) and self.owners.locate(state)):
            self._prepare(state)

    def _blocks_move(self, state: KeyState) -> bool:
        """Whether a move may be waiting for an identity write, which cannot be forwarded."""
        return self._context.placement.map.move is not None and any(
            type(operation.reply) is InternalReply and operation.reply.needs_accept for operation in state.waiting
        )

    def _prefers_replica(self, state: KeyState) -> bool:
        """Whether to leave the key to a replica. Without a record, this node could not stay its owner."""
        return self._context.node not in state.group.nodes and not state.in_doubt and not state.identity_wanted

    def _prepare(self, state: KeyState) -> None:
        context = self._context
        if (
            state.record is None
            and context.is_local(state.key)
            and (record := self._records.resident.get(state.key)) is not None
        ):
            # The record has been loaded since the last attempt.
            state.attach_record(record)
        record = state.record
        # Each acceptor must load the record and may send it back. The size of an unloaded record is an estimate.
        size = (
            len(state.key)
            + (self._records.stored_bytes_of(state.key) if record is None else len(record.register))
            + ROW_BYTES
        )
        if size > LARGE_BYTES and (
            self._full_at == context.now or self.rounds.preparing_bytes() > context.capacity.iteration_bytes
        ):
            # Too many large records are being prepared; retry at the next tick.
            self._full_at = context.now
            state.start_backoff(context.now + context.timing.tick_s)
            context.wake_by(state.wake)
            return
        round_ = max(state.round_seen, ballots.round_of(state.ballot), self.history.last_round(record))
        if round_ >= ballots.ROUND_MAX:
            # A higher round cannot be encoded, so the key's operations will time out.
            state.start_backoff(context.now + context.timing.backoff_s_max)
            context.wake_by(state.wake)
            return
        known, register = (0, registers.EMPTY) if record is None else (record.accepted, record.register)
        state.start_prepare(ballots.make_ballot(round_ + 1, context.node), register)
        self._send_prepare(state, known, size)
        self.counters["prepares"] += 1

    def _resend_prepare(self, state: KeyState) -> None:
        """Retransmit the Prepare. A higher ballot would invalidate promises that slow disks are still committing."""
        self.counters["prepare_retries"] += 1
        # Name no known version: the local record may no longer match `known_register`.
        self._send_prepare(state, 0, len(state.key) + ROW_BYTES)

    def _send_prepare(self, state: KeyState, known: int, size: int) -> None:
        context = self._context
        state.set_timer(context.now + context.timeout(context.timing.resend_s, state.attempt))
        state.count_attempt()
        self.rounds.add_prepare(state, known, size)

    def renew_ballot(self, state: KeyState) -> None:
        """Restart phase 1 at a higher round, for example after a lost promise or when steps run out."""
        self.history.abandon(state)
        self._prepare(state)
        self.receiver.reject_pending(state, state.ballot)

    def on_prepared(self, state: KeyState) -> None:
        """Finish phase 1, now that a quorum has promised. Later promises are ignored."""
        if not state.base_version and ballots.ballot_of(state.floor) >= state.ballot:
            # Acceptors that have a record promise regardless of their floor. The floor becomes the new register's
            # horizon, and operations first sent at or below the horizon never get a result. The safety of moves
            # also relies on a new ballot being above its horizon, so this is more than a way to avoid unknown outcomes.
            state.note_ballot(ballots.ballot_of(state.floor))
            self.renew_ballot(state)
            return
        state.become_owner()
        self.schedule(state)

    def _propose_queued(self, state: KeyState) -> None:
        """Apply all queued operations in order and propose the final register in one Accept."""
        record = state.record
        if state.is_drained():
            self.close(state)
            return
        draft = state.draft
        assert draft is not None
        # A stored step that this owner has not sent means that some disk has forgotten an earlier use of the ballot.
        if record is not None and (record.promised > state.ballot or record.accepted > draft.version):
            self.on_preempted(state, record.promised, False)
            return
        if not self._ensure_capacity(state, draft):
            return
        step = draft.step
        jobs, in_doubt, new = state.take_queued()
        answers, gets = apply_queued(self._context, draft, jobs, in_doubt, new)
        self.counters["folded_operations"] += len(answers)
        if not answers and not jobs:
            if state.is_drained():
                self.close(state)
            return
        # A value written with an expiry in the past is deleted immediately.
        draft.expire(self._context.wall_ms)
        if draft.step == step:
            if self._answer_without_accept(state, draft, answers, jobs, gets):
                return
            draft.take_step()
        self.rounds.add_accept(state, state.add_accept(draft.encode(self._context, state.key), answers, jobs))

    def _ensure_capacity(self, state: KeyState, draft: Draft) -> bool:
        """Return whether the ballot has room for another Accept. If not, the key is rescheduled when it has."""
        if state.is_unconfirmed:
            return False  # Peers would accept a second step without checking the base (P4).
        table = draft.register.table
        has_large_table = table is not None and len(table.results) > _LARGE_TABLE_RESULTS
        if len(state.accepts) >= (_PENDING_ACCEPTS_WITH_LARGE_TABLE if has_large_table else _PENDING_ACCEPTS_MAX):
            # Each Accept holds the whole register, so wait until one is chosen.
            return False
        # One step per operation and per possible expiry, plus two for the end of the Accept.
        wanted = 2 * (len(state.in_doubt) + len(state.waiting) + 1)
        for job in state.forwarded:
            wanted += 2 * len(job.operations)
        if draft.step + wanted > ballots.STEP_MAX or state.ballot <= state.refused_ballot:
            # Out of steps, or a replica refuses them: move to a new ballot once this one has nothing in flight.
            if not state.accepts:
                self.renew_ballot(state)
            return False
        return True

    def _answer_without_accept(
        self,
        state: KeyState,
        draft: Draft,
        answers: list[tuple[Operation, Result]],
        jobs: list[ForwardedRequest],
        gets: list[Operation],
    ) -> bool:
        """Handle operations that left the register unchanged. Returns False if they still need an Accept.

        Duplicates may be answered only once the register is chosen at this ballot (B3, B4).
        """
        if gets and not state.identity_wanted and len(gets) == len(answers) and not jobs:
            for operation in gets:
                self._read(operation)
        elif state.accepts and not gets:
            state.join_last_accept(answers, jobs)
            return True
        elif draft.step and not gets:
            self.finish(answers, jobs)
        else:
            return False
        if state.is_drained():
            self.close(state)
        return True

    def on_chosen(self, state: KeyState, accept: PendingAccept) -> None:
        """Answer a chosen Accept and all earlier ones, and continue with the key's queued operations."""
        answers, jobs = state.take_chosen(accept)
        self.finish(answers, jobs)
        if not state.accepts or state.waiting or state.forwarded:
            self.schedule_or_close(state)

    def finish(self, answers: list[tuple[Operation, Result]], jobs: list[ForwardedRequest]) -> None:
        """Return final results to local clients and to the nodes that forwarded `jobs`."""
        answer = self._context.answer
        for operation, result in answers:
            if result.status == UNKNOWN:
                result = recall(operation, result)
                if result.status == UNKNOWN:
                    result = _unknown_outcome("an earlier attempt was overtaken, and its result is not known")
                    self.counters["unknown_outcomes"] += 1
            answer(operation, result)
        for job in jobs:
            self.forward_outbox.answer(job.origin, job.number, 0, job.results)

    # Preemption.

    def on_preempted(self, state: KeyState, promised: int, by_floor: bool) -> None:
        """Handle a refusal that rules out the current ballot."""
        self.counters["preemptions"] += 1
        self._give_up_ballot(state, promised, by_floor)

    def _release_ballot(self, state: KeyState, promised: int, by_floor: bool) -> None:
        """Stop using the ballot, and mark its unchosen writes as in doubt."""
        self.history.abandon(state)
        state.note_ballot(promised)
        # A floor identifies no owner to redirect to.
        self.receiver.reject_pending(state, state.ballot if by_floor else promised)
        for operation in state.lose_ballot():
            self._read(operation)

    def _give_up_ballot(self, state: KeyState, promised: int, by_floor: bool) -> None:
        """Release the ballot, then forward the key's writes to the new owner or retry phase 1."""
        self._release_ballot(state, promised, by_floor)
        owner = ballots.node_of(promised)
        if state.identity_wanted and state.attempt and not state.in_doubt:
            # Reads cannot be forwarded. Without backoff, two readers could preempt each other forever.
            self.back_off(state)
        elif not by_floor and promised > state.ballot and owner not in (0, self._context.node):  # A bound has no owner.
            self.forwarder.forward(state, promised)
        else:
            self.back_off(state)

    def back_off(self, state: KeyState) -> None:
        """Run phase 1: immediately on the first attempt, then with jittered exponential backoff."""
        if state.is_drained():
            self.close(state)
            return
        if state.attempt == 0:
            self._prepare(state)
            return
        context = self._context
        timing = context.timing
        ceiling = max(timing.backoff_s_min, context.round_trip_s) * 2.0 ** min(state.attempt, 10)
        state.count_attempt()
        state.start_backoff(context.now + context.rng.uniform(0, min(ceiling, timing.backoff_s_max)))
        context.wake_by(state.wake)

    # Timers.

    def tick(self) -> None:
        """Handle deadlines, retransmissions and the end of backoffs."""
        now = self._context.now
        has_lost_quorum = self._context.has_lost_quorum
        self.fast_path.tick()
        for state in list(self.states.values()):
            if state.deadline <= now or (has_lost_quorum and state.waiting):
                self._expire(state)
            if state.phase in (Phase.OWNING, Phase.IDLE):
                continue  # These phases have no timer.
            if state.wake <= now and self.states.get(state.key) is state:
                if state.phase is Phase.PREPARING:
                    self._resend_prepare(state)
                elif state.phase is Phase.FORWARDING:
                    self.forwarder.on_timeout(state)
                else:
                    self._prepare(state)
            if state.phase is Phase.BACKING_OFF:
                self._context.wake_by(state.wake)
        self.forwarder.tick()
        self.owners.tick()
        self.rounds.resend()

    def _expire(self, state: KeyState) -> None:
        """Fail overdue operations, and close the key if no client waits for it any more."""
        if not self._fail_overdue(state):
            self.forwarder.drop(state)
            state.cancel()
            self.close(state)

    def _fail_overdue(self, state: KeyState) -> bool:
        """Fail the key's overdue operations, and return whether any client still waits.

        An error is definite only if the operation was never sent to an acceptor or an owner.
        Without a reachable quorum, unsent operations fail early so that clients can try another node.
        """
        context = self._context
        now = context.now
        has_lost_quorum = context.has_lost_quorum
        live = False
        for accept in state.accepts:
            live = live or bool(accept.jobs)
        for operation in state.own_operations():
            if operation.done:
                continue
            if has_lost_quorum and not operation.number:
                context.answer(operation, NO_QUORUM)
                continue
            if operation.deadline > now:
                live = True
                continue
            self.counters["timeouts"] += 1
            if operation.number:
                self.counters["unknown_outcomes"] += 1
                context.answer(
                    operation,
                    _unknown_outcome("it was on its way to the replicas' disks, and no majority answered in time"),
                )
            else:
                context.answer(operation, _NOT_BEGUN if context.joining else _UNAVAILABLE)
        state.drop_answered()
        state.update_deadline()
        return live or bool(state.forwarded)

    @property
    def waiting(self) -> bool:
        """Whether anything in progress needs ticks."""
        return bool(self.states or self.rounds.batches)

    def status(self) -> dict[str, Any]:
        """Counters and gauges."""
        return {
            **self.counters,
            # Always zero. Published status keys are never removed.
            "initial_ballots": 0,
            "initial_ballots_given_up": 0,
            "solo_relays": 0,
            "followers": 0,
            "active_keys": len(self.states),
            "batches_in_flight": len(self.rounds.batches),
            "round_ms": round(self._context.round_trip_s * 1000, 3),
        }


def _unknown_outcome(reason: str) -> Result:
    """Build the error for an operation that may have taken effect."""
    return Result(UNKNOWN, f"the operation may or may not have happened: {reason}".encode(), 0)
