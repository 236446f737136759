"""Looks up many records by key, on several connections at once while their pages come from the disk.

SQLite reads one page at a time, but a disk serves several reads at once. The reader's thread therefore hands shares of
the keys to helper connections, and waits for all of them. To the rest of the storage, a lookup is one operation on that
thread: no helper is reading once it has ended, whether it failed, was late or was cancelled.

Each share has its own snapshot, which includes every write completed before the lookup. Callers rely on nothing more.
"""

import resource
import sqlite3
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from paxoskv.storage.database.connection import Connection
from paxoskv.storage.database.listing import from_hex

HELPERS: Final = 3
"""Each helper takes a thread and two file descriptors."""
SIZES: Final = (1, 8, 32, 64, 128, 256, 500)
"""Parameter counts of the SELECTs. A few fixed sizes keep the prepared statement cache effective."""
INLINE_BYTES_MAX: Final = 16 << 10
"""Longer records are omitted, to bound the size of a result."""
LONG: Final = "long"
"""Stands for the checksum of an omitted record."""
# Waking a helper pays only if it saves this many disk reads in a row.
_SHARE_READS_MIN: Final = 4
_BLOCKS_PER_PAGE: Final = 8

_IS_SHORT: Final = f"length(record) <= {INLINE_BYTES_MAX}"
_STATEMENTS: Final = {
    size: f"""SELECT group_concat(hex(key)),
        group_concat(CASE WHEN {_IS_SHORT} THEN ifnull(crc, '') ELSE '{LONG}' END),
        group_concat(CASE WHEN {_IS_SHORT} THEN hex(record) ELSE '' END)
        FROM records WHERE key IN ({",".join("?" * size)})"""
    for size in SIZES
}


class Found(NamedTuple):
    """The rows of a lookup, by column. Nothing is verified yet."""

    keys: list[bytes]
    crcs: list[str]
    records: list[bytes]


def padded(keys: Sequence[bytes]) -> list[Any]:
    """Return the keys as parameters, padded with NULL to one of SIZES."""
    size = next(size for size in SIZES if size >= len(keys))
    # The sqlite3 module binds a bytearray directly, but first looks for an adapter for bytes.
    return [*map(bytearray, keys), *[None] * (size - len(keys))]


def pages_read() -> int:
    """Return how many pages this process has read from disks. Reads from the page cache do not count."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_inblock // _BLOCKS_PER_PAGE


class Lookup:
    """Runs lookups on `connection` and its `helpers`, which nothing else may use."""

    def __init__(self, connection: Connection, helpers: Sequence[Connection]) -> None:
        self._connection = connection
        self._helpers = helpers
        self._miss_rate = 0.0
        """Moving average of the disk reads per key, counting at most one."""

    def find(self, keys: Sequence[bytes]) -> Found:
        """Read up to SIZES[-1] distinct keys. Call it on the connection's thread. Raises sqlite3.Error."""
        shares = max(1, min(int(len(keys) * self._miss_rate) // _SHARE_READS_MIN, len(self._helpers) + 1))
        before = pages_read()
        calls = [
            helper.start(partial(_select, helper.raw, keys[index::shares]))
            for index, helper in enumerate(self._helpers[: shares - 1], 1)
        ]
        try:
            rows = [_select(self._connection.raw, keys[::shares])]
        finally:
            for call in calls:
                call.exception()  # Waits, and does not raise.
        rows += [call.result() for call in calls]
        self._miss_rate += (min((pages_read() - before) / len(keys), 1.0) - self._miss_rate) / 2
        found = Found([], [], [])
        for names, crcs, records in rows:
            if names is not None:
                found.keys.extend(from_hex(names))
                found.crcs.extend(crcs.split(","))
                found.records.extend(from_hex(records))
        return found


def _select(database: sqlite3.Connection, keys: Sequence[bytes]) -> Any:
    parameters = padded(keys)
    [row] = database.execute(_STATEMENTS[len(parameters)], parameters)
    return row
