"""Keeps the keys that a backup must read again, and their new values, on disk. There may be as many as in the store."""

import contextlib
import heapq
import itertools
import sqlite3
import tempfile
from collections.abc import Iterable, Iterator
from operator import itemgetter
from pathlib import Path
from typing import Final

from paxoskv.backup.file import TEMPORARY_PREFIX
from paxoskv.core.errors import StorageError
from paxoskv.wire.backup import Entry, KeyValue

# Nothing is ever committed or rolled back: the file does not outlive the command.
_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA cache_size = -16384;
    CREATE TABLE stale (key BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE fresh (key BLOB PRIMARY KEY, value BLOB, version INTEGER, expires_at INTEGER);
    BEGIN;
"""


class Changes:
    """A key is *stale* from its report until a later read of it begins."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self.stale_count = 0
        self.has_values = False
        self._database = database
        database.executescript(_SCHEMA)

    def mark_stale(self, keys: Iterable[bytes]) -> None:
        """Record that these keys must be read again."""
        self.stale_count += self._database.executemany("INSERT OR IGNORE INTO stale VALUES (?)", zip(keys)).rowcount

    def is_any_stale(self, keys: Iterable[bytes]) -> bool:
        """Whether one of these keys must be read again."""
        return any(self._database.execute("SELECT 1 FROM stale WHERE key = ?", (key,)).fetchone() for key in keys)

    def take_stale(self, above: bytes, limit: int) -> list[bytes]:
        """Remove and return the first stale keys above this one. The caller must read them."""
        rows = self._database.execute("SELECT key FROM stale WHERE key > ? ORDER BY key LIMIT ?", (above, limit))
        keys = [key for (key,) in rows]
        if keys:
            self._database.execute("DELETE FROM stale WHERE key BETWEEN ? AND ?", (keys[0], keys[-1]))
            self.stale_count -= len(keys)
        return keys

    def store(self, found: Iterable[KeyValue]) -> None:
        """Replace whatever was read earlier for these keys."""
        self._database.executemany("REPLACE INTO fresh VALUES (?, ?, ?, ?)", found)
        self.has_values = True

    def apply(self, scanned: Iterable[Entry]) -> Iterator[Entry]:
        """Yield the entries of a scan with the stored insertions, replacements and deletions, in key order."""
        fresh = self._database.execute("SELECT * FROM fresh ORDER BY key")
        # The merge is stable, so a stored value precedes the scanned one.
        for _, versions in itertools.groupby(heapq.merge(fresh, scanned, key=itemgetter(0)), itemgetter(0)):
            if (newest := next(versions))[1] is not None:
                yield newest


@contextlib.contextmanager
def temporary_changes(path: Path) -> Iterator[Changes]:
    """Yield an empty store in a private file beside `path`. Raises OSError or StorageError."""
    directory = path.resolve().parent
    with tempfile.NamedTemporaryFile(prefix=TEMPORARY_PREFIX, suffix=".changes", dir=directory) as temporary:
        try:
            with contextlib.closing(sqlite3.connect(temporary.name, isolation_level=None)) as database:
                yield Changes(database)
        except sqlite3.Error as error:
            raise StorageError(f"a temporary file in {directory} cannot be written ({error})") from error
