"""An in-memory reference model of `Storage` for tests and simulations. It can crash, fill up, fail and hang on demand.

A `MemoryDisk` is the durable state. A `MemoryStorage` is one process's use of it.
"""

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NoReturn

from paxoskv.core import blanks
from paxoskv.core.cluster.membership import Identity, Membership
from paxoskv.core.errors import StorageError
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.storage import errors
from paxoskv.storage.contract import Saved
from paxoskv.storage.database import seal, summary, totals
from paxoskv.storage.database.reserved import ReservedKeys
from paxoskv.storage.directory import datafile

REPLAY_ROWS = 1000
SCAN_ROWS = 64
SCAN_BYTES = 256 << 10
# Errors name the files of the real storage, because a node decides by that name whether a mark is final.
_DATABASE: Final = Path("memory", datafile.FILE)
_JOURNAL: Final = Path("memory", datafile.JOURNAL)


class MemoryFilter:
    """The saved key filter: the contents of its file, and the seal in the database."""

    def __init__(self) -> None:
        self.file = b""
        self.seal = seal.VOID
        self._sealer: seal.Sealer | None = None

    def valid_contents(self, incarnation: int) -> bytes | None:
        """Return the filter that a start would accept if `incarnation` were the last to use the disk."""
        contents = self.file[: seal.sealed_size(self.seal, incarnation)]
        return contents if contents and seal.verify(self.seal, contents) is not None else None

    def read(self, previous: int) -> bytes | None:
        """Return the valid contents at the start of the incarnation after `previous`, and prepare to extend them."""
        contents = self.valid_contents(previous)
        self._sealer = None if contents is None else seal.verify(self.seal, contents)
        return contents

    def write(self, parts: Sequence[memoryview], replaces: bool) -> None:
        """Change the file, which is not valid until it is sealed."""
        if replaces:
            self._sealer = seal.Sealer()
        assert self._sealer is not None, "only a filter that was read or saved can be extended"
        added = b"".join(parts)
        self.file = self.file[: self._sealer.size] + added
        self._sealer.add(added)

    def seal_for(self, incarnation: int) -> None:
        """Seal what has been written."""
        assert self._sealer is not None
        self.seal = self._sealer.seal(incarnation)

    def discard(self) -> None:
        """Void the seal, as after an error on the file."""
        self.seal, self._sealer = seal.VOID, None


class MemoryDisk:
    """The state that survives a close or a crash."""

    def __init__(self, storage_uuid: str = "") -> None:
        self.identity: Identity | None = None
        self.membership: Membership | None = None
        self.uuid = storage_uuid or str(uuid.uuid4())
        self.incarnation = 0
        self.journal: list[bytes] = []
        """Committed, untrimmed rows, oldest first."""
        self.trimmed = 0
        """The number of rows trimmed so far."""
        self.old_journal_end = 0
        """The position from 1 of the last row that an earlier release has written."""
        self.records: dict[bytes, bytes] = {}
        self.ceiling: int | None = 0
        """The highest promise that was ever written (H1). None stands for one that an earlier release has voided."""
        self.key_filter = MemoryFilter()
        self.peers: dict[int, str] = {}
        self.metadata: dict[str, str] = {}
        self.user: MemoryStorage | None = None
        self.earlier: dict[bytes, bytes] = {}
        """What each record was before its last change."""
        self.is_large = False
        """Whether to omit the checks that the real storage can afford only in a small database."""
        self.unreadable: set[bytes] = set()
        """The keys whose row fails its checksum."""
        self.bad_journal_row = 0
        """The position from 1 of a journal row that fails its checksum. A trim makes it harmless."""
        self.has_stale_rows = False
        self.has_stale_engine_row = False
        self.has_hidden_keys = False
        """These three stand for wrong totals, which no later write corrects."""

    def age_journal(self) -> None:
        """Make the journal count as written by an earlier release."""
        self.old_journal_end = self.trimmed + len(self.journal)

    def lose_write(self, keys: Iterable[bytes]) -> None:
        """Give records their earlier contents, with valid checksums."""
        for key in keys:
            self.records[key] = self.earlier.pop(key)
            self.has_stale_rows = True
            self.has_stale_engine_row |= key == totals.ENGINE_KEY

    def damage_row(self, key: bytes) -> None:
        """Make a stored row fail its checksum until it is written again. Its key stays intact."""
        assert key in self.records
        self.unreadable.add(key)

    @property
    def allows_blanks(self) -> bool:
        """Whether a blank may stand for a damaged row."""
        if self.identity is None or self.membership is None or self.ceiling is None:
            return False
        return summary.can_repair_blanks(self.identity.mode, self.membership, self.metadata)

    def hide(self, keys: Iterable[bytes]) -> None:
        """Drop keys from the index."""
        for key in keys:
            del self.records[key]
            self.has_hidden_keys = True

    def verify_rows(self, keys: Iterable[bytes]) -> None:
        """Raise Damaged if one of these rows is unreadable."""
        if self.unreadable and (bad := self.unreadable.intersection(keys)):
            raise errors.damaged_row(_DATABASE, "records", errors.describe_key(min(bad)))

    def verify_index(self) -> None:
        """Raise Damaged if keys are hidden."""
        if self.has_hidden_keys:
            raise errors.damaged(_DATABASE, totals.MISMATCH)

    def verify(self, reads_rows: bool, reads_journal: bool = True) -> None:
        """Raise Damaged for what every start finds, and with `reads_rows` for any damage."""
        if reads_journal and self.bad_journal_row > self.trimmed:
            raise errors.damaged(_JOURNAL, f"its record {self.bad_journal_row} cannot be read")
        self.verify_index()
        self.verify_rows(self.records if reads_rows else [totals.ENGINE_KEY])
        if self.has_stale_engine_row or (reads_rows and self.has_stale_rows):
            raise errors.damaged(_DATABASE, totals.MISMATCH)

    def crash(self, surviving: int = 0) -> None:
        """Drop uncommitted rows, except the oldest `surviving`, which become durable without acknowledgement.

        The current storage is detached: it gets no more callbacks and can no longer write.
        """
        if self.user is not None:
            self.journal += self.user._uncommitted()[:surviving]
            self.user._detach()
            self.user = None


def _ignore(_news: object) -> None:
    """The default callback."""


def _raise(error: BaseException) -> NoReturn:
    raise StorageError(f"the disk failed and no failure handler is set: {error}") from error


class MemoryStorage:
    """`Storage` on a `MemoryDisk`.

    With `auto_commit`, a commit starts in the next loop iteration and completes in the one after. Without it, call
    `commit_one`.
    """

    @classmethod
    async def open(cls, disk: MemoryDisk, identity: Identity, *, auto_commit: bool = True) -> MemoryStorage:
        """Open the disk. Raises StorageError if it belongs to another node or is in use."""
        if disk.user is not None:
            raise StorageError("the disk in memory is in use. Close its storage, or crash the disk.")
        disk.verify(reads_rows=not disk.is_large)
        if disk.identity is None or disk.membership is None:
            disk.membership = Membership.of_new_disk(identity)
        else:
            former = replace(disk.identity, nodes=identity.nodes, file_epoch=identity.file_epoch)
            objection = disk.membership.check_change(identity)
            if former != identity or objection is not None:
                raise StorageError(f"the disk in memory belongs to {disk.identity}, not {identity}. Use another.")
            disk.membership = disk.membership.with_file(identity)
        disk.identity = identity
        disk.incarnation += 1
        disk.user = cls(disk, identity, auto_commit)
        return disk.user

    def __init__(self, disk: MemoryDisk, identity: Identity, auto_commit: bool) -> None:
        self.identity = identity
        self.uuid = disk.uuid
        self.incarnation = disk.incarnation
        self.on_committed: Callable[[int], None] = _ignore
        self.on_failed: Callable[[BaseException], None] = _raise
        self.on_damaged_row: Callable[[bytes], None] = _ignore
        self.disk_full = False
        self.journal_bytes = sum(map(len, disk.journal))
        self.record_count = len(disk.records)
        self._reserved = ReservedKeys(disk.records)
        self.peers: Mapping[int, str] = dict(disk.peers)
        self.metadata: Mapping[str, str] = dict(disk.metadata)
        assert disk.membership is not None
        self.membership = disk.membership

        self._disk: MemoryDisk | None = disk
        self._auto_commit = auto_commit
        self._loop = asyncio.get_running_loop()
        self._queue: list[tuple[int, bytes]] = []
        self._in_flight: list[tuple[int, bytes]] = []
        self._scheduled = False
        self._appended = False
        self._full = False
        self._stalled = False
        self._failure: BaseException | None = None
        self._failed: BaseException | None = None
        self._closing = False
        self._changed = asyncio.Event()
        self._commits = 0
        self._rows_committed = 0
        self._bytes_committed = 0
        self._record_writes = 0
        self._is_filter_sealed = False
        self._reported: set[bytes] = set()
        """The damaged rows that have been reported, and not written since."""

    # Faults

    def fill(self, full: bool) -> None:
        """Make the disk full, or free it again."""
        self._full = full
        if not full:
            self.disk_full = False
        self._notify()

    def fail(self, error: BaseException | None) -> None:
        """Make the next write fail with `error`, or withdraw that."""
        self._failure = error

    def stall(self, stalled: bool) -> None:
        self._stalled = stalled
        self._notify()

    # The Storage interface

    def append(self, sequence: int, row: bytes) -> None:
        if self._closing:
            raise StorageError("append after close")
        if self._failed is not None or self._disk is None:
            return
        assert not self._queue or sequence > self._queue[-1][0], "sequences ascend"
        self._appended = True
        self._queue.append((sequence, row))
        self._schedule()

    async def replay(self) -> AsyncIterator[list[bytes]]:
        assert not self._appended, "replay comes before the first append"
        rows = list(self._alive().journal)
        for begin in range(0, len(rows), REPLAY_ROWS):
            yield rows[begin : begin + REPLAY_ROWS]

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        await self._until(lambda: not self._stalled)
        disk = self._alive()
        damaged = self._find_blanks(keys)
        found = {key: damaged.get(key) or disk.records.get(key) for key in keys}
        if not disk.is_large and None in found.values():
            disk.verify_index()
        return found

    def _find_blanks(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Report the damaged rows among `keys`, and return their blanks. Raises Damaged if one cannot have a blank."""
        disk = self._alive()
        damaged = sorted(disk.unreadable.intersection(keys)) if disk.unreadable else []
        if damaged and (totals.ENGINE_KEY in damaged or not disk.allows_blanks):
            disk.verify_rows(damaged)
        for key in damaged:
            if key not in self._reported:
                self._reported.add(key)
                self.on_damaged_row(key)
        return {key: blanks.encode_blank(disk.ceiling or 0) for key in damaged}

    def load_within(self, keys: Sequence[bytes], seconds: float) -> dict[bytes, bytes] | None:
        records = self._alive().records
        if self._stalled or not self._alive().unreadable.isdisjoint(keys):
            return None
        return {key: records[key] for key in keys if key in records}

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        await self._until(lambda: not self._stalled)
        yield sorted(key for key in self._alive().records if key != totals.ENGINE_KEY)

    async def sample_keys(self, after: bytes, step: int, count: int) -> list[bytes]:
        await self._until(lambda: not self._stalled)
        return sorted(key for key in self._alive().records if key > after)[step - 1 :: step][:count]

    async def scan(
        self, start: bytes, end: bytes | None, record_min: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        await self._until(lambda: not self._stalled)
        records = self._alive().records
        keys = sorted(key for key in records if key and key >= start and (end is None or key < end))
        rows = SCAN_ROWS if limit is None else min(limit, SCAN_ROWS)
        damaged = self._find_blanks(keys[:rows])
        found: list[tuple[bytes, bytes]] = []
        size = 0
        for index, key in enumerate(keys):
            if index == rows or size >= SCAN_BYTES:
                return found, keys[index - 1]
            if (record := damaged.get(key) or records[key]) >= record_min:
                record = record[:HEAD_BYTES] if heads else record
                found.append((key, record))
                size += len(key) + len(record)
        return found, None

    async def scrub(
        self, pause: Callable[[], Awaitable[None]], reads_disk: bool = False, reads_journal: bool = True
    ) -> None:
        await self._until(lambda: not self._stalled)
        disk = self._alive()
        disk.verify(reads_rows=False, reads_journal=reads_journal)
        self._find_blanks(disk.records)
        if disk.has_stale_rows:
            raise errors.damaged(_DATABASE, totals.MISMATCH)
        if disk.ceiling is None:
            promises = [blanks.promise_of(record) for key, record in disk.records.items() if key != totals.ENGINE_KEY]
            disk.ceiling = max(promises, default=0)

    async def verify_index(self) -> None:
        await self._until(lambda: not self._stalled)
        self._alive().verify_index()

    @property
    def reserved_count(self) -> int:
        return len(self._reserved)

    async def write_records(self, records: Sequence[Saved]) -> None:
        disk = await self._writable()
        for key, record in records:
            disk.unreadable.discard(key)
            self._reported.discard(key)
            if record is not None and key != totals.ENGINE_KEY and disk.ceiling is not None:
                disk.ceiling = max(disk.ceiling, blanks.promise_of(record))
            if record is not None and disk.records.get(key, record) != record:
                disk.earlier[key] = disk.records[key]
            if record is None:
                disk.earlier.pop(key, None)
                disk.records.pop(key, None)
                self._reserved.remove((key,))
            else:
                disk.records[key] = record
                self._reserved.add((key,))
        self.record_count = len(disk.records)
        self._record_writes += 1

    async def read_key_filter(self) -> bytes | None:
        await self._until(lambda: not self._stalled)
        return self._alive().key_filter.read(self.incarnation - 1)

    async def save_key_filter(self, parts: Sequence[memoryview], replaces: bool) -> bool:
        self._is_filter_sealed = False
        if self._full:
            (await self._writable()).key_filter.discard()
            return False
        (await self._writable()).key_filter.write(parts, replaces)
        disk = await self._writable()
        disk.key_filter.seal_for(disk.incarnation)
        self._is_filter_sealed = True
        return True

    def boundary(self) -> int:
        disk = self._alive()
        return disk.trimmed + len(disk.journal)

    async def trim(self, boundary: int) -> None:
        assert boundary <= self.boundary(), "only what is committed can be trimmed"
        disk = await self._writable()
        count = max(0, boundary - disk.trimmed)
        self.journal_bytes -= sum(map(len, disk.journal[:count]))
        del disk.journal[:count]
        disk.trimmed += count

    async def compact(self, checkpoint: Callable[[], Awaitable[None]]) -> tuple[int, int]:
        before = self.journal_bytes
        await checkpoint()
        return before, self.journal_bytes

    async def reserve(self, incarnation: int) -> None:
        disk = await self._writable()
        disk.incarnation = incarnation
        if self._is_filter_sealed:
            disk.key_filter.seal_for(incarnation)

    async def remember_peer(self, node: int, uuid: str) -> None:
        disk = await self._writable()
        disk.peers[node] = uuid
        self.peers = dict(disk.peers)

    async def forget_peers(self) -> None:
        disk = await self._writable()
        disk.peers.clear()
        self.peers = {}

    async def save_metadata(self, values: Mapping[str, str]) -> None:
        disk = await self._writable()
        disk.metadata.update(values)
        self.metadata = dict(disk.metadata)

    async def remember(self, change: Callable[[Membership], Membership]) -> None:
        disk = await self._writable()
        self.membership = disk.membership = change(self.membership)

    @property
    def has_old_journal(self) -> bool:
        disk = self._alive()
        return disk.trimmed < disk.old_journal_end

    @property
    def replaced_record(self) -> int:
        return 0

    @property
    def changing_s(self) -> float:
        return 0.0

    def status(self) -> dict[str, Any]:
        commits = max(1, self._commits)
        return {
            "journal_rows": len(self._disk.journal) if self._disk else 0,
            "journal_bytes": self.journal_bytes,
            "wal_bytes": 0,
            "commits": self._commits,
            "commit_p50_ms": 0.0,
            "commit_p99_ms": 0.0,
            "rows_per_commit": round(self._rows_committed / commits, 2),
            "bytes_per_commit": round(self._bytes_committed / commits, 1),
            "queued_rows": len(self._queue) + len(self._in_flight),
            "disk_full": self.disk_full,
            "folds": self._record_writes,
            "checkpoints": 0,
            "record_count": self.record_count,
        }

    async def close(self) -> None:
        self._closing = True
        while self._queue or self._in_flight:
            if not self.commit_one() and (self._queue or self._in_flight):
                await self._changed.wait()
        if self._disk is not None:
            self._disk.user = None
        self._detach()

    # Commits

    def commit_one(self) -> bool:
        """Commit the rows in flight, or else all queued rows. Return whether anything was committed."""
        disk = self._disk
        if disk is None or self._stalled or self._failed is not None:
            return False
        if not self._in_flight:
            self._in_flight, self._queue = self._queue, []
        group = self._in_flight
        if not group or not self._may_write():
            return False
        self._in_flight = []
        disk.journal += [row for _, row in group]
        size = sum(len(row) for _, row in group)
        self.journal_bytes += size
        self._commits += 1
        self._rows_committed += len(group)
        self._bytes_committed += size
        self._notify()
        self.on_committed(group[-1][0])
        return True

    def _may_write(self) -> bool:
        """Apply injected faults and return whether the next write succeeds."""
        if self._failure is not None:
            self._failed, self._failure = self._failure, None
            self._queue, self._in_flight = [], []
            self._notify()
            self._loop.call_soon(self.on_failed, self._failed)
            return False
        self.disk_full = self._full
        return not self._full

    def _schedule(self) -> None:
        if self._auto_commit and not self._scheduled and (self._queue or self._in_flight):
            self._scheduled = True
            self._loop.call_soon(self._begin)

    def _begin(self) -> None:
        if not self._in_flight:
            self._in_flight, self._queue = self._queue, []
        if seconds := self._commit_s():
            self._loop.call_later(seconds, self._end)
        else:
            self._loop.call_soon(self._end)

    def _commit_s(self) -> float:
        """Return the duration of the commit that begins now."""
        return 0.0

    def _end(self) -> None:
        self._scheduled = False
        if self.commit_one():
            self._schedule()

    def _notify(self) -> None:
        """Wake all waiters after a change of state."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()
        self._schedule()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while self._disk is not None and self._failed is None and not condition():
            await self._changed.wait()

    async def _writable(self) -> MemoryDisk:
        """Yield to the loop, then wait until the disk is neither hung nor full."""
        while True:
            await asyncio.sleep(0)
            await self._until(lambda: not self._stalled)
            disk = self._alive()
            if self._may_write():
                return disk
            await self._until(lambda: not self._full)

    def _alive(self) -> MemoryDisk:
        if self._failed is not None:
            raise StorageError(f"writes are disabled after a storage failure: {self._failed}")
        if self._disk is None:
            raise StorageError("the storage is closed")
        return self._disk

    def _uncommitted(self) -> list[bytes]:
        return [row for _, row in (*self._in_flight, *self._queue)]

    def _detach(self) -> None:
        self._disk = None
        self._queue, self._in_flight = [], []
        self._notify()
