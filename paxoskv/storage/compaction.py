"""Returns free space to the file system while the node runs.

VACUUM rebuilds the database in one ordinary transaction, so it is as crash-safe as any other write. Reads and journal
commits continue meanwhile, and checkpoints wait. The WAL and the journal shrink only after the database has recorded
their new lengths, which the next start checks.
"""

import asyncio
import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from pathlib import Path

from paxoskv.core.errors import OutOfLimits
from paxoskv.storage import datafile, schema, walfile
from paxoskv.storage.maintenance import Maintenance
from paxoskv.storage.write_queue import WriteQueue
from paxoskv.storage.writer import Writer


class Compaction:
    """Implements `Storage.compact`. It may be cancelled at any point."""

    def __init__(self, path: Path, queue: WriteQueue, writer: Writer, maintenance: Maintenance, wal_bytes: int) -> None:
        """`wal_bytes` is the length to which the WAL is cut."""
        self._path = path
        self._wal_path = path.with_name(path.name + "-wal")
        self._queue = queue
        self._run_sql = queue.connection.run
        self._writer = writer
        self._maintenance = maintenance
        self._wal_bytes = wal_bytes

    async def run(self, checkpoint: Callable[[], Awaitable[None]]) -> tuple[int, int]:
        """Compact all files, and return their total size before and after."""
        before = await asyncio.to_thread(self._measure_files)
        # The first checkpoint frees the start of the journal, and the second whatever was written to its end meanwhile.
        await checkpoint()
        await self._writer.rewind()
        await checkpoint()
        try:
            await self._maintenance.shrink_journal_now()
            await self._check_free_space()
            # A priority job is not retried, so it cannot hold up the queue on a full disk.
            await self._queue.submit(self._rebuild, first=True)
        except (sqlite3.Error, OSError) as error:
            raise OutOfLimits(f"compaction stopped ({error}); no data was lost") from error
        return before, await asyncio.to_thread(self._measure_files)

    def _measure_files(self) -> int:
        return sum(path.stat().st_size for path in (self._path, self._wal_path, self._path.with_name(datafile.JOURNAL)))

    async def _check_free_space(self) -> None:
        """VACUUM copies the live pages into a temporary file, and from there into the WAL."""
        [(pages,)] = await self._run_sql(
            "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count"
        )
        needed = 2 * pages * schema.PAGE_BYTES + self._wal_bytes
        free = (await asyncio.to_thread(shutil.disk_usage, self._path)).free
        if free < needed:
            raise OutOfLimits(
                f"compaction needs {needed / 1e6:,.0f} MB of free space, but the disk has {free / 1e6:,.0f} MB"
            )

    async def _rebuild(self) -> None:
        # SQLite's default directory may be small, read-only or in memory. The setting is global, but no other
        # connection uses temporary files.
        directory = str(self._path.absolute().parent).replace("'", "''")
        if directory.isprintable():
            await self._run_sql(f"PRAGMA temp_store_directory = '{directory}'")
        await self._run_sql("PRAGMA temp_store = FILE")
        try:
            await self._run_sql("VACUUM")
        finally:
            await self._run_sql("PRAGMA temp_store = MEMORY")
            await self._run_sql("PRAGMA temp_store_directory = ''")
        await self._shrink_wal()

    async def _shrink_wal(self) -> None:
        length = min(await asyncio.to_thread(walfile.size, self._wal_path), self._wal_bytes)
        await self._queue.write_meta({"wal_bytes": 0})
        await self._maintenance.checkpoint_wal()
        [(limit,)] = await self._run_sql("PRAGMA journal_size_limit")
        await self._run_sql(f"PRAGMA journal_size_limit = {length}")
        try:
            # The first commit after a restart of the WAL truncates it.
            await self._queue.write_meta({"wal_bytes": length})
        finally:
            await self._run_sql(f"PRAGMA journal_size_limit = {limit}")
        await self._maintenance.checkpoint_wal()
