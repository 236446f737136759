"""Writes checkpointed records to the `records` table, in transactions of bounded size."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from paxoskv.storage import errors, rereading
from paxoskv.storage.contract import Saved
from paxoskv.storage.database import checksum, schema
from paxoskv.storage.database.listing import SHORT_BYTES_MAX
from paxoskv.storage.database.reserved import ReservedKeys
from paxoskv.storage.database.totals import ENGINE_KEY, Sum, Totals, Walk, read_sum
from paxoskv.storage.database.write_queue import WriteQueue

SLICE_BYTES = 16 << 20
SLICE_ROWS_MAX = 1024
CACHED_STATEMENTS = 8
"""Size of the writer's statement cache. It is small because each entry keeps its last records in memory."""
_NO_HEAD = bytearray()
"""The sqlite3 module binds a bytearray directly, but first looks for an adapter for bytes."""


class RecordWriter:
    """Implements `Storage.write_records` and keeps the totals of the records."""

    def __init__(self, path: Path, changes: WriteQueue, totals: Totals, reserved: ReservedKeys) -> None:
        self.reserved = reserved
        self.totals = totals
        self.transactions = 0
        self._path = path
        self._walks: list[Walk] = []
        self._queue = changes
        self._lock = asyncio.Lock()

    @contextlib.contextmanager
    def updating(self, walk: Walk) -> Iterator[None]:
        """Apply writes to a new walk's sum. The walk may advance only in queued steps."""
        self._walks.append(walk)
        try:
            yield
        finally:
            self._walks.remove(walk)

    async def complete_totals(self, found: Sum) -> None:
        """Adopt a finished walk's sum if there is none yet. Call it only from a queued step."""
        if self.totals.crcs is None:
            self.totals = self.totals._replace(crcs=found.crcs)
            try:
                await self._queue.write_meta(self.totals.to_metadata())
            except sqlite3.Error as error:
                # On a full disk, the next slice stores it.
                if not errors.is_retryable(self._path, error):
                    raise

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
        columns[0::5], columns[1::5], columns[4::5] = map(bytearray, records), guards, records.values()
        columns[2::5] = checksum.of_records(guards, records.values())
        if max(map(len, records.values())) > SHORT_BYTES_MAX:
            columns[3::5] = [
                checksum.head_of(key, record) if len(record) > SHORT_BYTES_MAX else _NO_HEAD
                for key, record in records.items()
            ]
        else:
            columns[4::5] = map(bytearray, records.values())
        await self._commit(sql, columns, list(records), columns[2::5], size)
        self.reserved.add(records)

    async def _delete(self, keys: Sequence[bytes]) -> None:
        await self._commit(f"DELETE FROM records WHERE key IN ({','.join('?' * len(keys))})", keys, keys, (), 0)
        self.reserved.remove(keys)

    async def _commit(
        self, sql: str, parameters: Sequence[Any], keys: Sequence[bytes], crcs: Sequence[int], size: int
    ) -> None:
        """Run a statement that gives `keys` rows with these checksums, or none, and store the new totals with it."""
        walks = list(self._walks)
        engine_crc = self.totals.engine_crc
        if ENGINE_KEY in keys:
            engine_crc = crcs[keys.index(ENGINE_KEY)] if crcs else 0

        def change_below(database: sqlite3.Connection, position: bytes, whole: Sum) -> Sum:
            below = [key for key in keys if key < position]
            if len(below) in (0, len(keys)):
                return whole if below else Sum()
            added = Sum.of([crc for key, crc in zip(keys, crcs, strict=False) if key < position])
            return added.minus(read_sum(database, below))

        def transact(database: sqlite3.Connection) -> None:
            database.execute("BEGIN IMMEDIATE")
            change = Sum.of(crcs).minus(read_sum(database, keys))
            passed = [change_below(database, walk.position, change) for walk in walks]
            totals = self.totals.after(change, engine_crc)
            database.execute(sql, parameters)
            database.execute(*schema.upsert_meta(totals.to_metadata()))
            database.commit()
            # Only now, because a transaction that finds the disk full is repeated.
            self.totals = totals
            for walk, part in zip(walks, passed, strict=True):
                walk.found = walk.found.plus(part)
                if (ahead := change.rows - part.rows) > 0:
                    walk.new_rows += ahead
                    walk.new_bytes += size * ahead // len(keys)

        async def attempt() -> None:
            try:
                await self._queue.change(transact, pages=size // schema.PAGE_BYTES + 1)
            except sqlite3.Error as error:
                # This comes from a read. Unlike a failed write or sync, it is safe to repeat.
                if errors.is_corrupt(error):
                    raise errors.refusal_of_error(self._path, error) from error
                raise

        await rereading.confirm(self._path, [self._queue.connection], attempt)
        self._queue.meta.update(self.totals.to_metadata())
        self.transactions += 1
