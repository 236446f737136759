"""Writes checkpointed records to the `records` table, in transactions of bounded size."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from paxoskv.storage import (
    checksum,
    schema,
)
from paxoskv.storage.contract import Saved
from paxoskv.storage.listing import SHORT_BYTES_MAX
from paxoskv.storage.record_reader import RecordReader
from paxoskv.storage.write_queue import WriteQueue

SLICE_BYTES = 16 << 20
SLICE_ROWS_MAX = 1024
CACHED_STATEMENTS = 4
"""Size of the writer's statement cache. It is small because each entry keeps its last records in memory."""


class RecordWriter:
    """Implements `Storage.write_records` and keeps the number of records."""

    def __init__(self, reader: RecordReader, changes: WriteQueue, record_count: int) -> None:
        self.record_count = record_count
        self.transactions = 0
        self._reader = reader
        self._queue = changes
        self._lock = asyncio.Lock()

    async def write(self, records: Sequence[Saved]) -> None:
        # Serialized, so that a key that is new in two concurrent calls is counted once.
        async with self._lock:
            begin = 0
            while begin < len(records):
                end, size = begin, 0
                while end < len(records) and end - begin < SLICE_ROWS_MAX and (end == begin or size < SLICE_BYTES):
                    key, record = records[end]
                    size += len(key) + len(record or b"")
                    end += 1
                await self._write_slice(dict(records[begin:end]), size)
                begin = end

    async def _write_slice(self, records: Mapping[bytes, bytes | None], size: int) -> None:
        kept = [(key, record) for key, record in records.items() if record is not None]
        removed = [key for key, record in records.items() if record is None]
        if kept:
            known = await self._reader.count_present([key for key, _ in kept])
            # Update in place. REPLACE would move the row and rewrite the index too.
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

    async def _change_records(self, sql: str, columns: Sequence[Any], size: int, new: int | None) -> None:
        """Execute an upsert of `size` bytes that adds `new` keys, or a delete if `new` is None."""

        async def step() -> None:
            changed = await self._queue.execute(sql, columns, pages=size // schema.PAGE_BYTES)
            self.record_count += -changed if new is None else new
            self.transactions += 1

        await self._queue.submit(step)
