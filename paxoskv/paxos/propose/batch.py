"""What one turn proposes, while it is put together (`Outbox`) and while it is on its way (`Batch`)."""

from typing import Final

from paxoskv.cluster.placement import ReplicaSet
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.messages import Evaluated, Proposals
from paxoskv.paxos.propose.key_state import PREPARING, Flight, KeyState
from paxoskv.paxos.records import Record

# How a batch and the own acceptor go together.
AT_ONCE: Final = 0  # it votes while the batch is on its way to the others
UNREAD: Final = 1  # its vote waits until the own disk has brought the last of the batch's records
OWN_FIRST: Final = 2  # the others get the batch when its vote is on disk

BATCH_BYTES_MAX: Final = 512 * 1024
"""Of registers in one batch, so that a frame stays below its limit; what is over goes with the next."""
TURN_BYTES_MAX: Final = 32 * 1024 * 1024
"""And in one turn, whose votes are one row of the journal; what is over waits for the next turn."""
LARGE_BYTES: Final = 64 * 1024
"""From here on a record is large."""
ROW_BYTES: Final = 24
"""What a Prepare or an Accept takes besides key and register, about."""

_NEVER: Final = float("inf")

Asked = dict[int, tuple[KeyState, int]]
"""The Prepares of a batch that are chains', with their ballots, by where they stand."""


class SoloSteps:
    """The Accepts of one batch that are solo operations'; those that were given a chain meanwhile among them."""

    __slots__ = ("deadline", "flights", "own_first", "prepared", "rows")

    def __init__(self, outbox: "Outbox") -> None:
        self.rows: dict[Record, tuple[Operation, int, bytes, Result]] = {}
        """With version, register and what each is answered once that is chosen."""
        self.flights = outbox.flights
        """Where those fly that were given a chain."""
        self.own_first = outbox.kind == OWN_FIRST
        """As of a chain."""
        self.prepared = 0
        """Operations up to this number have just taken their keys, and pause before they do so again."""
        self.deadline = _NEVER
        """The first of the operations'."""

    def records(self) -> list[Record]:
        """Of those that are still without a chain."""
        return [record for record in self.rows if record.solos is self]


class SoloPrepares:
    """The same of its Prepares, of which these are the first. All have the same promises, or else a chain."""

    __slots__ = ("asked", "ballots", "deadline", "floor", "known", "promises", "rows", "wake")

    def __init__(self, wake: float) -> None:
        self.rows: dict[bytes, tuple[int, Record, bytes]] = {}
        """By key: where it stands in the columns, its record, and the register of the known version."""
        self.ballots: list[int] = []
        self.known: list[int] = []
        self.asked: Asked = {}
        """Where those wait that were given a chain."""
        self.promises = 0
        """Bits by node: who has promised, and has accepted the known version last. No more than a quorum."""
        self.floor = 0
        """The highest of theirs."""
        self.wake = wake
        """When to ask again."""
        self.deadline = _NEVER
        """The first of the operations'."""

    def records(self) -> list[Record]:
        """Of those that have neither a chain nor a step yet."""
        return [record for _, record, _ in self.rows.values() if record.solos is self]


class Outbox:
    """What this turn proposes to one set of replicas."""

    __slots__ = (
        "bytes",
        "evaluated",
        "flights",
        "group",
        "keys",
        "kind",
        "preparing",
        "registers",
        "solo_prepares",
        "solo_steps",
        "versions",
    )

    def __init__(self, group: ReplicaSet, kind: int) -> None:
        self.group = group
        self.kind = kind
        self.preparing: list[tuple[KeyState, int, int]] = []
        """With the ballot, and the version that is known here."""
        self.solo_prepares: SoloPrepares | None = None
        self.flights: list[Flight] = []
        self.solo_steps: SoloSteps | None = None
        self.evaluated: list[Evaluated] = []
        # All Accepts.
        self.keys: list[bytes] = []
        self.versions: list[int] = []
        self.registers: list[bytes] = []
        self.bytes = 0

    def seal(self, number: int) -> tuple[Proposals, Asked]:
        """The message, and which of its Prepares are chains'.

        Without those of chains that have moved on within the turn: refusals go by the key, so a batch asks for each
        at one ballot.
        """
        begins = self.kind == OWN_FIRST
        message = Proposals(number, (), (), (), tuple(self.keys), tuple(self.versions), tuple(self.registers), begins)
        solos = self.solo_prepares
        if solos is None:
            if not self.preparing:
                return message, {}
            solos = SoloPrepares(_NEVER)
        keys, ballots, versions = list(solos.rows), solos.ballots[:], solos.known[:]
        for chain, ballot, known in self.preparing:
            if chain.ballot == ballot and chain.phase == PREPARING:
                solos.asked[len(keys)] = chain, ballot
                keys.append(chain.key)
                ballots.append(ballot)
                versions.append(known)
        message.prepare_keys = tuple(keys)
        message.prepare_ballots = tuple(ballots)
        message.prepare_known = tuple(versions)
        return message, solos.asked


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
        "prepare_keys",
        "preparing",
        "resent_at",
        "sent_at",
        "solo_prepares",
        "solo_steps",
        "unsent",
        "wake",
    )

    def __init__(self, outbox: Outbox, message: Proposals, asked: Asked, now: float, wake: float) -> None:
        self.number = message.number
        self.group = outbox.group
        self.keys = message.accept_keys
        """Of all its Accepts."""
        self.flights = outbox.flights
        """Those of chains; with the solo operations they are all."""
        self.solo_steps = outbox.solo_steps
        self.solo_prepares = outbox.solo_prepares
        """Until a quorum has promised."""
        self.preparing = asked
        self.prepare_keys = message.prepare_keys
        self.bytes = outbox.bytes
        self._begins = message.begins
        self.sent_at = now
        self.resent_at: dict[int, float] | None = None
        """When the last copy went to each who got one."""
        self.unsent: Proposals | None = None
        """What the others get when the own vote is on disk."""
        self.wake = wake
        self.attempt = 0
        self.acks = 0
        """Bits by node: who has accepted and stored all its Accepts (for exceptions the chain is lost anyhow)."""
        self.acks_count = 0
        self._flights_by_key: dict[bytes, Flight] = {}
        self._preparing_by_key: dict[bytes, int] | None = None

    @property
    def has_steps(self) -> bool:
        """It carries Accepts."""
        return bool(self.keys)

    @property
    def is_preparing(self) -> bool:
        """Promises are still waited for."""
        if self.solo_prepares is not None and self.solo_prepares.records():
            return True
        return any([chain.ballot == ballot and chain.phase == PREPARING for chain, ballot in self.preparing.values()])

    def unchosen(self) -> Proposals:
        """The Accepts that are neither chosen nor given up, to be sent again."""
        rows = [(flight.key, flight.version, flight.register) for flight in self.flights if flight.chain is not None]
        if (solos := self.solo_steps) is not None:
            rows += [
                (record.key, version, register)
                for record, (_, version, register, _) in solos.rows.items()
                if record.solos is solos
            ]
        keys, versions, registers = zip(*rows, strict=True) if rows else ((), (), ())
        return Proposals(self.number, (), (), (), keys, versions, registers, self._begins)

    def resent(self, node: int, now: float) -> None:
        """A copy goes there."""
        self.resent_at = {**(self.resent_at or {}), node: now}

    def sent_to_at(self, node: int) -> float:
        """When it, or the last copy of it, went there."""
        return (self.resent_at or {}).get(node, self.sent_at)

    def forget_steps(self) -> None:
        """All are chosen or given up, and their registers need not stay in memory for who is late."""
        self.flights, self._flights_by_key, self.solo_steps = [], {}, None

    def flight(self, key: bytes) -> Flight | None:
        """The one that carries a step of this key. Where one is refused, many mostly are: looked for each time, they
        would cost the square of a batch."""
        known = self._flights_by_key
        if len(known) < len(self.flights):
            # All of them at first, and then those of solo operations that were given a chain.
            known.update({flight.key: flight for flight in self.flights[len(known) :]})
        return known.get(key)

    def prepared(self, key: bytes) -> tuple[KeyState, int] | None:
        """The chain that asked for promises on this key, and the ballot."""
        if self._preparing_by_key is None:
            self._preparing_by_key = {each: index for index, each in enumerate(self.prepare_keys)}
        return self.preparing.get(self._preparing_by_key.get(key, -1))

    def asked_between(self, start: int, end: int) -> list[tuple[int, tuple[KeyState, int]]]:
        """The chains' Prepares from `start` on and before `end`. An answer can have hundreds of parts."""
        preparing = self.preparing
        if len(preparing) <= end - start:
            return [(index, preparing[index]) for index in sorted(preparing) if start <= index < end]
        return [(index, preparing[index]) for index in range(start, end) if index in preparing]
