"""The replicated state machine: committed entries in, records and results out; dissertation, chapters 3 and 6.3.

The version of an operation is the index of its entry and its position in it, and becomes the version of the key that
it changes. So versions are unique and grow, and a record says which operation it already holds.

(M1) A record that is folded, or shipped in a snapshot, shows its key as of some index at or after the base: the
index that is stored, or sent, last. Applying the entries after the base in their order then gives every record exactly
the effects it lacks. An operation whose version is not above the record's was evaluated already, and is passed over.
One that failed left no trace, and fails again: nothing has changed the record since, or its version would be higher.

Sessions are not per key, so they are stored, and sent, as of exactly the base.
"""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Final, NamedTuple

from paxoskv.core import errors, operations
from paxoskv.core.operations import Argument, Condition, Expiry, Operation
from paxoskv.core.results import Result
from paxoskv.raft.entry import POSITION_BITS, Batch, Entry
from paxoskv.raft.records import Record, Records
from paxoskv.records.cache import DIRTY

_LACKING_MAX: Final = 256


class Session(NamedTuple):
    """The last batch of an origin that the log holds: dissertation, section 6.3. One for each node."""

    incarnation: int
    number: int


@dataclass(frozen=True, slots=True)
class Base:
    """Where the log begins: all that the entries up to `index`, of `term`, did, apart from the records."""

    index: int
    term: int
    sessions: tuple[tuple[int, int, int], ...]
    """(origin, incarnation, number), ascending."""


PASSED: Final = Result(
    errors.OutcomeUnknown.status,
    b"the operation may or may not have happened: this node caught up past it without seeing its result",
    0,
)


class StateMachine:
    """The records, and who has asked for what already."""

    def __init__(self, node: int, incarnation: int, records: Records) -> None:
        self.records = records
        self.applied = 0
        self.applied_term = 0
        self.applied_operations = 0
        self.bytes_left = sys.maxsize
        """Of values that may still be made: a few bytes of log can append to a megabyte, which is copied for that."""
        self.expiry_seen = False
        """Something that expires was applied here."""
        self.expiring: list[Record] = []
        """What was, until the engine has taken note."""
        self.absent_at = 0
        """No entry after that one has left a tombstone."""
        self.absent: list[bytes] = []
        """The keys of those, until the engine has taken note."""
        self.rebased_at = 0
        """All entries after that one were applied here, by this process."""
        self.sessions: dict[int, Session] = {}
        # How far the next entry is applied: so many of its batches, and so many operations of the one after these; and
        # what came of both, where they are this node's own.
        self._batches = 0
        self._operations = 0
        self._found: list[tuple[int, list[Result]]] = []
        self._results: list[Result] = []
        self._origin = (node, incarnation)
        # One object for all, since an operation lives no longer than its evaluation.
        self._scratch = Operation(operations.PUT, b"")

    def base(self) -> Base:
        """The present state, to be stored or sent along with the records."""
        sessions = sorted((origin, *session) for origin, session in self.sessions.items())
        return Base(self.applied, self.applied_term, tuple(sessions))

    def rebase(self, base: Base) -> None:
        """The records hold everything up to there."""
        assert base.index >= self.applied
        self.applied, self.applied_term = base.index, base.term
        self.absent_at = self.rebased_at = base.index
        self.sessions = {origin: Session(incarnation, number) for origin, incarnation, number in base.sessions}
        self._batches = self._operations = 0
        self._found, self._results = [], []

    def apply(self, index: int, entry: Entry) -> list[tuple[int, list[Result]]] | None:
        """Apply the next committed entry, as far as its keys are resident, or known to be new, and `bytes_left` last.

        Answers the results of this very node's batches, by number; None if some of it is left: see `lacks`. The records
        of an entry need not fit into memory together, and may be folded half-way, since each says which operation it
        holds (M1).
        """
        assert index == self.applied + 1, "(S5) entries are applied in the order of the log"
        version = index << POSITION_BITS
        for position, batch in enumerate(entry.batches):
            count = len(batch.keys)
            if position == self._batches:
                begin, end = self._operations, self._reach(batch)
                is_own = (batch.origin, batch.incarnation) == self._origin
                end = self._evaluate(batch, version, entry, self._results if is_own else None, begin, end)
                self.applied_operations += end - begin
                if end < count:
                    self._operations = end
                    return None
                if is_own:
                    self._found.append((batch.number, self._results))
                    self._results = []
                self._batches, self._operations = position + 1, 0
            version += count
        for batch in entry.batches:
            follow(self.sessions, batch)
        self.applied = index
        self.applied_term = entry.term
        found, self._found, self._batches = self._found, [], 0
        # Nothing asks for them any more; the bytes are kept for replicas that lag.
        entry.batches = ()
        return found

    def _reach(self, batch: Batch) -> int:
        """How many of the batch's operations can be applied now, those included that are."""
        resident = self.records.resident
        keys = batch.keys
        if self.records.complete or all(map(resident.__contains__, keys)):
            return len(keys)
        return next((at for at in range(self._operations, len(keys)) if keys[at] not in resident), len(keys))

    def lacks(self, entry: Entry) -> list[bytes]:
        """The next records that have to be loaded to go on with the next entry, in the order of their use."""
        missing: list[bytes] = []
        for position in range(self._batches, len(entry.batches)):
            keys = entry.batches[position].keys
            missing += self.records.missing(keys[self._operations :] if position == self._batches else keys)
            if len(missing) >= _LACKING_MAX:
                break
        return missing[:_LACKING_MAX]

    @property
    def is_amid(self) -> bool:
        """The next entry is applied in part."""
        return bool(self._batches or self._operations)

    def _evaluate(
        self, batch: Batch, version: int, entry: Entry, results: list[Result] | None, begin: int, end: int
    ) -> int:
        """The operations from `begin` to `end`, in order; the batch's first has `version` + 1. Answers where it ended.

        A value whose time has passed by the entry's clock ceases to exist before an operation, and after it. That
        gives the record the operation's version, also when the operation itself does nothing: or else an earlier
        operation of the log could be taken for one that it does not hold (M1).
        """
        value_bytes_max = entry.value_bytes_max
        wall_ms = entry.wall_ms
        records = self.records
        resident = records.resident
        scratch = self._scratch
        size = 0
        first = version + 1
        version += begin
        rows: Iterator[tuple[int, bytes, Argument, Condition, Expiry]] = zip(
            batch.kinds,
            batch.keys,
            batch.arguments,
            batch.conditions or repeat(None),
            batch.expiries or repeat(None),
            strict=False,
        )
        if end - begin < len(batch.keys):
            rows = islice(rows, begin, end)
        for kind, key, argument, condition, expiry in rows:
            version += 1
            record = resident.get(key)
            if record is None:
                assert records.complete, "a key that may have a record was to be loaded first"
                record = records.add(Record(key))
            record.used = True
            if record.version >= version:
                if results is not None:
                    results.append(PASSED)
                if record.value is None:
                    self.absent_at = version >> POSITION_BITS
                    self.absent.append(key)
                continue
            old = record.value
            expires_at = 0
            if kind == operations.PUT and condition is None and expiry is None:
                # What `evaluate` says of it, without the way there: most operations are of this kind.
                assert type(argument) is bytes
                value: bytes | None = argument
                if results is not None:
                    results.append(Result(operations.OK, None, version))
            elif self.bytes_left < 0:
                end = version - first
                break
            else:
                scratch.kind, scratch.argument, scratch.condition, scratch.expiry = kind, argument, condition, expiry
                there, present = old, 0 if old is None else record.version
                expires_at = record.expires_at
                lapsed = 0 != expires_at <= wall_ms
                if lapsed:
                    there, present, expires_at = None, 0, 0
                done = operations.evaluate(scratch, there, present, expires_at, value_bytes_max)
                value = done.value
                if value is not None and value is not old:
                    self.bytes_left -= len(value)
                if done.effect:
                    present, expires_at = 0 if value is None else version, done.expires_at
                if results is not None:
                    results.append(Result(done.status, done.result, present, expires_at))
                if 0 != expires_at <= wall_ms:
                    value, expires_at = None, 0
                elif not done.effect:
                    if not lapsed:
                        continue
                    value = None
                if value is None:
                    self.absent_at = version >> POSITION_BITS
                    self.absent.append(key)
            record.value = value
            record.version = version
            record.expires_at = expires_at
            if expires_at:
                self.expiry_seen = True
                self.expiring.append(record)
            size += len(value or b"") - len(old or b"")
            if record.state != DIRTY:
                records.mark_dirty(record)
        records.bytes += size
        return end

    def read(self, record: Record | None) -> Result:
        """What a get answers."""
        if record is None or record.value is None:
            return Result(operations.OK, None, 0)
        record.used = True
        return Result(operations.OK, record.value, record.version, record.expires_at)


def follow(sessions: dict[int, Session], batch: Batch) -> None:
    """Note that the log goes on with this batch."""
    assert batch.number == expected(sessions, batch.origin, batch.incarnation), "(E1)"
    sessions[batch.origin] = Session(batch.incarnation, batch.number)


def expected(sessions: Mapping[int, Session], origin: int, incarnation: int) -> int:
    """The number of the batch that comes next, 0 if none of that incarnation may come any more."""
    session = sessions.get(origin)
    if session is None or session.incarnation < incarnation:
        return 1
    return session.number + 1 if session.incarnation == incarnation else 0
