"""Operations that are alone on a key which this node holds: most of what a cluster does.

What becomes of such an operation is known when it comes: it goes on from the own record, at the ballot at which that
was accepted, and there is nobody else to answer. So it needs no chain. It travels in the columns of its batch, and is
answered from them once a quorum has the batch. As soon as anything else happens to its key (another operation, a
refusal, a time-out, a lost message), the proposer gives it the chain that it would have had, and goes on with that.

Between the two stands `Record.solo`: the operation, from its arrival until it is chosen or has a chain.
"""

from collections.abc import Callable
from typing import Final, Protocol

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.placement import ReplicaSet
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.batch import AT_ONCE, BATCH_BYTES_MAX, TURN_BYTES_MAX, Batch, Outbox
from paxoskv.paxos.chain import HOLDING, Chain, Flight, enter, lapse
from paxoskv.paxos.context import Context
from paxoskv.paxos.records import Record

# So many steps an operation takes at the most, with what expires before and after it.
_STEPS_OF_ONE: Final = 3


class Turn(Protocol):
    """What this turn proposes; the proposer."""

    counters: dict[str, int]
    turn_bytes: int
    """Of registers that it proposes."""

    def outbox(self, group: ReplicaSet, kind: int) -> Outbox:
        """Where to put what these replicas are proposed."""

    def touch(self, chain: Chain) -> None:
        """Look at the chain at the end of the turn."""


class SoloOperations:
    """Those of one node."""

    def __init__(
        self,
        context: Context,
        turn: Turn,
        batches: dict[int, Batch],
        open_chain: Callable[[bytes, Record], Chain],
    ) -> None:
        """`batches` are those on their way; `open_chain` begins a chain, which takes the solo operation on its key."""
        self.arrived: list[Record] = []
        """Whose `solo` came in this turn."""
        self._context = context
        self._turn = turn
        self._on_their_way = batches
        self._open = open_chain

    def propose(self) -> None:
        """Put what came in this turn into its batch: what a chain for each would, bytes and all."""
        records, self.arrived = self.arrived, []
        context = self._context
        turn = self._turn
        node = context.node
        replicas = context.placement.replicas
        last_step = ballots.STEP_MAX - _STEPS_OF_ONE
        turn_bytes = turn.turn_bytes
        count = 0
        outbox: Outbox | None = None
        for record in records:
            operation = record.solo
            if operation is None or operation.number:
                continue  # It has a chain by now.
            before = record.accepted
            if (
                not record.held
                or operation.done
                or before & ballots.STEP_MAX > last_step
                or turn_bytes > TURN_BYTES_MAX
            ):
                self._open(record.key, record)
                continue
            operation.number = number = context.next_operation()
            operation.exposed = record.promised
            version = before + 1
            register: bytes | None = None
            if operation.kind == operations.PUT and operation.condition is None and operation.expiry is None:
                # Most of what a cluster does is this.
                argument = operation.argument
                assert type(argument) is bytes
                register = registers.successor(record.register, node, number, version, argument)
                result = Result(operations.OK, None, version)
            if register is None:
                version, register, result = _evaluate(record, operation, context)
            group = replicas(record.key)
            if outbox is None or outbox.group is not group or outbox.bytes > BATCH_BYTES_MAX:
                outbox = turn.outbox(group, AT_ONCE)
                solos = outbox.begin_solos()
            record.held = False
            record.solos = solos
            solos.records.append(record)
            solos.operations.append(operation)
            solos.results.append(result)
            if operation.deadline < solos.deadline:
                solos.deadline = operation.deadline
            outbox.keys.append(record.key)
            outbox.versions.append(version)
            outbox.registers.append(register)
            size = len(record.key) + len(register) + 24
            outbox.bytes += size
            turn_bytes += size
            count += 1
        turn.turn_bytes = turn_bytes
        turn.counters["solo_operations"] += count
        turn.counters["folded_operations"] += count

    def chosen(self, batch: Batch) -> None:
        """A quorum has the batch: answer those that still have no chain. The next ones go on from the records."""
        solos, batch.solos = batch.solos, None
        assert solos is not None
        answer = self._context.answer
        for record, operation, version, result in zip(
            solos.records, solos.operations, solos.versions, solos.results, strict=False
        ):
            if record.solo is not operation:
                continue
            record.solo = record.solos = None
            record.busy = False
            # Unless the own acceptor took nothing while its disk hung, or has promised the key to another node.
            record.held = record.accepted == version and record.promised == version >> ballots.STEP_BITS
            answer(operation, result)

    def hand_over(self, record: Record, chain: Chain) -> None:
        """Something else has happened to the key: give the operation that was alone on it to its chain."""
        operation, record.solo = record.solo, None
        solos, record.solos = record.solos, None
        assert operation is not None
        self._turn.counters["solos_given_chains"] += 1
        chain.deadline = operation.deadline
        if solos is None:
            chain.waiting.append(operation)
            self._turn.touch(chain)
            return
        index = solos.index(operation)
        version = solos.versions[index]
        chain.phase = HOLDING
        chain.ballot = ballots.ballot_of(version)
        chain.step = version & ballots.STEP_MAX
        chain.base_register = solos.registers[index]
        flight = Flight(chain, version, chain.base_register, [(operation, solos.results[index])], [])
        chain.flights.append(flight)
        solos.flights.append(flight)

    def tick(self) -> None:
        """Have chains for what is overdue, which see to the rest."""
        now = self._context.now
        for batch in self._on_their_way.values():
            solos = batch.solos
            if solos is None or solos.deadline > now:
                continue
            solos.deadline = float("inf")
            for record, operation in zip(solos.records, solos.operations, strict=True):
                if record.solo is not operation:
                    continue
                if operation.deadline <= now:
                    self._open(record.key, record)
                elif operation.deadline < solos.deadline:
                    solos.deadline = operation.deadline


def _evaluate(record: Record, operation: Operation, context: Context) -> tuple[int, bytes, Result]:
    """Have a chain that begins and ends with this operation; its version, its register and the operation's result."""
    chain = Chain(record.key, context.placement.replicas(record.key), record)
    chain.ballot = record.promised
    chain.step = record.accepted & ballots.STEP_MAX
    tail = chain.tail = registers.decode(record.register)
    result = enter(chain, context.node, operation, context.value_bytes_max, context.wall_ms)
    if tail.expires_at:
        lapse(chain, context.wall_ms)
    return chain.ballot << ballots.STEP_BITS | chain.step, registers.encode(tail), result
