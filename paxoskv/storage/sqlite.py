"""The disk of a node: a journal, and an SQLite file for records and what else a node has to know of itself.

The journal is a file of its own (`journal`, `writer`). The SQLite file has three connections through aiosqlite, each
with its own thread. One makes every change (`changes`). The *reader* loads records and is not held up by changes. The
*checkpointer* moves what the WAL holds into the main file, and has the journal grow.

**Checkpoints** of the WAL take their turn among the changes, so none of them runs beside one: SQLite before 3.51.3 can
lose frames then (sqlite.org/wal.html#walresetbug). What is carried over first, PASSIVE, does not hold up reads;
RESTART, for which nobody may read, finds nothing left to do but to start the WAL over.

**Checksums.** Every row carries one (`checksum`), which is looked at whenever the row is read. What is damaged is
never answered with: reading it raises StorageError, which ends the node.
"""

import asyncio
import contextlib
import errno
import os
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from paxoskv.cluster.membership import Identity, Membership
from paxoskv.core.errors import StorageError
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.storage import checksum, datafile, formats, health, journal, migrations
from paxoskv.storage.changes import Changes
from paxoskv.storage.connection import Connection, Gate
from paxoskv.storage.contract import Saved
from paxoskv.storage.health import Health
from paxoskv.storage.journal import Journal
from paxoskv.storage.listing import SHORT_BYTES_MAX, Listing
from paxoskv.storage.writer import Writer

WAL_EXTENT_BYTES = 4 << 20
"""The WAL is written out to this size once, so that a start can tell when it has been cut off."""
WAL_BYTES_KEPT = 8 * WAL_EXTENT_BYTES
FOLD_BYTES = 16 << 20
FOLD_ROWS_MAX = 1024
FOLD_STATEMENTS = 4
"""So many of the statements that write them are kept, each with the records that it had last."""
LOAD_SIZES = (1, 8, 64, 500)
"""Numbers of parameters of the SELECTs: few, so that SQLite's compiled statements are found again."""
KEYS_ROWS = 1024
LOAD_INLINE_BYTES_MAX = 16 << 10
"""Longer records are fetched one at a time, so that no answer gets huge,"""
LOAD_BYTES_MAX = 8 << 20
"""and past so much, or"""
LOAD_ROWS_MAX = 2000
"""so many keys, which the loop is busy with for some 15 ms, the rest is left for the next `load`."""
SCAN_BYTES = 256 << 10
SCAN_ROWS = 256
"""So many records are looked at for a page of a scan, and up to"""
SCAN_ROWS_MAX = LOAD_ROWS_MAX
"""so many, if they are like these and fit: each page is a round trip for who scans, and a fight for the GIL."""
_GUARDED = "hex(key) || ':' || ifnull(guard, '')"
REPLAY_BYTES = 4 << 20
TEND_S = 1.0
SHRINK_S = 60.0
"""After so long, the journal's file gives back what it has not needed meanwhile."""

_GIVEN_UP: list[Connection] = []
"""Connections that are not to be closed, kept from the garbage collector, which would close them: when the last one is
closed, SQLite removes the WAL, without which a data file that was not closed in order is refused."""


def _chunks(keys: Sequence[bytes]) -> Iterator[list[bytes | None]]:
    """As many at a time as a SELECT has parameters.

    What they find comes as one row, in hex: every row would be one more fight for the GIL, and under a busy loop each
    costs up to 5 ms, the interpreter's switch interval.
    """
    for begin in range(0, len(keys), LOAD_SIZES[-1]):
        part = keys[begin : begin + LOAD_SIZES[-1]]
        yield [*part, *[None] * (next(size for size in LOAD_SIZES if size >= len(part)) - len(part))]


class SqliteStorage:
    """`Storage` on a file. Open it with `open`; one process per folder."""

    @classmethod
    async def open(cls, folder: Path, identity: Identity, *, fault_injection: bool = False) -> "SqliteStorage":
        """Open `folder/paxoskv.db`, making it if there was nothing, and count the incarnation up.

        `fault_injection` allows `stall`. Raises StorageError with a sentence when the file cannot be used.
        """
        datafile.check_sqlite_version()
        path = folder / datafile.FILE
        # By a thread, as all that a disk can hang in: else nobody could tell the node to stop.
        lock = await asyncio.to_thread(datafile.lock, folder)
        storage = cls(path, lock, identity, fault_injection)
        try:
            meta = await asyncio.to_thread(datafile.prepare, path, identity)
            storage._journal = await asyncio.to_thread(datafile.read_journal, path, meta)
            storage._journal_file = await asyncio.to_thread(os.open, storage._journal_path, os.O_WRONLY | os.O_CLOEXEC)
            await storage._start()
        except BaseException as error:
            await storage._close_connections()
            datafile.unlock(lock)
            if isinstance(error, (sqlite3.Error, OSError)):
                raise datafile.refusal_of_error(path, error) from error
            raise
        return storage

    def __init__(self, path: Path, lock: int, identity: Identity, fault_injection: bool) -> None:
        self.identity = identity
        self.uuid = ""
        self.incarnation = 0
        self.record_count = 0
        self.peers: Mapping[int, str] = {}
        self.metadata: Mapping[str, str] = {}
        self.membership = Membership.of_new_disk(identity)
        self.writer: Writer
        self.changes: Changes
        """Both from when the files are open."""

        self._health = Health(path)
        self._path = path
        self._wal_path = path.with_name(path.name + "-wal")
        self._journal_path = path.with_name(datafile.JOURNAL)
        self._lock = lock
        self._connections: list[Connection] = []
        self._gate = Gate()
        self._takes_faults = fault_injection
        self._closing = False
        self._appended = False

        self._one_fold = asyncio.Lock()
        self._listing = Listing(self._read)
        # Held for each SELECT, and for the RESTART, which a reader would defeat.
        self._reading = asyncio.Lock()
        self._files: list[tuple[Path, tuple[int, int]]] = []
        self._grow_at = 0.0
        """The journal is not to grow before: there was no room."""
        self._shrink_at = time.monotonic() + SHRINK_S
        self._key_bytes = 1
        """The mean length of the keys that were last read in their order."""
        self._journal: Journal
        self._journal_file = -1
        """To make it longer and shorter by. Open all the time, since there may be no descriptor left when it has to
        grow."""

        self._folds = 0
        self._checkpoints = 0
        self._wal_bytes = 0

    # Opening

    async def _connect(self, timeout_s: float, cache_kib: int, **options: int) -> Connection:
        connection = Connection(self._path, timeout_s, self._gate, **options)
        await connection.open()
        self._connections.append(connection)
        for pragma in (
            # FULL, not NORMAL: in WAL mode NORMAL leaves the fsync at commit out. It also governs the
            # fsyncs of a checkpoint, and belongs to the connection, not to the file.
            "synchronous = FULL",
            # On macOS a plain fsync leaves what it wrote in the drive's cache; elsewhere these change nothing.
            "fullfsync = ON",
            "checkpoint_fullfsync = ON",
            "wal_autocheckpoint = 0",
            # Debian compiles it in as ON, and then every trimmed page is overwritten with zeroes, through the WAL.
            "secure_delete = OFF",
            "temp_store = MEMORY",
            "mmap_size = 0",
            f"cache_size = -{cache_kib}",
            # A WAL that had to grow much while a checkpoint was kept off is cut when it starts over.
            f"journal_size_limit = {WAL_BYTES_KEPT}",
        ):
            await connection.run(f"PRAGMA {pragma}")
        return connection

    async def _start(self) -> None:
        # Before connecting: closing any descriptor of the file drops the POSIX locks that SQLite holds on it.
        header_format = await asyncio.to_thread(datafile.read_header_format, self._path)
        changes = await self._connect(1.0, 8 << 10, statements=FOLD_STATEMENTS)
        [(mode,)] = await changes.run("PRAGMA journal_mode = WAL")
        if mode != "wal":
            raise datafile.refusal(
                self._path,
                f"cannot be kept in WAL mode here (got {mode!r})",
                "Put the data folder on a local file system.",
            )
        if header_format < formats.current():
            await migrations.migrate(self._path, changes, self._journal.last_id)
        self._reader = await self._connect(5.0, 16 << 10)
        await self._reader.run("PRAGMA query_only = ON")
        # No patience: its RESTART would hold up reads for as long.
        self._checkpointer = await self._connect(0.0, 1 << 10)
        await self._checkpointer.define("paxoskv_files", self._look_at_files)
        await self._checkpointer.define("paxoskv_extend", self._extend_journal)
        await self._checkpointer.define("paxoskv_truncate", self._truncate_journal)

        meta: dict[str, Any] = dict(await changes.run("SELECT name, value FROM meta"))
        self._meta_at_start = meta
        self.uuid = str(meta["uuid"])
        before = int(meta["incarnation"])
        self.peers = {
            int(name.removeprefix("peer/")): str(value) for name, value in meta.items() if name.startswith("peer/")
        }
        self.metadata = {name.removeprefix("app/"): value for name, value in meta.items() if name.startswith("app/")}
        [(self.record_count,)] = await self._reader.run("SELECT count(*) FROM records")

        # Nothing else is running yet, so what a crash left in the WAL goes over in one piece.
        await self._carry_over()
        await self._extend_wal(changes)
        wal_bytes = min(_size(self._wal_path), WAL_BYTES_KEPT)
        self.membership = Membership.from_facts(meta).moved(self.identity)
        begun = {"incarnation": before + 1, "wal_bytes": wal_bytes, **self._journal.facts()}
        await changes.run(*datafile.facts({**self.membership.facts(), **begun}))
        self.incarnation = before + 1
        # Now the data file itself says that it is in use, and that there has to be a WAL of that length.
        await self._carry_over()
        self._files = [(path, _inode(path)) for path in (self._path, self._wal_path, self._journal_path)]
        self.changes = Changes(changes, self._health)
        self.writer = Writer(self._journal_path, self._lock, self._journal, self._gate, self._health)
        self._tending = asyncio.get_running_loop().create_task(self._tend(), name="storage tender")

    async def _carry_over(self) -> None:
        """Have everything in the data file itself, when nothing else is running. On a full disk that can fail, and does
        no harm."""
        try:
            await self._checkpointer.run("PRAGMA wal_checkpoint(RESTART)")
        except sqlite3.OperationalError as error:
            if not datafile.passes(self._path, error):
                raise

    async def _extend_wal(self, changes: Connection) -> None:
        """Make the WAL as long as it will need to be, with the help of a transaction that is rolled back.

        With next to no cache, SQLite spills the pages of a large uncommitted blob into the WAL; the rollback
        forgets them and leaves the length. The main file does not grow.
        """
        if _size(self._wal_path) >= WAL_EXTENT_BYTES:
            return
        disk = os.statvfs(self._path)
        if disk.f_bavail * disk.f_frsize < 8 * WAL_EXTENT_BYTES:
            return
        run = changes.run
        [(cache,)] = await run("PRAGMA cache_size")
        await run("PRAGMA cache_size = 10")
        await run("BEGIN IMMEDIATE")
        try:
            await run("INSERT INTO meta (name, value, crc) VALUES ('extent', zeroblob(?), 0)", (WAL_EXTENT_BYTES,))
        finally:
            await run("ROLLBACK")
            await run(f"PRAGMA cache_size = {cache}")

    # The contract

    @property
    def on_committed(self) -> Callable[[int], None]:
        return self.writer.on_committed

    @on_committed.setter
    def on_committed(self, told: Callable[[int], None]) -> None:
        self.writer.on_committed = told

    @property
    def on_failed(self) -> Callable[[BaseException], None]:
        return self._health.on_failed

    @on_failed.setter
    def on_failed(self, told: Callable[[BaseException], None]) -> None:
        self._health.on_failed = told

    @property
    def disk_full(self) -> bool:
        return self.writer.is_full or self.changes.is_full

    @property
    def journal_bytes(self) -> int:
        return self._journal.weight

    @property
    def changing_s(self) -> float:
        return max(self.writer.writing_s, self.changes.changing_s)

    def append(self, sequence: int, row: bytes) -> None:
        self._appended = True
        self.writer.append(sequence, row)

    async def replay(self) -> AsyncIterator[list[bytes]]:
        assert not self._appended, "replay comes before the first append"
        records, self._journal.found = self._journal.found, []
        salt = self._journal.salt
        chunk: list[bytes] = []
        size = 0
        try:
            for record_id, rows in journal.groups(self._journal_path, records, salt):
                chunk += migrations.upgrade_rows(rows, record_id, self._meta_at_start)
                size += sum(map(len, rows))
                if size >= REPLAY_BYTES:
                    yield chunk
                    chunk, size = [], 0
        except (OSError, ValueError) as error:
            raise datafile.refusal(self._journal_path, f"is damaged ({error})") from error
        if chunk:
            yield chunk

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        found: dict[bytes, bytes | None] = {}
        size = 0
        for chunk in _chunks(list(dict.fromkeys(keys))):
            if size > LOAD_BYTES_MAX or len(found) >= LOAD_ROWS_MAX:
                break
            size += await self._load_chunk(chunk, size, found)
        if absent := [key for key, record in found.items() if record is None]:
            await self._check_absent(absent)
        return found

    async def _load_chunk(self, chunk: Sequence[bytes | None], size: int, found: dict[bytes, bytes | None]) -> int:
        """Add the records of these keys to `found`, but for long ones past the bound, of which `size` is used up.
        Answers how many bytes they have."""
        [(text,)] = await self._read(
            f"""SELECT group_concat(hex(key) || ':' || ifnull(crc, '') || CASE
                WHEN length(record) <= {LOAD_INLINE_BYTES_MAX} THEN ':' || hex(record) ELSE '' END)
                FROM records WHERE key IN ({",".join("?" * len(chunk))})""",
            chunk,
        )
        found.update({key: None for key in chunk if key is not None})
        seen: set[bytes] = set()
        before = size
        for item in text.split(",") if text is not None else ():
            name, crc, *rest = item.split(":")
            key = bytes.fromhex(name)
            if key in seen:
                # Where a guard is damaged, its key looked new when it was written again.
                raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
            seen.add(key)
            if rest:
                record = found[key] = bytes.fromhex(rest[0])
                if str(checksum.of_record(key, record)) != crc:
                    raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
                size += len(record)
        for key in [key for key in chunk if key in seen and found[key] is None]:
            # In the order in which they were asked for: whoever waits for many uses the first ones first.
            if size > LOAD_BYTES_MAX:
                del found[key]
                continue
            # Nothing, if the key was found among others and is not where it is looked for: see `_check_absent`.
            for record, crc in await self._read("SELECT CAST(record AS BLOB), crc FROM records WHERE key = ?", (key,)):
                if not checksum.is_record(key, record, crc):
                    raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
                found[key] = record
                size += len(record)
        return size - before

    async def _check_absent(self, keys: Sequence[bytes]) -> None:
        """Raise StorageError if these keys may be there all the same.

        A damaged page can lead past a key, which then seems never to have existed. Where it does, one of the keys next
        to where this one would stand is damaged: the one that led there.
        """
        for chunk in _chunks(keys):
            # Taken where they stand: who looked for them by themselves might find others.
            [(text,)] = await self._read(
                f"""WITH
                    wanted (k) AS (VALUES {",".join(["(?)"] * len(chunk))}),
                    beside (text) AS (
                        SELECT (SELECT {_GUARDED} FROM records WHERE key < k ORDER BY key DESC LIMIT 1) FROM wanted
                        UNION SELECT (SELECT {_GUARDED} FROM records WHERE key > k ORDER BY key LIMIT 1) FROM wanted
                    )
                    SELECT group_concat(text) FROM beside""",
                chunk,
            )
            self._checked(text)

    def _checked(self, text: str | None) -> list[bytes]:
        """The keys in a column of _GUARDED. Raises StorageError for one that is damaged."""
        keys = []
        for item in text.split(",") if text is not None else ():
            name, guard = item.split(":")
            key = bytes.fromhex(name)
            if str(checksum.of_key(key)) != guard:
                raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
            keys.append(key)
        return keys

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        after = b""
        while True:
            rows = self._rows_for_keys(KEYS_ROWS)
            [(text,)] = await self._read(
                f"""SELECT group_concat({_GUARDED}) FROM
                    (SELECT key, guard FROM records WHERE key > ? ORDER BY key LIMIT ?)""",
                (after, rows),
            )
            keys = self._checked(text)
            for key in keys:
                if key <= after:
                    # A page that leads astray: what it led to before would be taken for absent.
                    raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
                after = key
            self._saw_keys(keys)
            yield keys
            if len(keys) < rows:
                return

    def _rows_for_keys(self, most: int) -> int:
        """How many to ask for, if their keys are like the last ones. SQLite cannot be told to stop at so many bytes,
        and what it has read beyond them is read again for the next page."""
        return max(1, min(most, SCAN_BYTES // self._key_bytes))

    def _saw_keys(self, keys: Collection[bytes]) -> None:
        if keys:
            self._key_bytes = sum(map(len, keys)) // len(keys)

    async def scan(
        self, start: bytes, end: bytes | None, floor: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        limit = SCAN_ROWS_MAX if limit is None else min(limit, SCAN_ROWS_MAX)
        rows = self._rows_for_keys(min(limit, SCAN_ROWS))
        found, size, goes_on = await self._page(start or b"\0", end, rows, floor, heads)
        self._saw_keys(found)
        if goes_on and len(found) < limit and size < SCAN_BYTES // 2:
            limit = min(limit, len(found) * SCAN_BYTES // max(size, 1))
            more, _, goes_on = await self._page(next(reversed(found)) + b"\0", end, limit - len(found), floor, heads)
            found.update(more)
        if long := [key for key, record in found.items() if record is None]:
            loaded = await self.load(long)
            if len(loaded) < len(long):
                # They have grown since they were listed, to more than a load brings. One alone it always does.
                return await self.scan(start, end, floor, len(found) // 2, heads)
            found.update(loaded)
            if None in found.values():
                await self._check_removed(start, len(found))
        # The floor is not for SQLite to look at: what is damaged could seem to lie below it, and be missed.
        records = [(key, record) for key, record in found.items() if record is not None and record >= floor]
        return records, next(reversed(found)) if goes_on else None

    async def _page(
        self, start: bytes, end: bytes | None, rows: int, floor: bytes, heads: bool
    ) -> tuple[dict[bytes, bytes | None], int, bool]:
        """The first keys from `start` on, up to SCAN_BYTES of them and their records, with those that are short, and
        the heads of others where those are enough. How many bytes are wanted of all. And whether there may be more."""
        listed = await self._listing.rows(start, rows)
        found: dict[bytes, bytes | None] = {}
        size = 0
        before = b""
        for item in listed:
            name, crc, length, part = item.split(":")
            key = bytes.fromhex(name)
            if end is not None and key >= end:
                return found, size, False
            if size >= SCAN_BYTES:
                return found, size, True
            read = bytes.fromhex(part)
            is_short = int(length) <= SHORT_BYTES_MAX
            is_right = str(checksum.of_record(key, read)) == crc if is_short else read == checksum.head_of(key, read)
            if key <= before or not is_right:
                raise datafile.damaged_row(self._path, "records", datafile.named_key(key))
            before = key
            if is_short or heads or read[:HEAD_BYTES] < floor[:HEAD_BYTES]:
                found[key] = read if is_short else read[:HEAD_BYTES]
                size += len(key) + len(read)
            else:
                found[key] = None
                size += len(key) + int(length)
        return found, size, len(listed) == rows

    async def _check_removed(self, start: bytes, rows: int) -> None:
        """What was listed was not found a moment later: removed meanwhile, unless it stands where its key is not
        looked for. Then it is in the list, and cannot be found, at one and the same moment."""
        lost = await self._read(
            """SELECT key FROM (SELECT key FROM records WHERE key >= ? ORDER BY key LIMIT ?) AS listed
                WHERE NOT EXISTS (SELECT 1 FROM records WHERE records.key = listed.key)""",
            (start or b"\0", rows),
        )
        if lost:
            raise datafile.damaged_row(self._path, "records", datafile.named_key(lost[0][0]))

    async def fold(self, records: Sequence[Saved]) -> None:
        # One at a time, so that a key new in two slices is counted once.
        async with self._one_fold:
            begin = 0
            while begin < len(records):
                end, size = begin, 0
                while end < len(records) and end - begin < FOLD_ROWS_MAX and (end == begin or size < FOLD_BYTES):
                    key, record = records[end]
                    size += len(key) + len(record or b"")
                    end += 1
                await self._fold_slice(dict(records[begin:end]), size)
                begin = end

    async def _fold_slice(self, records: Mapping[bytes, bytes | None], size: int) -> None:
        kept = [(key, record) for key, record in records.items() if record is not None]
        removed = [key for key, record in records.items() if record is None]
        if kept:
            known = await self._known([key for key, _ in kept])
            # Where they stand: to replace a row would move it, and change the keys' tree, too.
            sql = (
                f"INSERT INTO records (key, guard, crc, head, record) VALUES {','.join(['(?,?,?,?,?)'] * len(kept))} "
                "ON CONFLICT (key, guard) DO UPDATE "
                "SET crc = excluded.crc, head = excluded.head, record = excluded.record"
            )
            columns = [
                column
                for key, record in kept
                for column in (
                    key,
                    checksum.of_key(key),
                    checksum.of_record(key, record),
                    checksum.head_of(key, record) if len(record) > SHORT_BYTES_MAX else b"",
                    record,
                )
            ]
            await self._change_records(sql, columns, size, len(kept) - known)
        if removed:
            sql = f"DELETE FROM records WHERE key IN ({','.join('?' * len(removed))})"
            await self._change_records(sql, removed, 0, None)

    async def _known(self, keys: Sequence[bytes]) -> int:
        """How many of the keys have a record. On the reader's connection, which also brings the pages into the
        system's cache before the writer needs them."""
        [(known,)] = await self._read(f"SELECT count(*) FROM records WHERE key IN ({','.join('?' * len(keys))})", keys)
        return int(known)

    async def _change_records(self, sql: str, columns: Sequence[Any], size: int, new: int | None) -> None:
        """Write rows of `size` bytes, of which so many are `new`; with None, remove them."""

        async def step() -> None:
            changed = await self.changes.change(sql, columns, pages=size // datafile.PAGE_BYTES)
            self.record_count += -changed if new is None else new
            self._folds += 1

        await self._in_turn(step)

    async def _in_turn(self, step: Callable[[], Awaitable[None]]) -> None:
        if self._closing:
            raise StorageError("the storage is closed")
        await self.changes.in_turn(step)

    def boundary(self) -> int:
        return self.writer.boundary

    async def trim(self, boundary: int) -> None:
        assert boundary <= self.boundary(), "only what is committed can be trimmed"

        async def step() -> None:
            await self.changes.change(*datafile.facts({"trimmed": max(boundary, self._journal.trimmed)}), pages=1)
            self._journal.trim(boundary)

        await self._in_turn(step)
        # Perhaps they waited for room.
        self.writer.try_now()

    async def reserve(self, incarnation: int) -> None:
        async def step() -> None:
            await self.changes.change(*datafile.facts({"incarnation": incarnation}), pages=1)

        await self._in_turn(step)

    async def remember_peer(self, node: int, uuid: str) -> None:
        async def step() -> None:
            await self.changes.change(*datafile.facts({f"peer/{node}": uuid}), pages=1)
            self.peers = {**self.peers, node: uuid}

        await self._in_turn(step)

    async def save_metadata(self, values: Mapping[str, str]) -> None:
        async def step() -> None:
            await self.changes.change(*datafile.facts({f"app/{name}": values[name] for name in values}), pages=1)
            self.metadata = {**self.metadata, **values}

        if values:
            await self._in_turn(step)

    async def remember(self, change: Callable[[Membership], Membership]) -> None:
        async def step() -> None:
            membership = change(self.membership)
            await self.changes.change(*datafile.facts(membership.facts()), pages=1)
            self.membership = membership

        await self._in_turn(step)

    def stall(self, stalled: bool) -> None:
        if not self._takes_faults:
            raise StorageError("this storage was not opened for fault injection")
        self._gate.turn(shut=stalled)

    def status(self) -> dict[str, Any]:
        """Sizes in bytes, times in milliseconds over the last 1,024 commits, `wal_bytes` up to a second old."""
        return {
            **self.writer.status(),
            "disk_full": self.disk_full,
            "wal_bytes": self._wal_bytes,
            "folds": self._folds,
            "checkpoints": self._checkpoints,
            "record_count": self.record_count,
        }

    async def close(self) -> None:
        if self._closing:
            return
        self._closing = self._health.closing = True
        try:
            await self.writer.finish()
            self._tending.cancel()
            await self.changes.finish()
            if self._health.failed is not None:
                # Closing would make SQLite carry the WAL over and remove it by its name, with the fsyncs that
                # (D2) forbids, and perhaps it is another's by now. All of it stays as it is until the process
                # ends, the lock as well.
                return
            await self._close_connections()
            if self._lock >= 0:
                datafile.unlock(self._lock)
                self._lock = -1
        except asyncio.CancelledError:
            self._health.give_up()
            self._tending.cancel()
            self.changes.give_up()
            raise
        finally:
            # Only when closing was given up, or there was a failure. What hangs may still be written when its disk lets
            # it, so the lock stays until the process ends. Its threads are no reason for that not to end.
            _GIVEN_UP.extend(self._connections)
            self._connections.clear()

    async def _close_connections(self) -> None:
        """Close the data file in order, when nothing else is running."""
        if self._connections:
            changes = self._connections[0]
            try:
                [(last,)] = await changes.run("SELECT value FROM meta WHERE name = 'incarnation'")
                await changes.run(*datafile.facts({"closed": last, **self._journal.facts()}))
            except sqlite3.Error:
                # As after a crash: the WAL stays, and the next start finds what is in it.
                _GIVEN_UP.extend(self._connections)
                self._connections.clear()
                return
        # The writer, opened first, goes last: the last connection to close carries the WAL over and removes it.
        while self._connections:
            await self._connections.pop().close()
        if self._journal_file >= 0:
            os.close(self._journal_file)
            self._journal_file = -1

    # The reader

    async def _read(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        try:
            async with self._reading:
                return await self._reader.run(sql, parameters)
        except sqlite3.Error as error:
            raise datafile.refusal_of_error(self._path, error) from error

    # Checkpoints, and a look at the files

    async def _tend(self) -> None:
        due = self._health.due
        while self._health.failed is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TEND_S):
                    await due.wait()
            due.clear()
            try:
                [(wrong, self._wal_bytes)] = _decode(await self._checkpointer.run("SELECT paxoskv_files()"))
                if wrong:
                    self._health.fail(StorageError(wrong))
                    return
                # Before the journal grows, which a full disk keeps it from, and which a checkpoint may spare it.
                if self.changes.checkpoint_due:
                    await self.changes.in_turn(self._checkpoint, first=True)
                if self._journal.is_short and time.monotonic() >= self._grow_at:
                    await self._grow()
                elif time.monotonic() >= self._shrink_at:
                    self._shrink_at = time.monotonic() + SHRINK_S
                    if self._journal.shrink():
                        await self._shrink()
            except (sqlite3.Error, OSError) as error:
                if not self._health.may_try_again(error):
                    self._health.fail(error)
                    return
            except StorageError:
                # From the changes' turn: failed.
                return

    async def _checkpoint(self) -> None:
        frames = 0
        try:
            [(_, frames, _)] = await self._checkpointer.run("PRAGMA wal_checkpoint(PASSIVE)")
            async with self._reading:
                [(busy, _, _)] = await self._checkpointer.run("PRAGMA wal_checkpoint(RESTART)")
        except sqlite3.Error as error:
            if not self._health.may_try_again(error):
                raise
            # The main file cannot grow. It goes no further, but changes in the WAL still may.
            return
        finally:
            self.changes.checkpointed(frames)
        # If busy, a foreign program is reading.
        self._checkpoints += not busy

    async def _grow(self) -> None:
        """Give the journal one more extent, which the data file has to know of before anything is in it."""
        [(number,)] = await self._checkpointer.run("SELECT paxoskv_extend()")
        if number:
            error = OSError(number, os.strerror(number), str(self._journal_path))
            if self._health.may_try_again(error):
                self.writer.is_full = self.writer.waits
                self._grow_at = time.monotonic() + health.RETRY_S
                asyncio.get_running_loop().call_later(health.RETRY_S, self._health.due.set)
            raise error
        await self._note_extents(self._journal.extents + 1)
        self._journal.grown()
        self.writer.try_now()

    async def _shrink(self) -> None:
        """Give back the room of extents that the journal has given up; first of all the data file has to know."""
        await self._note_extents(self._journal.extents)
        await self._checkpointer.run("SELECT paxoskv_truncate()")

    async def _note_extents(self, extents: int) -> None:
        async def note() -> None:
            await self.changes.change(*datafile.facts({"journal_bytes": extents * journal.EXTENT_BYTES}), pages=1)

        # Not behind what waits for room.
        await self.changes.in_turn(note, first=True)

    def _truncate_journal(self) -> None:
        """Runs in the checkpointer's thread."""
        # Nothing is lost if it does not work: what lies there is not looked at.
        with contextlib.suppress(OSError):
            os.ftruncate(self._journal_file, self._journal.extents * journal.EXTENT_BYTES)

    def _extend_journal(self) -> int:
        """Runs in the checkpointer's thread. Answers the number of the error, 0 if there was none."""
        try:
            journal.extend(self._journal_file, self._journal.extents, 1)
        except OSError as error:
            return error.errno or errno.EIO
        return 0

    def _look_at_files(self) -> str:
        """Runs in the checkpointer's thread, because on a hung disk even stat can hang.

        SQLite would go on writing to a file that somebody has deleted or replaced, and everything
        acknowledged from then on would be gone at the next start.
        """
        for path, inode in self._files:
            try:
                now = _inode(path)
            except OSError as error:
                return f"0 {path} has vanished under the running node ({error.strerror})"
            if now != inode:
                return f"0 {path} has been replaced under the running node"
        return str(_size(self._wal_path))


def _decode(rows: list[Any]) -> list[tuple[str, int]]:
    """What `_look_at_files` said: a complaint or "", and the size of the WAL."""
    size, _, wrong = rows[0][0].partition(" ")
    return [(wrong, int(size))]


def _inode(path: Path) -> tuple[int, int]:
    found = path.stat()
    return found.st_dev, found.st_ino


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0
