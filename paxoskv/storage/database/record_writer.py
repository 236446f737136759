"""Writes checkpointed records to the `records` table, in transactions of bounded size."""

import asyncio
import sqlite3
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from paxoskv.storage.contract import Saved
from paxoskv.storage.database import checksum, schema
from paxoskv.storage.database.listing import SHORT_BYTES_MAX
from paxoskv.storage.database.reserved import ReservedKeys
from paxoskv.storage.database.write_queue import WriteQueue

SLICE_BYTES = 16 << 20
SLICE_ROWS_MAX = 1024
CACHED_STATEMENTS = 4
"""Size of the writer's statement cache. It is small because each entry keeps its last records in memory."""
_NO_HEAD = bytearray()
"""The sqlite3 module binds a bytearray directly, but first looks for an adapter for bytes."""


class RecordWriter:
    """Implements `Storage.write_records` and keeps the number of records."""

    def __init__(self, changes: WriteQueue, record_count: int, reserved: ReservedKeys) -> None:
        self.reserved = reserved
        self.record_count = record_count
        self.transactions = 0
        self._queue = changes
        self._lock = asyncio.Lock()

    async def write(self, records: Sequence[Saved]) -> None:
        # Serialized, so that the slices of concurrent calls do not interleave.
        async with self._lock:
            begin = size = 0
            for end, (key, record) in enumerate(records, 1):
                size += len(key) + len(record or b"")
                if size >= SLICE_BYTES or end - begin == SLICE_ROWS_MAX or end == len(records):
                    await self._write_slice(dict(records[begin:end]), size)
                    begin, size = end, 0

    async def _write_slice(self, records: Mapping[bytes, bytes | None], size: int) -> None:
        kept = {key: record for key, record in records.items() if record is not None}
        if kept:
            await self._queue.submit(partial(self._upsert, kept, size))
        if len(kept) < len(records):
            await self._queue.submit(partial(self._delete, [key for key in records if key not in kept]))

    async def _upsert(self, records: Mapping[bytes, bytes], size: int) -> None:
        # Update in place. REPLACE would move the row and rewrite the index too.
        sql = (
            f"INSERT INTO records (key, guard, crc, head, record) VALUES {','.join(['(?,?,?,?,?)'] * len(records))} "
            "ON CONFLICT (key, guard) DO UPDATE SET crc = excluded.crc, head = excluded.head, record = excluded.record"
        )
        guards = checksum.of_keys(records)
        columns: list[Any] = [_NO_HEAD] * (5 * len(records))
        columns[0::5], columns[1::5], columns[4::5] = records, guards, records.values()
        columns[2::5] = checksum.of_records(guards, records.values())
        if max(map(len, records.values())) > SHORT_BYTES_MAX:
            columns[3::5] = [
                checksum.head_of(key, record) if len(record) > SHORT_BYTES_MAX else _NO_HEAD
                for key, record in records.items()
            ]

        def upsert(database: sqlite3.Connection) -> None:
            # A new row gets the next rowid, and an updated row keeps its own.
            before = _last_rowid(database)
            database.execute(sql, columns)
            self.record_count += _last_rowid(database) - before
            self.reserved.add(records)

        await self._queue.change(upsert, pages=size // schema.PAGE_BYTES)
        self.transactions += 1

    async def _delete(self, keys: Sequence[bytes]) -> None:
        sql = f"DELETE FROM records WHERE key IN ({','.join('?' * len(keys))})"
        deleted = await self._queue.execute(sql, keys, pages=0)
        self.record_count -= deleted
        self.reserved.remove(keys)
        self.transactions += 1


def _last_rowid(database: sqlite3.Connection) -> int:
    [(rowid,)] = database.execute("SELECT ifnull(max(rowid), 0) FROM records")
    return int(rowid)
