"""Reads the `records` table on a dedicated connection, so that writes do not delay reads.

Every row's checksum is verified. Corruption is never returned as data or as an absent key. It raises StorageError,
unless `damaged_rows` allows a blank in the row's place.

Queries return one row, with each column's values concatenated in hexadecimal. Fetching each row would reacquire the
GIL, which takes up to 5 ms while the event loop is busy.
"""

import asyncio
import contextlib
import operator
import sqlite3
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

from paxoskv.core.errors import StorageError
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.storage import errors, rereading
from paxoskv.storage.database import checksum, lookup, totals
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.database.damaged_rows import DamagedRows
from paxoskv.storage.database.listing import SHORT_BYTES_MAX, Listing, Rows

KEYS_ROWS = 1024
LOAD_BYTES_MAX = 8 << 20
"""A `load` stops after this many bytes."""
LOAD_ROWS_MAX = 2000
"""A `load` stops after this many keys, which take the event loop about 15 ms."""
SCAN_BYTES = 256 << 10
SCAN_ROWS = 256
"""Rows in the first read of a scan page."""
_RANGE_ROWS = 32
"""The same for a long page of a range with an end. A read does not stop at that end, and most ranges are short."""
_GROWTH = 8
"""A further read takes at most this multiple of the rows that the page has so far."""
SCAN_ROWS_MAX = LOAD_ROWS_MAX
"""Maximum rows in a page. Pages of small records are extended by further reads, to save round trips."""
COUNTED_ROWS_MAX = 20_000
"""Up to this many rows, the index is counted before a key is called absent. That reads about a hundred pages."""
POLL_S = 0.01
"""How long a read waits if it has only rows whose next reread is not due. Other loads may be queued behind it."""
_KEY_CRC = "hex(key) || ':' || ifnull(guard, '')"


def _chunks(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Split keys into parts that fit into one statement."""
    for begin in range(0, len(keys), lookup.SIZES[-1]):
        yield keys[begin : begin + lookup.SIZES[-1]]


def _has_all_keys() -> str:
    """Return an SQL expression that is 0 if a small store's index lacks entries. The totals begin with the count."""
    return f"""(SELECT CASE WHEN CAST(value AS INTEGER) <= {COUNTED_ROWS_MAX}
        THEN CAST(value AS INTEGER) = (SELECT count(*) FROM records) END FROM meta WHERE name = '{totals.ROW}')"""


class _Verified(NamedTuple):
    """The result of a lookup."""

    short: dict[bytes, bytes]
    long: set[bytes]
    """The keys whose record needs a query of its own."""
    bad: list[bytes]
    """The keys whose row has failed its checksum."""


class RecordReader:
    """Implements `load`, `list_keys` and `scan` of the `Storage` contract."""

    def __init__(self, path: Path, connection: Connection, helpers: Sequence[Connection], damage: DamagedRows) -> None:
        self.connection = connection
        self.lock = asyncio.Lock()
        """Held for each SELECT. A WAL restart takes it too, because an active reader would defeat the restart."""
        self._path = path
        self._damage = damage
        self._connections = (connection, *helpers)
        self._lookup = lookup.Lookup(connection, helpers)
        self._listing = Listing(self.read)
        self._key_bytes = 1
        """Mean length of the keys on the last page."""
        self._late: list[lookup.Found] | None = None
        """Set if `load_within` has timed out. The list gets the query's result, which the next `load` takes over."""

    async def confirm[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Run a `load` or `scan`, and read again before reporting damage."""
        return await rereading.confirm(self._path, self._connections, attempt)

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        known = {} if self._late is None else await self._take_late_read()
        found: dict[bytes, bytes | None] = {key: known[key] for key in keys if key in known} if known else {}
        size = sum(map(len, filter(None, found.values())))
        waiting = self._damage.list_waiting()
        for chunk in _chunks([key for key in dict.fromkeys(keys) if key not in found and key not in waiting]):
            if size > LOAD_BYTES_MAX or len(found) >= LOAD_ROWS_MAX:
                break
            size += await self._load_chunk(chunk, size, found)
        if absent := [key for key, record in found.items() if record is None]:
            await self._check_absent(absent)
        if waiting and not found:
            await asyncio.sleep(POLL_S)
        return found

    def load_within(self, keys: Sequence[bytes], seconds: float) -> dict[bytes, bytes] | None:
        if self.connection.is_late:
            return None
        # This needs no `lock`. The event loop cannot start a WAL restart while it waits here, and a read that begins
        # after the preceding checkpoint does not use the WAL. Only a late read can postpone a restart.
        chunk = list(dict.fromkeys(next(_chunks(keys))))
        results: list[lookup.Found] = []
        is_done = self.connection.call_within(lambda: results.append(self._lookup.find(chunk)), seconds)
        self._late = None if is_done else results
        if is_done and results:
            with contextlib.suppress(StorageError):  # `load` reports it.
                short, _, bad = self._verify_lookup(results[0])
                return None if bad else short
        return None

    def forget_late_read(self) -> None:
        """Drop the result of a `load_within` that has timed out, because a write may have outdated it."""
        self._late = None

    async def _take_late_read(self) -> dict[bytes, bytes]:
        """Return the intact short records that the late query finds. No write has ended since that query began."""
        results, self._late = self._late, None
        if self.connection.is_late:
            await self._call(lambda: None)  # The connection runs its functions in order.
        return self._verify_lookup(results[0]).short if results else {}

    def _verify_lookup(self, rows: lookup.Found) -> _Verified:
        keys, stored, records = rows
        computed = list(map(str, checksum.of_records(checksum.of_keys(keys), records)))
        short = dict(zip(keys, records, strict=True))
        long: set[bytes] = set()
        bad: list[bytes] = []
        if computed != stored or len(short) < len(keys):
            seen: set[bytes] = set()
            for key, crc, expected in zip(keys, stored, computed, strict=False):
                # A key appears twice if its corrupt checksum made a later upsert insert a duplicate.
                if key in seen or len(stored) != len(keys):
                    raise self._damaged(key)
                seen.add(key)
                if crc == lookup.LONG:
                    long.add(key)
                    del short[key]
                elif crc != expected:
                    bad.append(key)
                    del short[key]
        return _Verified(short, long, bad)

    def _damaged(self, key: Any) -> StorageError:
        return errors.damaged_row(self._path, "records", errors.describe_key(key))

    async def _load_chunk(self, chunk: Sequence[bytes], size: int, found: dict[bytes, bytes | None]) -> int:
        """Add the keys' records to `found` and return the bytes added.

        `size` bytes are already loaded. Long records beyond LOAD_BYTES_MAX are omitted, and so are the bad rows that
        must be read again.
        """
        short, long, bad = self._verify_lookup(await self._call(partial(self._lookup.find, chunk)))
        found.update({key: short.get(key) for key in chunk})
        before = size
        size += sum(map(len, short.values()))
        for key in [key for key in chunk if key in long]:
            # Keep the request order, since callers consume the first keys first.
            if size > LOAD_BYTES_MAX:
                del found[key]
                continue
            # No row means that it was just deleted or the index is corrupt. `_check_absent` detects the latter.
            for record, crc in await self.read("SELECT CAST(record AS BLOB), crc FROM records WHERE key = ?", (key,)):
                if checksum.is_record(key, record, crc):
                    found[key] = record
                    size += len(record)
                else:
                    bad.append(key)
        for key in bad:
            if await self._damage.confirm(key, self._read_afresh, is_whole=True):
                found[key] = self._damage.make_blank(key)
            else:
                found.pop(key, None)
        return size - before

    async def _read_afresh(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        for connection in self._connections:
            await connection.empty_cache()
        return await self.read(sql, parameters)

    async def _check_absent(self, keys: Sequence[bytes]) -> None:
        """Raise StorageError if corruption could be hiding one of these keys.

        A corrupt index entry can steer a search past an existing key. That entry is then a neighbor of the position
        where the search ended, so both neighbors are verified. A page that has lost entries shows only in a count.
        """
        for chunk in map(lookup.padded, _chunks(keys)):
            # Read the neighbors in the same search: a separate lookup could take a different path.
            [(text, has_all)] = await self.read(
                f"""WITH
                    wanted (k) AS (VALUES {",".join(["(?)"] * len(chunk))}),
                    beside (text) AS (
                        SELECT (SELECT {_KEY_CRC} FROM records WHERE key < k ORDER BY key DESC LIMIT 1) FROM wanted
                        UNION SELECT (SELECT {_KEY_CRC} FROM records WHERE key > k ORDER BY key LIMIT 1) FROM wanted
                    )
                    SELECT group_concat(text), {_has_all_keys()} FROM beside""",
                chunk,
            )
            self._verify_keys(text)
            if has_all == 0:
                raise errors.damaged(self._path, totals.MISMATCH)

    def _verify_keys(self, text: str | None) -> list[bytes]:
        """Parse and verify concatenated _KEY_CRC values. Raises StorageError on a mismatch."""
        keys = []
        for item in text.split(",") if text is not None else ():
            name, _, guard = item.partition(":")
            key = bytes.fromhex(name)
            if str(checksum.of_key(key)) != guard:
                raise self._damaged(key)
            keys.append(key)
        return keys

    async def list_keys(self) -> AsyncIterator[list[bytes]]:
        after = b""
        while True:
            rows = self._rows_for_keys(KEYS_ROWS)
            keys = await self.confirm(partial(self._list_after, after, rows))
            self._record_key_sizes(keys)
            after = keys[-1] if keys else after
            yield keys
            if len(keys) < rows:
                return

    async def _list_after(self, after: bytes, rows: int) -> list[bytes]:
        [(text,)] = await self.read(
            f"""SELECT group_concat({_KEY_CRC}) FROM
                (SELECT key, guard FROM records WHERE key > ? ORDER BY key LIMIT ?)""",
            (after, rows),
        )
        keys = self._verify_keys(text)
        for key in keys:
            if key <= after:
                # Keys out of order mean a corrupt index, which may have skipped others.
                raise self._damaged(key)
            after = key
        return keys

    async def sample_keys(self, after: bytes, step: int, count: int) -> list[bytes]:
        keys: list[bytes] = []
        query = "SELECT CAST(key AS BLOB) FROM records WHERE key > ? ORDER BY key LIMIT 1 OFFSET ?"
        while len(keys) < count and (rows := await self.read(query, (after, step - 1))):
            keys.append(after := rows[0][0] or b"")
        return keys

    def _rows_for_keys(self, most: int) -> int:
        """Estimate how many keys fit into SCAN_BYTES, since SQLite can limit rows but not bytes."""
        return max(1, min(most, SCAN_BYTES // self._key_bytes))

    def _record_key_sizes(self, keys: Collection[bytes]) -> None:
        if keys:
            self._key_bytes = sum(map(len, keys)) // len(keys)

    async def scan(
        self, start: bytes, end: bytes | None, record_min: bytes, limit: int | None = None, heads: bool = False
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        limit = SCAN_ROWS_MAX if limit is None else min(limit, SCAN_ROWS_MAX)
        rows = self._rows_for_keys(min(limit, SCAN_ROWS))
        if end is not None and limit > SCAN_ROWS:
            rows = min(rows, _RANGE_ROWS)
        found, size, has_more = await self._page(start or b"\0", end, rows, record_min, heads)
        self._record_key_sizes(found)
        # A further read is worth its cost if the page is half empty, or if only _RANGE_ROWS has kept it short.
        enough_bytes = SCAN_BYTES * 7 // 8 if rows == len(found) == _RANGE_ROWS else SCAN_BYTES // 2
        while has_more and len(found) < limit and size < enough_bytes:
            enough_bytes = SCAN_BYTES // 2
            limit = min(limit, len(found) * SCAN_BYTES // max(size, 1))
            rows = min(limit - len(found), _GROWTH * len(found))
            more, more_size, has_more = await self._page(next(reversed(found)) + b"\0", end, rows, record_min, heads)
            found.update(more)
            size += more_size
        if long := [key for key, record in found.items() if record is None]:
            loaded = await self.load(long)
            while suspects := [key for key in long if key not in loaded and self._damage.is_suspect(key)]:
                loaded |= await self.load(suspects)
            if len(loaded) < len(long):
                # The records have outgrown one load since they were listed. Halve the page; one record always fits.
                return await self.scan(start, end, record_min, len(found) // 2, heads)
            found.update(loaded)
            if None in found.values():
                await self._check_removed(start, len(found))
        # Filter after verification: in SQL, a corrupt record could fall below `record_min` unnoticed.
        records = [(key, record) for key, record in found.items() if record is not None and record >= record_min]
        return records, next(reversed(found)) if has_more else None

    async def _page(
        self, start: bytes, end: bytes | None, rows: int, record_min: bytes, heads: bool
    ) -> tuple[dict[bytes, bytes | None], int, bool]:
        """Read up to `rows` rows or SCAN_BYTES. Return the records, their total size, and whether more may follow.

        A long record is returned as its head where that suffices, and otherwise as None for the caller to load.
        So is a damaged row. If only its head is damaged, the load finds the record.
        """
        while True:
            listed = await self._listing.rows(start, rows)
            # Even a row beyond `end` needs a verdict, because its key may be what is damaged.
            bad = self._verify_page(listed)
            if all([await self._damage.confirm(key, self._read_afresh, is_whole=False) for key in bad]):
                break
            await asyncio.sleep(POLL_S)
        keys, _, lengths, parts = listed
        has_more = len(keys) == rows
        count = len(keys) if end is None else bisect_left(keys, end)
        records: list[bytes | None] = list(parts)
        if keys and max(lengths) > SHORT_BYTES_MAX:
            lengths = list(lengths)
            for index, part in enumerate(parts):
                if lengths[index] > SHORT_BYTES_MAX:
                    if heads or part[:HEAD_BYTES] < record_min[:HEAD_BYTES]:
                        records[index], lengths[index] = part[:HEAD_BYTES], len(part)
                    else:
                        records[index] = None
        for key in bad:
            records[bisect_left(keys, key)] = None
        sizes = list(accumulate(map(operator.add, map(len, keys), lengths, strict=False), initial=0))
        if (fitting := bisect_left(sizes, SCAN_BYTES)) < count:
            count, has_more = fitting, True
        elif count < len(keys):
            has_more = False
        return dict(zip(keys[:count], records, strict=False)), sizes[count], has_more

    def _verify_page(self, listed: Rows) -> list[bytes]:
        """Return the keys whose record or head fails its checksum. Raises StorageError unless the keys ascend."""
        keys, crcs, _, parts = listed
        computed = list(map(str, checksum.of_records(checksum.of_keys(keys), parts)))
        if computed == crcs and all(map(operator.lt, keys, keys[1:], strict=False)):
            return []
        before, bad = b"", []
        for key, crc, length, part, expected in zip(*listed, computed, strict=False):
            is_valid = crc == expected if length <= SHORT_BYTES_MAX else part == checksum.head_of(key, part)
            if key <= before or len(crcs) != len(keys):
                raise self._damaged(key)
            if not is_valid:
                bad.append(key)
            before = key
        return bad

    async def _check_removed(self, start: bytes, rows: int) -> None:
        """Distinguish a concurrent delete from corruption, after a listed key was not found.

        Only a corrupt index can list a key and fail to find it within a single statement.
        """
        lost = await self.read(
            """SELECT key FROM (SELECT key FROM records WHERE key >= ? ORDER BY key LIMIT ?) AS listed
                WHERE NOT EXISTS (SELECT 1 FROM records WHERE records.key = listed.key)""",
            (start or b"\0", rows),
        )
        if lost:
            raise self._damaged(lost[0][0])

    async def read(self, sql: str, parameters: Sequence[Any]) -> list[Any]:
        """Return the rows of a query. Raises StorageError."""
        return await self._call(lambda: self.connection.raw.execute(sql, parameters).fetchall())

    async def _call[T](self, query: Callable[[], T]) -> T:
        try:
            async with self.lock:
                return await self.connection.call(query)
        except sqlite3.Error as error:
            raise errors.refusal_of_error(self._path, error) from error
