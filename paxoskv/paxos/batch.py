"""What one turn proposes, while it is put together (`Outbox`) and while it is on its way (`Batch`)."""

from bisect import bisect_left
from itertools import compress
from typing import Final

from paxoskv.core.operations import Operation
from paxoskv.core.placement import ReplicaSet
from paxoskv.core.results import Result
from paxoskv.paxos.chain import PREPARING, Chain, Flight
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.records import Record

# How a batch and the own acceptor go together.
AT_ONCE: Final = 0  # it votes while the batch is on its way to the others
UNREAD: Final = 1  # its vote waits until the own disk has brought the last of the batch's records
OWN_FIRST: Final = 2  # the others get the batch when its vote is on disk

BATCH_BYTES_MAX: Final = 512 * 1024
"""Of registers in one batch, so that a frame stays below its limit; what is over goes with the next."""
TURN_BYTES_MAX: Final = 32 * 1024 * 1024
"""And in one turn, whose votes are one row of the journal; what is over waits for the next turn."""


class Solos:
    """The solo operations of one batch, in columns; those that were given a chain meanwhile among them."""

    __slots__ = ("deadline", "flights", "operations", "records", "registers", "results", "versions")

    def __init__(self, outbox: "Outbox") -> None:
        self.records: list[Record] = []
        self.operations: list[Operation] = []
        """Ascending by number."""
        self.results: list[Result] = []
        """What each is answered, once it is chosen."""
        self.versions = outbox.versions
        """What is proposed for each, and behind that for chains."""
        self.registers = outbox.registers
        self.flights = outbox.flights
        """Where those fly that were given a chain."""
        self.deadline = float("inf")
        """The first of the operations'."""

    def index(self, operation: Operation) -> int:
        """Where the operation stands, which is one of these."""
        return bisect_left(self.operations, operation.number, key=_number)

    def unchosen(self) -> list[tuple[bytes, int, bytes]]:
        """Key, version and register of those that are still without a chain."""
        return [
            (record.key, version, register)
            for record, operation, version, register in zip(
                self.records, self.operations, self.versions, self.registers, strict=False
            )
            if record.solo is operation
        ]


def _number(operation: Operation) -> int:
    return operation.number


class Outbox:
    """What this turn proposes to one set of replicas."""

    __slots__ = (
        "bytes",
        "flights",
        "group",
        "keys",
        "kind",
        "known",
        "prepare_ballots",
        "prepare_keys",
        "preparing",
        "registers",
        "solos",
        "versions",
    )

    def __init__(self, group: ReplicaSet, kind: int) -> None:
        self.group = group
        self.kind = kind
        self.preparing: list[Chain] = []
        self.prepare_keys: list[bytes] = []
        self.prepare_ballots: list[int] = []
        self.known: list[int] = []
        self.flights: list[Flight] = []
        self.solos: Solos | None = None
        """They are the first in the columns that follow."""
        self.keys: list[bytes] = []
        self.versions: list[int] = []
        self.registers: list[bytes] = []
        self.bytes = 0

    def begin_solos(self) -> Solos:
        """Where to put solo operations that go with this batch; before any flight."""
        if self.solos is None:
            assert not self.keys, "solo operations come first"
            self.solos = Solos(self)
        return self.solos

    def drop_stale(self) -> None:
        """Leave out Prepares of chains that have moved on within the turn.

        A batch names each key once, since refusals go by the key.
        """
        current = [
            chain.ballot == ballot and chain.phase == PREPARING
            for chain, ballot in zip(self.preparing, self.prepare_ballots, strict=True)
        ]
        if not all(current):
            self.preparing = list(compress(self.preparing, current))
            self.prepare_keys = list(compress(self.prepare_keys, current))
            self.prepare_ballots = list(compress(self.prepare_ballots, current))
            self.known = list(compress(self.known, current))


class Batch:
    """One turn's proposals, on their way."""

    __slots__ = (
        "_begins",
        "_flights_by_key",
        "_preparing_by_key",
        "acks",
        "acks_count",
        "attempt",
        "bytes",
        "flights",
        "group",
        "keys",
        "number",
        "preparing",
        "sent_at",
        "solos",
        "unsent",
        "wake",
    )

    def __init__(self, number: int, outbox: Outbox, message: Proposals, now: float, wake: float) -> None:
        self.number = number
        self.group = outbox.group
        self.keys = message.accept_keys
        """Of all its Accepts."""
        self.flights = outbox.flights
        """Those of chains; with the solo operations they are all."""
        self.solos = outbox.solos
        self.preparing = list(zip(outbox.preparing, outbox.prepare_ballots, strict=True))
        self.bytes = outbox.bytes
        self._begins = message.begins
        self.sent_at = now
        self.unsent: Proposals | None = None
        """What the others get when the own vote is on disk."""
        self.wake = wake
        self.attempt = 0
        self.acks = 0
        """Bits by node: who has accepted and stored all its Accepts (for exceptions the chain is lost anyhow)."""
        self.acks_count = 0
        self._flights_by_key: dict[bytes, Flight] = {}
        self._preparing_by_key: dict[bytes, tuple[Chain, int]] | None = None

    @property
    def has_steps(self) -> bool:
        """It carries Accepts."""
        return bool(self.keys)

    @property
    def is_preparing(self) -> bool:
        """Promises are still waited for."""
        return any([chain.ballot == ballot and chain.phase == PREPARING for chain, ballot in self.preparing])

    def unchosen(self) -> Proposals:
        """The Accepts that are neither chosen nor given up, to be sent again."""
        rows = [(flight.key, flight.version, flight.register) for flight in self.flights if flight.chain is not None]
        if self.solos is not None:
            rows += self.solos.unchosen()
        keys, versions, registers = zip(*rows, strict=True) if rows else ((), (), ())
        return Proposals(self.number, (), (), (), keys, versions, registers, self._begins)

    def flight(self, key: bytes) -> Flight | None:
        """The one that carries a step of this key. Where one is refused, many mostly are: looked for each time, they
        would cost the square of a batch."""
        known = self._flights_by_key
        if len(known) < len(self.flights):
            # All of them at first, and then those of solo operations that were given a chain.
            known.update({flight.key: flight for flight in self.flights[len(known) :]})
        return known.get(key)

    def prepared(self, key: bytes) -> tuple[Chain, int] | None:
        """The chain that asked for promises on this key, and the ballot."""
        if self._preparing_by_key is None:
            self._preparing_by_key = {asked[0].key: asked for asked in self.preparing}
        return self._preparing_by_key.get(key)
