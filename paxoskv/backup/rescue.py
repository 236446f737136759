"""Builds an intact data directory from what can still be read in a damaged one. Only `paxoskv salvage` may use it.

The result lacks votes, so a node must never run on it. Rows come from the table and key names from its index. Each is a
B-tree of its own, so one usually names what the other has lost. Free pages are never searched: they hold old values.

A lost write leaves rows that are stale but intact, and only the totals reveal it. A damaged row counts towards them
with its stored checksum. If they still differ, as they do once a checksum is gone with its page, any row may be stale.
"""

import asyncio
import contextlib
import errno
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Final

import msgpack

from paxoskv.backup.journal_remains import JournalRemains
from paxoskv.core.errors import StorageError
from paxoskv.storage import errors
from paxoskv.storage.database import checksum, schema, totals
from paxoskv.storage.database.listing import SHORT_BYTES_MAX
from paxoskv.storage.directory import datafile, integrity, migrations
from paxoskv.storage.journal import journal

_READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError, MemoryError)
"""SQLite may quote corrupt bytes in a message, or try to allocate a corrupt length."""
_ROW: Final = "SELECT rowid, key, guard, crc, record FROM records NOT INDEXED WHERE rowid {} ? ORDER BY rowid LIMIT 1"
_ROWID_END: Final = 1 << 63
_PROBES_PER_STRIDE: Final = 256
_ROWS_PER_PAUSE: Final = 1024


@dataclass
class Damage:
    """What a data directory has lost."""

    problems: list[str] = field(default_factory=list)
    """Descriptions for the operator. Empty if the directory is intact."""
    keys: set[bytes] = field(default_factory=set)
    """The keys whose record is unreadable."""
    has_unnamed_records: bool = False
    """Whether any other key may have lost its record in the database too, or may have a stale one."""
    has_lost_changes: bool = False
    """Whether the journal may have lost records."""
    is_unverified: bool = False
    """Whether the directory lacks the totals that would reveal a stale row. That alone is no sign of damage."""

    @property
    def has_unnamed(self) -> bool:
        """Whether the damage may extend beyond `keys`."""
        return self.has_unnamed_records or self.has_lost_changes


def lacks_totals(meta: dict[str, Any]) -> bool:
    """Whether a stale row would go unnoticed, because the sum of the rows' checksums was not kept."""
    expected = totals.Totals.from_metadata(meta)
    return expected is None or expected.crcs is None


async def rescue(copy: Path, rebuilt: Path, damage: Damage, report: Callable[[str], None]) -> JournalRemains:
    """Verify a disposable copy of a data directory in full. If it is damaged, create the directory `rebuilt`.

    `damage` has what was lost in copying, and receives the findings. The result reads the copy's journal. Raises
    StorageError if the schema or metadata is unreadable, and OSError if `rebuilt` cannot be written.
    """
    path = copy / datafile.FILE
    integrity.read_header_format(path)
    # Only the first open can detect lost WAL commits, so a bad row must not end that check early.
    for size in (integrity.CHECKED_BYTES_MAX + 1, 0):
        try:
            integrity.check_content(path, size, None)
        except errors.NeedsNewerRelease:
            raise
        except StorageError as error:
            damage.problems.append(errors.without_remedy(error))
            damage.has_unnamed_records |= size > 0
            break
    with contextlib.closing(_open_damaged(path)) as source:
        meta = _read_meta(path, source)
        damage.is_unverified = lacks_totals(meta)
        try:
            datafile.read_journal(path, meta)
        except StorageError as error:
            damage.problems.append(errors.without_remedy(error))
            damage.has_lost_changes = True
        remains = JournalRemains(copy / datafile.JOURNAL, meta)
        if damage.problems:
            await asyncio.to_thread(rebuilt.mkdir, datafile.DIRECTORY_MODE)
            # Raft rows cannot be replayed across a gap. Paxos skips only the votes whose base was in it (U3).
            runs = remains.runs()[:1] if meta["mode"] == "raft" else remains.runs()
            groups, salt = chain.from_iterable(runs), journal.salt_of(meta["uuid"])
            expected = totals.Totals.from_metadata(meta)
            meta = _restart_meta(meta) | await _write_journal(rebuilt / datafile.JOURNAL, salt, groups)
            try:
                await _write_database(source, rebuilt / datafile.FILE, meta, expected, damage, report)
            except sqlite3.Error as error:
                raise OSError(errno.EIO, str(error), str(rebuilt)) from error
    return remains


def _open_damaged(path: Path) -> sqlite3.Connection:
    try:
        source = sqlite3.connect(f"{schema.uri(path)}?mode=ro", uri=True)
        source.text_factory = lambda data: data.decode(errors="replace")
        # The first lets SQLite read a truncated file. The second makes it check each page's cells before use.
        source.execute("PRAGMA writable_schema = ON")
        source.execute("PRAGMA cell_size_check = ON")
    except sqlite3.Error as error:
        raise errors.refusal_of_error(path, error) from error
    return source


def _read_meta(path: Path, source: sqlite3.Connection) -> dict[str, Any]:
    try:
        with integrity.features_before_damage(path, source):
            meta = integrity.read_meta(path, source)
        # A later feature may have changed the tables, which is not damage.
        integrity.check_features(path, meta)
        integrity.check_tables(path, source)
        return meta
    except _READ_ERRORS as error:
        raise errors.refusal_of_error(path, error) from error


def _restart_meta(meta: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata of a clean shutdown, without what refers to the old rows and journal ids."""
    kept = {name: value for name, value in meta.items() if not name.startswith(migrations.BOUNDARY_PREFIX)}
    incarnation = max(meta["incarnation"], 1)
    return kept | {"incarnation": incarnation, "closed": incarnation, "trimmed": 0, totals.KEPT_BY: 0}


async def _write_journal(path: Path, salt: int, groups: Iterable[list[bytes]]) -> dict[str, int]:
    """Write a journal without gaps, and return its `meta` rows."""
    written = journal.Journal(salt, 0, journal.EXTENTS)
    with path.open("wb") as file:
        journal.create(file.fileno(), salt, written.extents)
        for rows in groups:
            parts = journal.parts_of(msgpack.packb(rows))
            for index, part in enumerate(parts):
                while (offset := written.place(len(part))) is None:
                    written.add_extent()
                file.seek(offset)
                file.write(written.head(part, index, len(parts)) + part)
                written.add(len(part))
            await asyncio.sleep(0)
        file.truncate(written.extents * journal.EXTENT_BYTES)
    return written.to_metadata()


async def _write_database(
    source: sqlite3.Connection,
    path: Path,
    meta: dict[str, Any],
    expected: totals.Totals | None,
    damage: Damage,
    report: Callable[[str], None],
) -> None:
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, datafile.FILE_MODE))
    with contextlib.closing(sqlite3.connect(schema.uri(path), uri=True, isolation_level=None)) as target:
        schema.create(target, meta)
        target.execute("PRAGMA journal_mode = OFF")
        target.execute("BEGIN")
        rows = _RowCopier(source, target)
        for count, _ in enumerate(rows.copy(), 1):
            if count % _ROWS_PER_PAUSE == 0:
                report(f"rescued {rows.copied:,} records")
                await asyncio.sleep(0)  # Lets a signal cancel the task.
        target.execute("COMMIT")
        [found] = target.execute("SELECT count(*), ifnull(sum(crc), 0) FROM records")
    damage.keys = rows.lost
    if expected is not None and not expected.matches(totals.Sum(*found).plus(rows.sum_of_damaged())):
        damage.has_unnamed_records = True
        damage.problems.append(f"{path} may have stale rows: what can be read does not add up to what was written")
    damage.has_unnamed_records |= not rows.are_all_named


class _RowCopier:
    """Copies the intact rows, and works out which keys the others had."""

    def __init__(self, source: sqlite3.Connection, target: sqlite3.Connection) -> None:
        self.copied = 0
        self.lost: set[bytes] = set()
        self.are_all_named = False
        """Whether the table or the index was read in full, with every key intact."""
        self._damaged_crcs: dict[int, int] = {}
        """The stored checksums of the damaged rows, by rowid, because both walks may find a row."""
        self._source = source
        self._target = target

    def copy(self) -> Iterator[None]:
        """Do the work, yielding after each row."""
        yield from self._walk_table()
        yield from self._walk_index()

    def sum_of_damaged(self) -> totals.Sum:
        """Add up the rows that were found but not intact. Call it after `copy`."""
        return totals.Sum.of(self._damaged_crcs.values())

    def _read(self, sql: str, *parameters: object) -> list[Any] | None:
        """Return None if the query hits damage."""
        try:
            return self._source.execute(sql, parameters).fetchall()
        except _READ_ERRORS:
            return None

    def _walk_table(self) -> Iterator[None]:
        """Seek to each row from the root, and probe past a damaged page in growing strides."""
        position = failures = named = 0
        while position < _ROWID_END and (rows := self._read(_ROW.format(">="), position)) != []:
            if rows is None or rows[0][0] < position:
                position, failures = position + (1 << failures // _PROBES_PER_STRIDE), failures + 1
            else:
                position, failures = rows[0][0] + 1, 0
                named += self._take(*rows[0])
            yield
        # A corrupt rowid can make the walk jump over rows without an error.
        self.are_all_named = self._read("SELECT count(crc IS NULL) FROM records NOT INDEXED") == [(named,)]

    def _take(self, rowid: int, key: Any, guard: Any, crc: Any, record: Any) -> bool:
        """Copy a row if it is intact. Return whether its key is."""
        if not checksum.is_record(key, record, crc):
            if type(crc) is int:
                self._damaged_crcs[rowid] = crc
            if is_named := _is_key(key, guard):
                self.lost.add(key)
            return is_named
        head = checksum.head_of(key, record) if len(record) > SHORT_BYTES_MAX else b""
        insert = "INSERT OR IGNORE INTO records VALUES (?, ?, ?, ?, ?)"
        if self._target.execute(insert, (key, checksum.of_key(key), crc, head, record)).rowcount:
            self.copied += 1
        elif self._target.execute("SELECT crc FROM records WHERE key = ?", (key,)).fetchall() != [(crc,)]:
            self.lost.add(key)  # Two rows disagree, and either may be the newer one.
        return True

    def _walk_index(self) -> Iterator[None]:
        """Look up each listed key that is still missing. After damage, resume at the next key that was copied."""
        position, comparison, is_intact, found = b"", ">=", True, 0
        while True:
            sql = f"SELECT key, guard, rowid FROM records WHERE key {comparison} ? ORDER BY key LIMIT 1"
            if (rows := self._read(sql, position)) == []:
                break
            if rows and _is_key(*rows[0][:2]) and (rows[0][0] > position or comparison == ">="):
                position, _, rowid = rows[0]
                found += self._ensure_copied(position, rowid)
            else:
                is_intact = False
                [(position,)] = self._target.execute("SELECT min(key) FROM records WHERE key > ?", (position,))
                if position is None:
                    break
            comparison = ">"
            yield
        self.are_all_named |= is_intact and found == self.copied

    def _ensure_copied(self, key: bytes, rowid: Any) -> bool:
        if not self._has(key):
            for row in self._read(_ROW.format("="), rowid) or ():
                self._take(*row)
            if not self._has(key):
                self.lost.add(key)
                return False
        return True

    def _has(self, key: bytes) -> bool:
        return bool(self._target.execute("SELECT 1 FROM records WHERE key = ?", (key,)).fetchall())


def _is_key(key: Any, guard: Any) -> bool:
    return type(key) is bytes and checksum.of_key(key) == guard
