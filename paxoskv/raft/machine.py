"""The replicated state machine (dissertation, chapter 3 and section 6.3).

An operation's version combines its entry's index with its position in the entry, and becomes the version of the key it
changes. Versions are therefore unique and increasing.

Checkpoints and snapshots are fuzzy (L12): each record reflects some index at or after the base, which is written or
sent last. Replaying the entries after the base gives each record exactly the effects it lacks. An operation whose
version is not above the record's is skipped. A failed operation that is not skipped fails again, because the record has
not changed since. Sessions are not per key, so they are saved exactly as of the base.
"""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice, repeat
from typing import Final, NamedTuple

from paxoskv.core import errors, guard, guard_operations, operations
from paxoskv.core.limits import Retention
from paxoskv.core.operations import Argument, Condition, Expiry, Operation
from paxoskv.core.records.cache import DIRTY
from paxoskv.core.result_table import latest_timestamp
from paxoskv.core.results import Result
from paxoskv.core.stamps import Forgotten, Stamp
from paxoskv.raft.configuration import POSITION_BITS, Configuration
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.records import UNKNOWN_PAST, Guarded, Record, Records
from paxoskv.raft.retries import RESULT_LOST, Retries

_MISSING_KEYS_MAX: Final = 256


class Session(NamedTuple):
    """Deduplication state for one origin: its last batch in the log (6.3)."""

    incarnation: int
    number: int


@dataclass(frozen=True, slots=True)
class Base:
    """Checkpoint or snapshot metadata: the last included index and term, and the sessions at that index."""

    index: int
    term: int
    sessions: tuple[tuple[int, int, int], ...]
    """(origin, incarnation, number), ascending."""
    configuration: Configuration | None = None
    """None until the first membership change."""
    retries: bytes = b""
    """The encoded result tables."""


ALREADY_APPLIED: Final = Result(
    errors.OutcomeUnknown.status,
    b"the operation may or may not have happened: this node caught up past it without seeing its result",
    0,
)


class StateMachine:
    """The records, sessions, result tables and configuration."""

    def __init__(self, node: int, incarnation: int, records: Records, retention: Retention | None = None) -> None:
        self.retries = Retries((retention or Retention()).entries)
        self.records = records
        self.applied = 0
        self.applied_term = 0
        self.applied_operations = 0
        self.bytes_left = sys.maxsize
        """Remaining budget for new values in this iteration. A small append can copy a large value."""
        self.sweepable = 0
        """Counts the writes after which a sweep could find something: those with an expiry or a guard."""
        self.expiry_seen = False
        """Whether any value with an expiry has been applied."""
        self.expiring: list[Record] = []
        """Newly written records with an expiry. Drained by `cleanup`."""
        self.absent_at = 0
        """Upper bound on the index of the newest tombstone."""
        self.absent: list[bytes] = []
        """Keys of new tombstones. Drained by `cleanup`."""
        self.rebased_at = 0
        """Index of the last restored checkpoint or snapshot. This process applied every later entry."""
        self.forgotten = Forgotten()
        """Bounds on the tombstones that this node has purged, or that its base may lack (L21)."""
        self.sessions: dict[int, Session] = {}
        self.configuration: Configuration | None = None
        """The last configuration applied."""
        # Progress within a partly applied entry: completed batches, completed operations of the next batch, and the
        # results of both for local clients.
        self._batches = 0
        self._operations = 0
        self._found: list[tuple[int, list[Result]]] = []
        self._results: list[Result] = []
        self._origin = (node, incarnation)
        # Reused for every evaluation to avoid allocation.
        self._scratch = Operation(operations.PUT, b"")

    def base(self) -> Base:
        """Return the metadata for a checkpoint or snapshot of the current state."""
        sessions = sorted((origin, *session) for origin, session in self.sessions.items())
        return Base(self.applied, self.applied_term, tuple(sessions), self.configuration, self.retries.encode())

    def version_before(self, index: int) -> int:
        """Return the version that precedes the first operation of an applied entry, or of the next one."""
        return index << POSITION_BITS if self.configuration is None else self.configuration.version_before(index)

    def index_of(self, version: int) -> int:
        """Return the index of the entry that assigned a version. For an unapplied entry, this is an upper bound."""
        return version >> POSITION_BITS if self.configuration is None else self.configuration.index_of(version)

    def rebase(self, base: Base) -> None:
        """Advance to `base`, which the records already reflect."""
        assert base.index >= self.applied
        self.applied, self.applied_term = base.index, base.term
        self.configuration = base.configuration
        self.retries.restore(base.retries)
        self.absent_at = self.rebased_at = base.index
        self.forgotten.add_all(self.version_before(base.index + 1))
        self.sessions = {origin: Session(incarnation, number) for origin, incarnation, number in base.sessions}
        self._batches = self._operations = 0
        self._found, self._results = [], []

    def apply(self, index: int, entry: Entry) -> list[tuple[int, list[Result]]] | None:
        """Apply the next committed entry until a record is missing or `bytes_left` runs out.

        Returns (batch number, results) for local batches, or None if the entry is incomplete; see `missing_keys`. An
        entry's records need not fit in memory together, and may be flushed partway through (L12).
        """
        assert index == self.applied + 1, "(L5) entries are applied in the order of the log"
        version = self.version_before(index)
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
            advance_session(self.sessions, batch)
        if entry.configuration is not None:
            self.configuration = entry.configuration
        self.applied = index
        self.applied_term = entry.term
        found, self._found, self._batches = self._found, [], 0
        # Keep only the encoded form, for lagging followers.
        entry.batches = ()
        return found

    def _reach(self, batch: OperationBatch) -> int:
        """Return the position of the next operation whose record must be loaded, or the batch's length."""
        resident = self.records.resident
        keys = batch.keys
        if self.records.complete or resident.has_all(keys):
            return len(keys)
        return next((at for at in range(self._operations, len(keys)) if keys[at] not in resident), len(keys))

    def missing_keys(self, entry: Entry) -> list[bytes]:
        """Return the next keys that must be loaded to continue applying `entry`, in order of use."""
        missing: list[bytes] = []
        for position in range(self._batches, len(entry.batches)):
            keys = entry.batches[position].keys
            missing += self.records.missing(keys[self._operations :] if position == self._batches else keys)
            if len(missing) >= _MISSING_KEYS_MAX:
                break
        return missing[:_MISSING_KEYS_MAX]

    @property
    def is_mid_entry(self) -> bool:
        """Whether the next entry is partly applied."""
        return bool(self._batches or self._operations)

    def _evaluate(
        self, batch: OperationBatch, version: int, entry: Entry, results: list[Result] | None, begin: int, end: int
    ) -> int:
        """Evaluate operations `begin` to `end` and return the position reached. The batch starts at `version` + 1.

        Expiry is checked against the entry's clock before and after each operation. An expired record takes the
        operation's version even if the operation has no effect, so that replay skips earlier operations (L12).
        """
        value_bytes_max = entry.value_bytes_max
        wall_ms = entry.wall_ms
        records = self.records
        resident = records.resident
        scratch = self._scratch
        retries = self.retries
        latest = latest_timestamp(wall_ms) if batch.retries else b""
        size = 0
        first = version + 1
        version += begin
        rows: Iterator[tuple[int, bytes, Argument, Condition, Expiry, bytes]] = zip(
            batch.kinds,
            batch.keys,
            batch.arguments,
            batch.conditions or repeat(None),
            batch.expiries or repeat(None),
            batch.retries or repeat(b""),
            strict=False,
        )
        if end - begin < len(batch.keys):
            rows = islice(rows, begin, end)
        for kind, key, argument, condition, expiry, retry in rows:
            version += 1
            record = resident.get(key)
            if record is None:
                assert records.complete, "stored records must be loaded before they are evaluated"
                record = records.add(Record(key))
            record.used = True
            is_plain = kind == operations.PUT and condition is None and expiry is None and record.guarded is None
            if (
                retry
                and is_plain
                and record.version < version
                and retries.record_first_copy(key, retry, version, Result(operations.OK, None, version), latest)
            ):
                retry = b""  # The table has its result already.
            request = None
            if kind == operations.GUARD and not retry:
                assert type(argument) is bytes
                request = guard_operations.decode(argument)
                retries.store_receipts(key, request, version)
            answer = retries.check(key, retry, version, wall_ms) if retry else None
            if answer is None and record.version >= version:
                answer = ALREADY_APPLIED
                if retry:
                    retries.record(key, retry, version, RESULT_LOST)
            if answer is not None:
                if results is not None:
                    results.append(answer)
                if record.value is None and record.version:
                    self.absent_at = self.applied + 1
                    self.absent.append(key)
                continue
            old = record.value
            expires_at = 0
            if is_plain:
                # Fast path for the common unconditional PUT, equivalent to `evaluate`.
                assert type(argument) is bytes
                value: bytes | None = argument
                if retry or results is not None:
                    self._report(Result(operations.OK, None, version), key, retry, version, results)
            elif self.bytes_left < 0:
                end = version - first
                break
            elif record.guarded is not None or kind == operations.GUARD:
                scratch.kind, scratch.argument, scratch.condition, scratch.expiry = kind, argument, condition, expiry
                result = self._apply_guarded(record, batch.origin, version, entry)
                if request is not None and results is not None:
                    result = retries.check_ids(key, request, result)
                self._report(result, key, retry, version, results)
                continue
            else:
                scratch.kind, scratch.argument, scratch.condition, scratch.expiry = kind, argument, condition, expiry
                current, present = old, 0 if old is None else record.version
                expires_at = record.expires_at
                expired = 0 != expires_at <= wall_ms
                if expired:
                    current, present, expires_at = None, 0, 0
                done = operations.evaluate(scratch, current, present, expires_at, value_bytes_max)
                value = done.value
                if value is not None and value is not old:
                    self.bytes_left -= len(value)
                if done.effect:
                    present, expires_at = 0 if value is None else version, done.expires_at
                if retry or results is not None:
                    self._report(Result(done.status, done.result, present, expires_at), key, retry, version, results)
                if 0 != expires_at <= wall_ms:
                    value, expires_at = None, 0
                elif not done.effect:
                    if not expired:
                        continue
                    value = None
                if value is None:
                    record.past = UNKNOWN_PAST
                    self.absent_at = self.applied + 1
                    self.absent.append(key)
            record.value = value
            record.version = version
            record.expires_at = expires_at
            if expires_at:
                self.sweepable += 1
                self.expiry_seen = True
                self.expiring.append(record)
            size += len(value or b"") - len(old or b"")
            if record.state != DIRTY:
                records.mark_dirty(record)
        records.bytes += size
        return end

    def _apply_guarded(self, record: Record, origin: int, version: int, entry: Entry) -> Result:
        """Apply the scratch operation to a record that has, or may get, a `Guarded` part."""
        modified, encoded = record.guarded or Guarded(record.version, b"")
        cell = guard.Cell(record.value, modified, record.expires_at, encoded)
        _expire(cell, entry.wall_ms)
        result = guard.apply(cell, self._scratch, origin, version, entry.value_bytes_max)
        _expire(cell, entry.wall_ms)
        self.bytes_left -= len(cell.guard) + len(cell.value or b"")
        if cell.value is record.value and cell.modified == modified and cell.guard == encoded:
            return result
        # Every change raises the record's version, which replay depends on (L12), but not the value's (X22).
        is_ordinary = not cell.guard and cell.version in (0, version)
        guarded = None if is_ordinary else Guarded(cell.version, cell.guard)
        stays_absent = record.value is None and cell.value is None and cell.modified == modified
        past = self.past_of(record.key, record) if stays_absent else UNKNOWN_PAST
        self.records.update(record, cell.value, version, cell.expires_at, guarded)
        record.past = past
        self.sweepable += 1
        if cell.expires_at:
            self.expiry_seen = True
            self.expiring.append(record)
        elif cell.value is None and is_ordinary:
            self.absent_at = self.applied + 1
            self.absent.append(record.key)
        return result

    def _report(self, result: Result, key: bytes, retry: bytes, version: int, results: list[Result] | None) -> None:
        """Keep an execution's result for resends and for the local client."""
        if retry:
            self.retries.record(key, retry, version, result)
        if results is not None:
            results.append(result)

    def read(self, record: Record | None) -> Result:
        """Return the result of a GET."""
        if record is None or (record.value is None and record.guarded is None):
            return Result(operations.OK, None, 0)
        record.used = True
        if record.guarded is not None:
            return guard.read_result(record.value, record.guarded.modified, record.expires_at, record.guarded.guard)
        return Result(operations.OK, record.value, record.version, record.expires_at)

    def stamp(self, key: bytes, record: Record | None) -> Stamp:
        """Return the key's stamp. Every entry that is not yet applied gives its changes higher versions (L21)."""
        return Stamp(0, self.past_of(key, record), self.version_before(self.applied + 1))

    def past_of(self, key: bytes, record: Record | None) -> int:
        """Return a version that no change of the key's value exceeds."""
        if record is None or record.is_void:
            return self.forgotten.bound(key)
        return record.version if record.value is not None or record.past == UNKNOWN_PAST else record.past


def _expire(cell: guard.Cell, wall_ms: int) -> None:
    if 0 != cell.expires_at <= wall_ms and not guard.is_locked(cell.guard):
        cell.value, cell.expires_at = None, 0


def advance_session(sessions: dict[int, Session], batch: OperationBatch) -> None:
    """Record `batch` as the latest from its origin."""
    assert batch.number == expected(sessions, batch.origin, batch.incarnation), "(L10)"
    sessions[batch.origin] = Session(batch.incarnation, batch.number)


def expected(sessions: Mapping[int, Session], origin: int, incarnation: int) -> int:
    """Return the next expected batch number, or 0 if the incarnation has been superseded."""
    session = sessions.get(origin)
    if session is None or session.incarnation < incarnation:
        return 1
    return session.number + 1 if session.incarnation == incarnation else 0
