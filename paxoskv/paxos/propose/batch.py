"""One iteration's proposals, while they are collected (`Outbox`) and once they are in flight (`ProposalBatch`)."""

from typing import Final

from msgspec.structs import replace

from paxoskv.core.cluster.quorum import ReplicaSet, Tally
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.ballot import NODE_MAX, STEP_BITS
from paxoskv.paxos.messages import Evaluated, Proposals, Refusal, TakeOver
from paxoskv.paxos.propose.key_state import KeyState, PendingAccept
from paxoskv.paxos.records import Record

# Kinds of batch, by when the local acceptor votes.
PARALLEL: Final = 0  # At the same time as the peers.
UNLOADED: Final = 1  # After storage has loaded all of the batch's records.
TAKE_OVER: Final = 2  # After a peer, whose vote completes phase 1.

LARGE_BYTES: Final = 64 * 1024
"""Records and batches above this size count as large."""
ROW_BYTES: Final = 24
"""Approximate overhead of one Prepare or Accept."""

_NEVER: Final = float("inf")

Asked = dict[int, tuple[KeyState, int]]
"""The key state and ballot of each general-path Prepare, by index in its batch."""


class FastAccepts:
    """The fast-path Accepts of one batch, including those demoted since."""

    __slots__ = ("accepts", "deadline", "is_unconfirmed", "prepared", "rows")

    def __init__(self, outbox: Outbox) -> None:
        self.rows: dict[Record, tuple[Operation, int, bytes, Result]] = {}
        """(operation, version, register, result to return once chosen). Plain tuples, because each write builds one."""
        self.accepts = outbox.accepts
        """The batch's general-path Accepts. Demoted rows are appended here."""
        self.is_unconfirmed = outbox.kind == TAKE_OVER
        """See `KeyState.is_unconfirmed`."""
        self.prepared = 0
        """Operations up to this number have just run phase 1, and back off before running it again."""
        self.deadline = _NEVER
        """The earliest operation deadline."""

    def records(self) -> list[Record]:
        """Return the records that are still on the fast path."""
        return [record for record in self.rows if record.fast_batch is self]


class FastPrepares:
    """The fast-path Prepares of one batch. They come first in the message and share one tally."""

    __slots__ = ("asked", "ballots", "deadline", "floor", "known", "promises", "rows", "time_floor", "wake")

    def __init__(self, group: ReplicaSet, wake: float) -> None:
        self.rows: dict[bytes, tuple[int, Record, bytes]] = {}
        """By key: (column index, record, register of the known version)."""
        self.ballots: list[int] = []
        self.known: list[int] = []
        self.asked: Asked = {}
        """The batch's general-path Prepares. Demoted rows are added here."""
        self.promises = Tally(group)
        """Replicas that promised and reported exactly the known versions. Counting stops at a quorum."""
        self.floor = 0
        """The highest floor in those promises."""
        self.time_floor = 0
        self.wake = wake
        """When to retransmit."""
        self.deadline = _NEVER
        """The earliest operation deadline."""

    def records(self) -> list[Record]:
        """Return the records that have been neither demoted nor proposed."""
        return [record for _, record, _ in self.rows.values() if record.fast_batch is self]


class Outbox:
    """Collects this iteration's proposals to one replica set."""

    __slots__ = (
        "accepts",
        "bases",
        "bytes",
        "evaluated",
        "fast_accepts",
        "fast_prepares",
        "floors",
        "group",
        "keys",
        "kind",
        "preparing",
        "registers",
        "versions",
    )

    def __init__(self, group: ReplicaSet, kind: int) -> None:
        self.group = group
        self.kind = kind
        self.preparing: list[tuple[KeyState, int, int]] = []
        """(key state, ballot, locally known version)."""
        self.fast_prepares: FastPrepares | None = None
        self.accepts: list[PendingAccept] = []
        self.fast_accepts: FastAccepts | None = None
        self.evaluated: list[Evaluated] = []
        # Accept columns, for both paths.
        self.keys: list[bytes] = []
        self.versions: list[int] = []
        self.registers: list[bytes] = []
        self.bases: list[int] = []
        """Like `floors`, for take-overs only."""
        self.floors = (0, 0)
        """The floor and time floor from which the registers without a base start."""
        self.bytes = 0

    def add_accept(self, key: bytes, version: int, register: bytes, record: Record | None, node: int) -> int:
        """Add an Accept by proposer `node`, from either path, and return its size."""
        ballot = version >> STEP_BITS
        assert ballot & NODE_MAX == node, "(A3) a node proposes only at its own ballots"
        if record is not None:
            assert record.promised <= ballot, "(A3) the ballot is not preempted"
            assert record.accepted < version, "(A3) the step is new"
        self.keys.append(key)
        self.versions.append(version)
        self.registers.append(register)
        size = len(key) + len(register) + ROW_BYTES
        self.bytes += size
        return size

    def seal(self, number: int, epoch: int) -> tuple[Proposals, Asked]:
        """Return the message and its general-path Prepares.

        Prepares superseded within the iteration are left out: refusals name only the key, so a batch must use one
        ballot per key.
        """
        keys, registers = tuple(self.keys), tuple(self.registers)
        if self.kind == TAKE_OVER:
            take_over = TakeOver(number, (), (), (), keys, tuple(self.versions), registers, epoch=epoch)
            take_over.bases, (take_over.floor, take_over.time_floor) = tuple(self.bases), self.floors
            return take_over, {}
        message = Proposals(number, (), (), (), keys, tuple(self.versions), registers, epoch=epoch)
        fast_batch = self.fast_prepares
        if fast_batch is None:
            if not self.preparing:
                return message, {}
            fast_batch = FastPrepares(self.group, _NEVER)
        prepared, ballots, versions = list(fast_batch.rows), fast_batch.ballots[:], fast_batch.known[:]
        for state, ballot, known in self.preparing:
            if state.is_preparing(ballot):
                fast_batch.asked[len(prepared)] = state, ballot
                prepared.append(state.key)
                ballots.append(ballot)
                versions.append(known)
        message.prepare_keys = tuple(prepared)
        message.prepare_ballots = tuple(ballots)
        message.prepare_known = tuple(versions)
        return message, fast_batch.asked


class ProposalBatch:
    """A `Proposals` message in flight."""

    __slots__ = (
        "_accepts_by_key",
        "_epoch",
        "_preparing_by_key",
        "accepts",
        "acks",
        "attempt",
        "bytes",
        "fast_accepts",
        "fast_prepares",
        "group",
        "is_take_over",
        "keys",
        "number",
        "prepare_keys",
        "preparing",
        "refused_early",
        "refused_late",
        "resent_at",
        "sent_at",
        "unconfirmed",
        "wake",
        "whole",
    )

    def __init__(self, outbox: Outbox, message: Proposals, asked: Asked, now: float, wake: float) -> None:
        self.number = message.number
        self.group = outbox.group
        self.keys = message.accept_keys
        """The keys of all Accepts."""
        self.accepts = outbox.accepts
        """The general-path Accepts."""
        self.fast_accepts = outbox.fast_accepts
        self.fast_prepares = outbox.fast_prepares
        """Cleared once a quorum has promised."""
        self.preparing = asked
        self.prepare_keys = message.prepare_keys
        self.bytes = outbox.bytes
        self._epoch = message.epoch
        self.sent_at = now
        self.resent_at: dict[int, float] | None = None
        """Time of the last retransmission, by node."""
        self.is_take_over = outbox.kind == TAKE_OVER
        self.unconfirmed = message if type(message) is TakeOver else None
        """The take-over, until a peer has answered it."""
        self.whole: Proposals | None = None
        """The message, if the peers got its short form."""
        self.wake = wake
        self.attempt = 0
        self.acks = Tally(outbox.group)
        """Replicas that answered the whole batch. A refused key is detached before the answer is counted."""
        self.refused_early: set[bytes] | None = None
        """Keys that were refused before a quorum had answered. The proposer writes them again, to all replicas."""
        self.refused_late: dict[int, tuple[bytes, ...]] | None = None
        """By replica: other keys that it has refused. Their writes were chosen by then, so it needs a repair."""
        self._accepts_by_key: dict[bytes, PendingAccept] = {}
        self._preparing_by_key: dict[bytes, int] | None = None

    @property
    def has_steps(self) -> bool:
        """Whether the batch carries Accepts."""
        return bool(self.keys)

    @property
    def is_preparing(self) -> bool:
        """Whether any key still waits for this batch's promises."""
        if self.fast_prepares is not None and self.fast_prepares.records():
            return True
        return any([state.is_preparing(ballot) for state, ballot in self.preparing.values()])

    def unchosen(self) -> Proposals:
        """Build a retransmission of the Accepts that are neither chosen nor abandoned."""
        rows = [(accept.key, accept.version, accept.register) for accept in self.accepts if accept.state is not None]
        if (fast_batch := self.fast_accepts) is not None:
            rows += [
                (record.key, version, register)
                for record, (_, version, register, _) in fast_batch.rows.items()
                if record.fast_batch is fast_batch
            ]
        keys, versions, registers = zip(*rows, strict=True) if rows else ((), (), ())
        if (take_over := self.unconfirmed) is None:
            return Proposals(self.number, (), (), (), keys, versions, registers, epoch=self._epoch)
        base_of = dict(zip(take_over.accept_keys, take_over.bases, strict=True))
        bases = tuple([base_of[key] for key in keys])
        return replace(take_over, accept_keys=keys, accept_versions=versions, accept_registers=registers, bases=bases)

    def record_refusals(self, node: int, refusals: tuple[Refusal, ...]) -> None:
        """Record the keys that a replica has refused. Call this before its answer is counted."""
        early = self.refused_early = self.refused_early or set()
        if not self.acks.has_quorum():
            early.update([refusal.key for refusal in refusals])
        elif late := tuple([refusal.key for refusal in refusals if refusal.key not in early]):
            self.refused_late = {**(self.refused_late or {}), node: late}

    def keys_missed_by(self, node: int) -> tuple[bytes, ...]:
        """Return the keys whose Accepts the replica has not answered, or has refused after they were chosen."""
        return (self.refused_late or {}).get(node, ()) if self.acks.has_vote(node) else self.keys

    def accepts_of(self, keys: tuple[bytes, ...]) -> list[PendingAccept]:
        """Return the general-path Accepts of these keys, unless their registers have been released."""
        wanted = set(keys)
        return [accept for accept in self.accepts if accept.key in wanted]

    def resent(self, node: int, now: float) -> None:
        """Record a retransmission to `node`."""
        self.resent_at = {**(self.resent_at or {}), node: now}

    def sent_to_at(self, node: int) -> float:
        """Return when the batch was last sent to `node`."""
        return (self.resent_at or {}).get(node, self.sent_at)

    def forget_steps(self) -> None:
        """Release the registers, once every Accept is chosen or abandoned."""
        self.accepts, self._accepts_by_key, self.fast_accepts, self.whole = [], {}, None, None

    def accept(self, key: bytes) -> PendingAccept | None:
        """Find the key's Accept. Refusals come in bulk, so an index avoids quadratic cost."""
        known = self._accepts_by_key
        if len(known) < len(self.accepts):
            # The list grows when fast-path rows are demoted.
            known.update({accept.key: accept for accept in self.accepts[len(known) :]})
        return known.get(key)

    def prepared(self, key: bytes) -> tuple[KeyState, int] | None:
        """Find the key state and ballot of the key's Prepare."""
        if self._preparing_by_key is None:
            self._preparing_by_key = {each: index for index, each in enumerate(self.prepare_keys)}
        return self.preparing.get(self._preparing_by_key.get(key, -1))

    def asked_between(self, start: int, end: int) -> list[tuple[int, tuple[KeyState, int]]]:
        """Return the general-path Prepares in [start, end). A reply can have hundreds of such parts."""
        preparing = self.preparing
        if len(preparing) <= end - start:
            return [(index, preparing[index]) for index in sorted(preparing) if start <= index < end]
        return [(index, preparing[index]) for index in range(start, end) if index in preparing]
