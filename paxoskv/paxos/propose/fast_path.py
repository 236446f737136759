"""Operations that are alone on their key: most of what a cluster does.

What becomes of such an operation is known when it comes. It goes on from the own record: at once where the key is held
here or begins here, and else when a quorum has promised it and has accepted nothing else. There is nobody else to
answer. So it needs no chain: it is a row of its batch, and promises and acknowledgements count for all rows at once. As
soon as anything else happens to its key (another operation, a refusal, another version, a time-out), the proposer gives
it the chain that it would have had, and goes on with that.

Between the two stands `Record.solo`: the operation, from its arrival until it is chosen or has a chain.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from paxoskv.cluster.placement import ReplicaSet
from paxoskv.core.operations import OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.sender import ForwardSender
from paxoskv.paxos.messages import Promised
from paxoskv.paxos.propose.batch import (
    AT_ONCE,
    BATCH_BYTES_MAX,
    LARGE_BYTES,
    OWN_FIRST,
    ROW_BYTES,
    TURN_BYTES_MAX,
    Batch,
    Outbox,
    SoloPrepares,
    SoloSteps,
)
from paxoskv.paxos.propose.initial_ballots import InitialBallots
from paxoskv.paxos.propose.key_state import HOLDING, PREPARING, Flight, KeyState, enter, lapse
from paxoskv.paxos.records import Record

# An operation takes three steps at the most, with what expires before and after it.
_STEPS_OF_ONE: Final = 3


class Turn(Protocol):
    """What this turn proposes; the proposer."""

    counters: dict[str, int]
    voting: bool
    initial: InitialBallots

    def outbox(self, group: ReplicaSet, kind: int) -> Outbox:
        """Where to put what these replicas are proposed. One that is full leaves, and anything may come of that."""

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Begin a chain, which takes the solo operation on its key."""

    def touch(self, chain: KeyState) -> None:
        """Look at the chain at the end of the turn."""

    def hold(self, chain: KeyState) -> None:
        """A quorum has promised."""

    def last_round(self, record: Record | None) -> int:
        """Which a Prepare of that key has to exceed."""


class SoloOperations:
    """Those of one node."""

    def __init__(
        self,
        context: Context,
        turn: Turn,
        batches: dict[int, Batch],
        relaying: ForwardSender,
    ) -> None:
        """`batches` are those on their way."""
        self.arrived: list[Record] = []
        """Whose `solo` came in this turn."""
        self.promised: list[SoloPrepares] = []
        """That got their quorum in this turn."""
        self._context = context
        self._turn = turn
        self._on_their_way = batches
        self._hints = relaying.hints
        self._open = turn.open

    def propose(self) -> None:
        """Put into this turn's batches what a chain for each would, bytes and all."""
        while self.promised:
            self._go_on(self.promised.pop(0))
        records, self.arrived = self.arrived, []
        last_step = ballots.STEP_MAX - _STEPS_OF_ONE
        held: list[Record] = []
        others: list[Record] = []
        for record in records:
            (held if record.held and record.accepted & ballots.STEP_MAX <= last_step else others).append(record)
        if held:
            self._step(held, AT_ONCE, 0)
        if others:
            self._take(others)

    def _take(self, records: list[Record]) -> None:
        """Come to hold these keys."""
        turn = self._turn
        initial, hints = turn.initial, self._hints
        own: list[Record] = []
        wanted: list[Record] = []
        group: ReplicaSet | None = None
        may_begin = False
        for record in records:
            if record.key in hints and hints[record.key] <= self._context.now:
                del hints[record.key]
            if record.held or not turn.voting or record.key in hints or len(record.register) > LARGE_BYTES:
                self.give_chains((record,))
            elif initial.is_own(record):
                if (replicas := self._context.placement.replicas(record.key)) is not group:
                    group, may_begin = replicas, initial.may_begin(replicas)
                (own if may_begin else wanted).append(record)
            else:
                wanted.append(record)
        if own:
            begun = self._step(own, OWN_FIRST, 0)
            turn.counters["initial_ballots"] += begun
        if wanted:
            self._prepare(wanted)

    def _prepare(self, records: list[Record]) -> None:
        context = self._context
        turn = self._turn
        count = 0
        outbox: Outbox | None = None
        for record in records:
            key = record.key
            group = context.placement.replicas(key)
            if outbox is None or outbox.group is not group or outbox.bytes > BATCH_BYTES_MAX:
                outbox = turn.outbox(group, AT_ONCE)
            operation = record.solo
            if operation is None or record.solos is not None:
                continue  # It has a chain by now; or its key was named twice.
            round_ = turn.last_round(record)
            if round_ >= ballots.ROUND_MAX or context.turn_bytes > TURN_BYTES_MAX:
                self._open(key, record)
                continue
            solos = outbox.solo_prepares
            if solos is None:
                solos = outbox.solo_prepares = SoloPrepares(context.now + context.patience(context.timing.resend_s))
            record.solos = solos
            solos.rows[key] = (len(solos.ballots), record, record.register)
            solos.ballots.append(ballots.make_ballot(round_ + 1, context.node))
            solos.known.append(record.accepted)
            if operation.deadline < solos.deadline:
                solos.deadline = operation.deadline
            size = len(key) + len(record.register) + ROW_BYTES
            outbox.bytes += size
            context.turn_bytes += size
            count += 1
        turn.counters["prepares"] += count

    def on_promised(self, batch: Batch, bit: int, message: Promised) -> None:
        """Count a replica's promises. Those of which it says anything else get a chain, which has not heard it yet."""
        solos = batch.solo_prepares
        assert solos is not None
        known = solos.known
        accepted = list(message.accepted[: len(known)])
        if message.start or len(accepted) < len(known):
            self.give_up_prepares(batch)
            return
        unusual = [refusal.key for refusal in message.exceptions]
        if accepted != known:
            unusual += [key for key, theirs, own in zip(solos.rows, accepted, known, strict=True) if theirs != own]
        floor = ballots.ballot_of(message.floor)
        if floor and floor >= min(solos.ballots):
            # What begins from absent has to do so above the floor.
            rows = zip(solos.rows, known, solos.ballots, strict=True)
            unusual += [key for key, version, ballot in rows if not version and ballot <= floor]
        for key in unusual:
            if (row := solos.rows.get(key)) is not None and row[1].solos is solos:
                self._open(key, row[1])
        solos.promises |= bit
        if message.floor > solos.floor:
            solos.floor = message.floor
        if solos.promises.bit_count() == batch.group.quorum:
            batch.solo_prepares = None
            self.promised.append(solos)

    def _go_on(self, solos: SoloPrepares) -> None:
        """Propose what a quorum has promised, as far as the own record can stand for that."""
        held: list[Record] = []
        for index, record, _ in solos.rows.values():
            if record.solos is not solos:
                continue
            if record.promised == solos.ballots[index] and record.accepted == solos.known[index]:
                held.append(record)
            else:
                self._open(record.key, record)
        self._step(held, AT_ONCE, solos.floor)

    def _step(self, records: list[Record], kind: int, horizon: int) -> int:
        """Propose the next step of keys that are held at the ballot which their records have promised, or at the
        initial one. `horizon` is for those that begin. Answers how many it were."""
        context = self._context
        turn = self._turn
        node = context.node
        placement = context.placement
        wall_ms = context.wall_ms
        count = 0
        outbox: Outbox | None = None
        for record in records:
            key = record.key
            group = placement.replicas(key)
            if outbox is None or outbox.group is not group or outbox.bytes > BATCH_BYTES_MAX:
                outbox = turn.outbox(group, kind)
                solos = outbox.solo_steps = outbox.solo_steps or SoloSteps(outbox)
            operation = record.solo
            if operation is None or type(record.solos) is SoloSteps:
                continue  # It has a chain by now; or its key was named twice.
            if operation.done or context.turn_bytes > TURN_BYTES_MAX:
                self._open(key, record)
                continue
            operation.number = context.next_operation()
            operation.exposed = record.promised or ballots.initial_ballot(node)
            if record.held:
                before, base = record.accepted, record.register
            else:
                assert operation.exposed & ballots.NODE_MAX == node, "(A3)"
                before, base = operation.exposed << ballots.STEP_BITS, record.register or registers.beginning(horizon)
                assert before > record.accepted, "(A3)"
                if kind == AT_ONCE:
                    solos.prepared = operation.number
            version = before + 1
            register: bytes | None = None
            expires_at = operation.expiry or 0
            if operation.kind == PUT and operation.condition is None and (not expires_at or expires_at > wall_ms):
                # Most of what a cluster does is this.
                argument = operation.argument
                assert type(argument) is bytes
                register = registers.successor(base, node, operation.number, version, argument, expires_at, wall_ms)
                result = Result(OK, None, version, expires_at)
            if register is None:
                version, register, result = _evaluate(KeyState(key, group, record), before, base, operation, context)
            record.held = False
            record.solos = solos
            solos.rows[record] = (operation, version, register, result)
            if operation.deadline < solos.deadline:
                solos.deadline = operation.deadline
            outbox.keys.append(key)
            outbox.versions.append(version)
            outbox.registers.append(register)
            size = len(key) + len(register) + ROW_BYTES
            outbox.bytes += size
            context.turn_bytes += size
            count += 1
        turn.counters["solo_operations"] += count
        turn.counters["folded_operations"] += count
        return count

    def chosen(self, batch: Batch) -> None:
        """A quorum has the batch: answer those that still have no chain. The next ones go on from the records."""
        solos, batch.solo_steps = batch.solo_steps, None
        assert solos is not None
        context = self._context
        for record, (operation, version, _, result) in solos.rows.items():
            if record.solo is not operation:
                continue
            record.solo = record.solos = None
            record.busy = False
            # Unless the own acceptor took nothing while its disk hung, or has promised the key to another node.
            record.held = record.accepted == version and record.promised == version >> ballots.STEP_BITS
            context.answer(operation, result)

    def give_chains(self, records: Iterable[Record]) -> None:
        """To the solo operations on these keys, as far as there are any."""
        for record in records:
            if record.solo is not None:
                self._open(record.key, record)

    def hand_over(self, record: Record, chain: KeyState) -> None:
        """Something else has happened to the key: give the operation that was alone on it to its chain."""
        operation, record.solo = record.solo, None
        solos, record.solos = record.solos, None
        assert operation is not None
        self._turn.counters["solos_given_chains"] += 1
        chain.deadline = operation.deadline
        if solos is None:
            chain.waiting.append(operation)
            if not chain.touched:
                self._turn.touch(chain)
        elif isinstance(solos, SoloSteps):
            _hand_over_step(solos, record, chain)
        else:
            chain.waiting.append(operation)
            self._hand_over_prepare(solos, record, chain)

    def _hand_over_prepare(self, solos: SoloPrepares, record: Record, chain: KeyState) -> None:
        index, _, chain.known_register = solos.rows[record.key]
        chain.phase = PREPARING
        chain.ballot = solos.ballots[index]
        chain.attempt, chain.wake = 1, solos.wake
        chain.promises, chain.floor = solos.promises, solos.floor
        if solos.promises:
            chain.base_version, chain.base_register = solos.known[index], chain.known_register
        solos.asked[index] = chain, chain.ballot
        if solos.promises.bit_count() == chain.group.quorum:
            self._turn.hold(chain)

    def tick(self) -> None:
        """Have chains for what is overdue, which see to the rest."""
        now, has_lost_quorum = self._context.now, self._context.has_lost_quorum
        for batch in self._on_their_way.values():
            asking = batch.solo_prepares
            if asking is not None and (asking.wake <= now or asking.deadline <= now or has_lost_quorum):
                self.give_up_prepares(batch)
            solos = batch.solo_steps
            if solos is None or solos.deadline > now:
                continue
            solos.deadline = float("inf")
            for record, (operation, _, _, _) in solos.rows.items():
                if record.solo is not operation:
                    continue
                if operation.deadline <= now:
                    self._open(record.key, record)
                elif operation.deadline < solos.deadline:
                    solos.deadline = operation.deadline

    def give_up_prepares(self, batch: Batch) -> None:
        """Leave it to chains to get the promises that the batch's solo operations lack."""
        solos, batch.solo_prepares = batch.solo_prepares, None
        assert solos is not None
        self.give_chains(solos.records())


def _hand_over_step(solos: SoloSteps, record: Record, chain: KeyState) -> None:
    operation, version, chain.base_register, result = solos.rows[record]
    chain.phase = HOLDING
    chain.own_first = solos.own_first
    chain.ballot = ballots.ballot_of(version)
    chain.step = version & ballots.STEP_MAX
    flight = Flight(chain, version, chain.base_register, [(operation, result)], [])
    chain.attempt = int(operation.number <= solos.prepared)
    chain.flights.append(flight)
    solos.flights.append(flight)


def _evaluate(
    chain: KeyState, version: int, base: bytes, operation: Operation, context: Context
) -> tuple[int, bytes, Result]:
    """Have a chain that stands at that version and ends with this operation; its version and its register then, and the
    operation's result."""
    chain.ballot = operation.exposed
    chain.step = version & ballots.STEP_MAX
    tail = chain.tail = registers.decode(base)
    result = enter(chain, context.node, operation, context.value_bytes_max, context.wall_ms)
    if tail.expires_at:
        lapse(chain, context.wall_ms)
    return chain.ballot << ballots.STEP_BITS | chain.step, registers.encode(tail), result
