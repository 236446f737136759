"""Writes checkpointed records to the `records` table, in transactions of bounded size."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from paxoskv.storage import errors
from paxoskv.storage.contract import Saved
from paxoskv.storage.database import checksum, meta_seal, schema
from paxoskv.storage.database.buckets import Buckets, sum_of_keys
from paxoskv.storage.database.listing import SHORT_BYTES_MAX
from paxoskv.storage.database.reserved import ReservedKeys
from paxoskv.storage.database.summary import Summary, highest_promise, is_needed
from paxoskv.storage.database.totals import ENGINE_KEY, Sum, Totals, Walk, read_checksums
from paxoskv.storage.database.write_queue import WriteQueue

SLICE_BYTES = 16 << 20
SLICE_ROWS_MAX = 1024
CACHED_STATEMENTS = 8
"""Size of the writer's statement cache. It is small because each entry keeps its last records in memory."""
_NO_HEAD = bytearray()
"""The sqlite3 module binds a bytearray directly, but first looks for an adapter for bytes."""


class _Change(NamedTuple):
    """A statement's effect on the rows of distinct keys."""

    guards: Sequence[int]
    crcs: Sequence[int]
    """The new checksums, or none for a deletion."""
    old: Sequence[int]
    """The result of `read_checksums`."""

    def only(self, positions: Sequence[int]) -> _Change:
        """Return the effect on some of the keys."""
        moved = {position: index << 32 for index, position in enumerate(positions)}
        return _Change(
            [self.guards[position] for position in positions],
            [self.crcs[position] for position in positions] if self.crcs else (),
            [moved[row >> 32] | row & 0xFFFFFFFF for row in self.old if row >> 32 in moved],
        )

    def to_sum(self) -> Sum:
        """Return the effect on the totals."""
        return Sum.of(self.crcs).minus(Sum.of([row & 0xFFFFFFFF for row in self.old]))

    def apply_to(self, buckets: Buckets) -> Buckets:
        """Return the bucket sums afterwards."""
        after, changes = buckets.copy(), list(self.crcs) or [0] * len(self.guards)
        for row in self.old:
            changes[row >> 32] -= row & 0xFFFFFFFF
        after.add_changes(self.guards, changes)
        if len(self.old) != len(self.crcs):
            after.keys += sum_of_keys(self.guards if self.crcs else ())
            after.keys -= sum_of_keys([self.guards[row >> 32] for row in self.old])
        return after


class RecordWriter:
    """Implements `Storage.write_records`, and keeps the totals and the summary of the records."""

    def __init__(self, path: Path, changes: WriteQueue, totals: Totals, reserved: ReservedKeys) -> None:
        self.reserved = reserved
        self.totals = totals
        self.transactions = 0
        self._summary = Summary.from_metadata(changes.meta)
        self._highest = 0
        """The highest promise that this process has written."""
        self._path = path
        self._walks: list[Walk] = []
        self._queue = changes
        self._lock = asyncio.Lock()

    @property
    def ceiling(self) -> int | None:
        """The highest promise of any row (H1). None while that is unknown, and in Raft mode."""
        return None if self._summary is None else self._summary.ceiling

    @property
    def lacks_summary(self) -> bool:
        """Whether a walk that reads all rows should summarize them."""
        return self._summary is None and is_needed(self._queue.meta)

    @contextlib.contextmanager
    def updating(self, walk: Walk) -> Iterator[None]:
        """Apply writes to a new walk's sum. The walk may advance only in queued steps."""
        self._walks.append(walk)
        try:
            yield
        finally:
            self._walks.remove(walk)

    async def complete_totals(self, walk: Walk) -> None:
        """Adopt what is still unknown from a walk that has found all rows intact. Call it only from a queued step."""
        rows: dict[str, str] = {}
        if self.totals.crcs is None:
            self.totals = self.totals._replace(crcs=walk.found.crcs)
            rows |= self.totals.to_metadata()
        if self._summary is None and walk.summary is not None:
            self._summary = Summary(max(walk.summary.ceiling, self._highest), walk.summary.buckets)
            rows |= self.totals.to_metadata() | self._summary.to_metadata(self._queue.meta)
        try:
            if rows:
                await self._queue.write_meta(rows)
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
        self._highest = max(self._highest, highest_promise(records))
        await self._commit(sql, columns, list(records), guards, columns[2::5], size)
        self.reserved.add(records)

    async def _delete(self, keys: Sequence[bytes]) -> None:
        sql = f"DELETE FROM records WHERE key IN ({','.join('?' * len(keys))})"
        await self._commit(sql, keys, keys, checksum.of_keys(keys), (), 0)
        self.reserved.remove(keys)

    async def _commit(
        self,
        sql: str,
        parameters: Sequence[Any],
        keys: Sequence[bytes],
        guards: Sequence[int],
        crcs: Sequence[int],
        size: int,
    ) -> None:
        """Run a statement that gives `keys` rows with these checksums, or none, and store the new totals with it."""
        walks = list(self._walks)
        engine_crc = self.totals.engine_crc
        if ENGINE_KEY in keys:
            engine_crc = crcs[keys.index(ENGINE_KEY)] if crcs else 0

        def transact(database: sqlite3.Connection) -> None:
            database.execute("BEGIN IMMEDIATE")
            change = _Change(guards, crcs, read_checksums(database, keys))
            added = change.to_sum()
            totals, summary = self.totals.after(added, engine_crc), self._summary
            values = totals.to_metadata()
            if summary is not None:
                summary = Summary(max(summary.ceiling, self._highest), change.apply_to(summary.buckets))
                values |= summary.to_metadata(self._queue.meta)
            rows = meta_seal.seal(self._queue.meta, values)
            database.execute(sql, parameters)
            database.execute(*schema.upsert_meta(rows))
            database.commit()
            # Only now, because a transaction that finds the disk full is repeated.
            self.totals, self._summary, self._queue.meta = totals, summary, self._queue.meta | rows
            for walk in walks:
                below = [index for index, key in enumerate(keys) if key < walk.position]
                passed = change if len(below) == len(keys) else change.only(below)
                part = added if passed is change else passed.to_sum()
                walk.found = walk.found.plus(part)
                if walk.summary is not None:
                    walk.summary.buckets = passed.apply_to(walk.summary.buckets)
                if (ahead := added.rows - part.rows) > 0:
                    walk.new_rows += ahead
                    walk.new_bytes += size * ahead // len(keys)

        await self._queue.change(transact, pages=size // schema.PAGE_BYTES + 1)
        self.transactions += 1
