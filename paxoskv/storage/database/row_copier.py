"""Copies what can still be read of a damaged `records` table, for a rebuild or a salvage.

Rows come from the table and key names from its index. Each is a B-tree of its own, so one usually names what the other
has lost. Free pages are never searched: they hold old values. A copied row has a valid checksum, but may be stale.
"""

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from paxoskv.storage import errors
from paxoskv.storage.database import checksum, schema, totals
from paxoskv.storage.database.listing import SHORT_BYTES_MAX

READ_ERRORS: Final = (sqlite3.Error, UnicodeDecodeError, MemoryError)
"""SQLite may quote corrupt bytes in a message, or try to allocate a corrupt length."""
_ROW: Final = "SELECT rowid, key, guard, crc, record FROM records NOT INDEXED WHERE rowid {} ? ORDER BY rowid LIMIT 1"
_ROWID_END: Final = 1 << 63
_PROBES_PER_STRIDE: Final = 256


def open_damaged(path: Path) -> sqlite3.Connection:
    """Connect to a database that may be damaged, read-only. Raises StorageError."""
    try:
        source = sqlite3.connect(f"{schema.uri(path)}?mode=ro", uri=True)
        source.text_factory = lambda data: data.decode(errors="replace")
        # The first lets SQLite read a truncated file. The second makes it check each page's cells before use.
        source.execute("PRAGMA writable_schema = ON")
        source.execute("PRAGMA cell_size_check = ON")
    except sqlite3.Error as error:
        raise errors.refusal_of_error(path, error) from error
    return source


class RowCopier:
    """Copies the intact rows, and works out which keys the others had."""

    def __init__(self, source: sqlite3.Connection, target: sqlite3.Connection) -> None:
        self.copied = 0
        self.lost: set[bytes] = set()
        """The keys that have a damaged row, no row, or two that disagree."""
        self.only_listed: set[bytes] = set()
        """The lost keys that only the index names."""
        self.are_all_named = False
        """Whether the table or the index was read in full, with every key intact."""
        self._damaged_crcs: dict[int, int] = {}
        """The stored checksums of the damaged rows, by rowid, because both walks may find a row."""
        self._failed: list[tuple[str, tuple[object, ...]]] = []
        """The queries that have hit damage, with their parameters."""
        self._source = source
        self._target = target

    def copy(self) -> Iterator[None]:
        """Do the work, yielding after each row."""
        yield from self._walk_table()
        yield from self._walk_index()

    def sum_of_damaged(self) -> totals.Sum:
        """Add up the rows that were found but not intact. Call it after `copy`."""
        return totals.Sum.of(self._damaged_crcs.values())

    def is_listed(self, key: bytes) -> bool:
        """Whether the index has a key."""
        return bool(self._read("SELECT 1 FROM records WHERE key = ?", key))

    def can_read_more(self) -> bool:
        """Whether a read that has failed during `copy` succeeds now. SQLite reports an I/O error as damage."""
        self._source.execute("PRAGMA shrink_memory")
        failed, self._failed = self._failed, []
        if any(self._read(sql, *parameters) is not None for sql, parameters in failed):
            return True
        rows = (row for rowid in self._damaged_crcs for row in self._read(_ROW.format("="), rowid) or ())
        return any(checksum.is_record(key, record, crc) for _, key, _, crc, record in rows)

    def _read(self, sql: str, *parameters: object) -> list[Any] | None:
        """Return None if the query hits damage."""
        try:
            return self._source.execute(sql, parameters).fetchall()
        except READ_ERRORS:
            self._failed.append((sql, parameters))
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
                if key not in self.lost:
                    self.only_listed.add(key)
                self.lost.add(key)
                return False
        return True

    def _has(self, key: bytes) -> bool:
        return bool(self._target.execute("SELECT 1 FROM records WHERE key = ?", (key,)).fetchall())


def _is_key(key: Any, guard: Any) -> bool:
    return type(key) is bytes and checksum.of_key(key) == guard
