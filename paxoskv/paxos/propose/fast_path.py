"""The fast path for a write that is the only operation on its key. Most writes take it.

It implements the reference's `Proposer.write` for the case in which the first attempt succeeds, and adds no rule. It
shares `evaluate`, the outbox's assertions and `rounds` with the general path.

Such a write continues from the local record: immediately if this node owns the key or can take it over in one round
(`take_over`), otherwise once a quorum has promised and reported the same version. It needs no `KeyState`. It is one row
of a batch, and votes count for all rows at once. `Record.fast_write` holds it until it is chosen.

Any other event on the key (a second operation, a refusal, a different version, a timeout) demotes the write: it gets
the `KeyState` that it would have had, and continues on the general path. Only this path sends take-overs.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from paxoskv.core.result_table import FirstCopies
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.messages import Promised
from paxoskv.paxos.propose.ballot_history import BallotHistory
from paxoskv.paxos.propose.batch import (
    LARGE_BYTES,
    PARALLEL,
    ROW_BYTES,
    TAKE_OVER,
    FastAccepts,
    FastPrepares,
    Outbox,
    ProposalBatch,
)
from paxoskv.paxos.propose.evaluate import apply_single
from paxoskv.paxos.propose.key_state import KeyState
from paxoskv.paxos.propose.rounds import Rounds
from paxoskv.paxos.propose.take_over import TakeOvers
from paxoskv.paxos.records import Record

# One step for the operation, and one each for an expiry before and after it.
_STEPS_OF_ONE: Final = 3


class FastPathHost(Protocol):
    """The part of the proposer that the fast path uses."""

    counters: dict[str, int]
    history: BallotHistory
    take_overs: TakeOvers

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Create the key's state, demoting its fast-path write."""

    def schedule(self, state: KeyState) -> None:
        """Process the key at the end of the iteration."""

    def on_prepared(self, state: KeyState) -> None:
        """Finish phase 1."""


class FastPath:
    """Proposes uncontended writes in bulk."""

    def __init__(
        self,
        context: Context,
        host: FastPathHost,
        rounds: Rounds,
        forwarder: ForwardSender,
    ) -> None:
        self.arrived: list[Record] = []
        """Records whose `fast_write` arrived in this iteration."""
        self.promised: list[FastPrepares] = []
        """Prepares that reached a quorum in this iteration."""
        self._context = context
        self._host = host
        self._rounds = rounds
        self._forwarder = forwarder

    def propose(self) -> None:
        """Add new and newly prepared writes to this iteration's batches."""
        while self.promised:
            self._propose_prepared(self.promised.pop(0))
        records, self.arrived = self.arrived, []
        last_step = ballots.STEP_MAX - _STEPS_OF_ONE
        owned: list[Record] = []
        others: list[Record] = []
        promise_floor, is_serving = self._context.promise_floor, self._context.serving
        for record in records:
            if promise_floor and record.promised < promise_floor:
                record.disown()  # Some replica would refuse another step of this ballot.
            elif not is_serving:
                record.disown()  # (M3) `Proposer.open` has the reason.
            (owned if record.owned and record.accepted & ballots.STEP_MAX <= last_step else others).append(record)
        if owned:
            self._propose_writes(owned, PARALLEL, 0, 0)
        if others:
            self._acquire(others)

    def _acquire(self, records: list[Record]) -> None:
        """Acquire each key by a take-over or by phase 1, or demote its write."""
        forwarded, voting = self._forwarder.forward_until, self._rounds.voting
        wanted: dict[Record, None] = {}
        for record in records:
            if record.key in forwarded and forwarded[record.key] <= self._context.now:
                del forwarded[record.key]
            is_usable = voting and not record.is_blank and len(record.register) <= LARGE_BYTES  # (H3)
            if record.owned or not is_usable or record.key in forwarded:
                self.demote((record,))
            elif record.fast_write is not None and record.fast_batch is None:
                wanted[record] = None
        take_overs = self._host.take_overs
        promised, others = take_overs.promise_locally(list(wanted))
        if promised:
            taken = self._propose_writes(promised, TAKE_OVER, take_overs.floor, take_overs.time_floor)
            self._host.counters["one_round_takeovers"] += taken
        if others:
            self._prepare(others)

    def _prepare(self, records: list[Record]) -> None:
        context = self._context
        host = self._host
        count = 0
        batch_bytes_max, iteration_bytes_max = context.capacity.batch_bytes, context.capacity.iteration_bytes
        outbox: Outbox | None = None
        for record in records:
            key = record.key
            group = context.placement.replicas(key)
            if outbox is None or outbox.group is not group or outbox.bytes > batch_bytes_max:
                outbox = self._rounds.outbox(group, PARALLEL)
            operation = record.fast_write
            assert operation is not None
            round_ = host.history.last_round(record)
            if round_ >= ballots.ROUND_MAX or context.iteration_bytes > iteration_bytes_max:
                self._host.open(key, record)
                continue
            fast = outbox.fast_prepares
            if fast is None:
                fast = outbox.fast_prepares = FastPrepares(
                    group, context.now + context.timeout(context.timing.resend_s)
                )
            record.fast_batch = fast
            fast.rows[key] = (len(fast.ballots), record, record.register)
            fast.ballots.append(ballots.make_ballot(round_ + 1, context.node))
            fast.known.append(record.accepted)
            if operation.deadline < fast.deadline:
                fast.deadline = operation.deadline
            size = len(key) + len(record.register) + ROW_BYTES
            outbox.bytes += size
            context.iteration_bytes += size
            count += 1
        host.counters["prepares"] += count

    def on_promised(self, batch: ProposalBatch, sender: int, message: Promised) -> None:
        """Count a replica's promises. Keys with unexpected replies are demoted first, and counted by the caller."""
        fast = batch.fast_prepares
        assert fast is not None
        known = fast.known
        accepted = list(message.accepted[: len(known)])
        if message.start or len(accepted) < len(known):
            self.give_up_prepares(batch)
            return
        unusual = [refusal.key for refusal in message.exceptions]
        if accepted != known:
            unusual += [key for key, theirs, own in zip(fast.rows, accepted, known, strict=True) if theirs != own]
        floor = ballots.ballot_of(message.floor)
        if floor and floor >= min(fast.ballots):
            # A key without an accepted value needs a ballot above the floor.
            rows = zip(fast.rows, known, fast.ballots, strict=True)
            unusual += [key for key, version, ballot in rows if not version and ballot <= floor]
        for key in unusual:
            if key in fast.rows:
                _, record, _ = fast.rows[key]
                if record.fast_batch is fast:
                    self._host.open(key, record)
        if message.floor > fast.floor:
            fast.floor = message.floor
        fast.time_floor = max(fast.time_floor, message.time_floor)
        if fast.promises.add(sender):
            batch.fast_prepares = None
            self.promised.append(fast)

    def _propose_prepared(self, fast: FastPrepares) -> None:
        """Start phase 2 for the keys whose local record still matches the promises, and demote the rest."""
        held: list[Record] = []
        for index, record, _ in fast.rows.values():
            if record.fast_batch is not fast:
                continue
            if record.promised == fast.ballots[index] and record.accepted == fast.known[index]:
                held.append(record)
            else:
                self._host.open(record.key, record)
        self._propose_writes(held, PARALLEL, fast.floor, fast.time_floor)

    def _propose_writes(self, records: list[Record], kind: int, floor: int, time_floor: int) -> int:
        """Queue an Accept for each acquired key and return their number. New keys start from these floors."""
        absent = registers.beginning(floor, time_floor)
        context = self._context
        host = self._host
        node = context.node
        placement = context.placement
        copies = FirstCopies(context.wall_ms, context.capacity.retention)
        count = 0
        batch_bytes_max, iteration_bytes_max = context.capacity.batch_bytes, context.capacity.iteration_bytes
        outbox: Outbox | None = None
        for record in records:
            key = record.key
            group = placement.replicas(key)
            if outbox is None or outbox.group is not group or outbox.bytes > batch_bytes_max:
                outbox = self._rounds.outbox(group, kind)
                fast = outbox.fast_accepts = outbox.fast_accepts or FastAccepts(outbox)
                outbox.floors = (floor, time_floor)
            operation = record.fast_write
            if operation is None or type(record.fast_batch) is FastAccepts:
                continue  # Already demoted, or listed twice.
            if operation.done or context.iteration_bytes > iteration_bytes_max:
                self._host.open(key, record)
                continue
            # An owned key continues from its last step, and a newly acquired one from step 0 of its ballot.
            is_owned = record.owned
            before = record.accepted if is_owned else record.promised << ballots.STEP_BITS
            version, register, result = apply_single(context, operation, before, record.register or absent, copies)
            if kind == TAKE_OVER:
                outbox.bases.append(record.accepted)
            elif not is_owned:
                fast.prepared = operation.number
            record.disown()
            record.fast_batch = fast
            fast.rows[record] = (operation, version, register, result)
            if operation.deadline < fast.deadline:
                fast.deadline = operation.deadline
            context.iteration_bytes += outbox.add_accept(key, version, register, record, node)
            count += 1
        host.counters["solo_operations"] += count
        host.counters["folded_operations"] += count
        return count

    def on_chosen(self, batch: ProposalBatch) -> None:
        """Answer the batch's remaining fast-path writes, which a quorum has accepted."""
        fast, batch.fast_accepts = batch.fast_accepts, None
        assert fast is not None
        context = self._context
        for record, (operation, version, _, result) in fast.rows.items():
            if record.fast_write is not operation:
                continue
            record.fast_write = record.fast_batch = None
            record.release(version)
            context.answer(operation, result)

    def demote(self, records: Iterable[Record]) -> None:
        """Move any fast-path writes on these records to the general path."""
        for record in records:
            if record.fast_write is not None:
                self._host.open(record.key, record)

    def demote_all(self) -> None:
        """Move every write to the general path."""
        records = list(self.arrived)
        for promised in self.promised:
            records += promised.records()
        for batch in self._rounds.batches.values():
            if batch.fast_prepares is not None:
                records += batch.fast_prepares.records()
            if batch.fast_accepts is not None:
                records += batch.fast_accepts.records()
        self.arrived, self.promised = [], []
        self.demote(records)

    def hand_over(self, record: Record, state: KeyState) -> None:
        """Transfer the record's write and its progress to a new `KeyState`."""
        operation, record.fast_write = record.fast_write, None
        fast, record.fast_batch = record.fast_batch, None
        assert operation is not None
        self._host.counters["solos_given_chains"] += 1
        if fast is None:
            state.enqueue(operation)
            self._host.schedule(state)
        elif isinstance(fast, FastAccepts):
            _hand_over_step(fast, record, state)
        else:
            assert isinstance(fast, FastPrepares)
            state.enqueue(operation)
            self._hand_over_prepare(fast, record, state)

    def _hand_over_prepare(self, fast: FastPrepares, record: Record, state: KeyState) -> None:
        index, _, known_register = fast.rows[record.key]
        state.start_prepare(fast.ballots[index], known_register)
        state.count_attempt()
        state.set_timer(fast.wake)
        for node in fast.promises.nodes():
            state.add_promise(node, fast.known[index], None, fast.floor, fast.time_floor)
        fast.asked[index] = state, state.ballot
        if state.promises.has_quorum():
            self._host.on_prepared(state)

    def tick(self) -> None:
        """Demote overdue writes. The general path handles retries and timeouts."""
        now, has_lost_quorum = self._context.now, self._context.has_lost_quorum
        for batch in self._rounds.batches.values():
            asking = batch.fast_prepares
            if asking is not None and (asking.wake <= now or asking.deadline <= now or has_lost_quorum):
                self.give_up_prepares(batch)
            fast = batch.fast_accepts
            if fast is None or fast.deadline > now:
                continue
            fast.deadline = float("inf")
            for record, (operation, _, _, _) in fast.rows.items():
                if record.fast_write is not operation:
                    continue
                if operation.deadline <= now:
                    self._host.open(record.key, record)
                elif operation.deadline < fast.deadline:
                    fast.deadline = operation.deadline

    def give_up_prepares(self, batch: ProposalBatch) -> None:
        """Demote the batch's writes that still lack promises."""
        fast, batch.fast_prepares = batch.fast_prepares, None
        assert fast is not None
        self.demote(fast.records())


def _hand_over_step(fast: FastAccepts, record: Record, state: KeyState) -> None:
    operation, version, register, result = fast.rows[record]
    state.resume_ownership(version, register, fast.is_unconfirmed)
    fast.accepts.append(state.resume_accept(register, operation, result))
    if operation.number <= fast.prepared:
        state.count_attempt()
