"""Returns free space to the file system while the node runs.

`VACUUM INTO` writes a packed copy beside the database, and SQLite's backup API copies it back in one ordinary
transaction, which is as crash-safe as any other write. A plain VACUUM does the same, but its copy goes to the temporary
directory, which may be small or in memory and can be set only for the whole process.

Reads and journal commits continue meanwhile, and checkpoints wait. The WAL and the journal shrink only after the
database has recorded their new lengths, which the next start checks.
"""

import asyncio
import contextlib
import errno
import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from pathlib import Path

from paxoskv.core.errors import OutOfLimits
from paxoskv.storage.database import schema
from paxoskv.storage.database.maintenance import Maintenance
from paxoskv.storage.database.write_queue import WriteQueue
from paxoskv.storage.directory import datafile, walfile
from paxoskv.storage.journal.writer import Writer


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
            await self._queue.submit(self._rebuild, first=True, is_long=True)
        except (sqlite3.Error, OSError) as error:
            raise OutOfLimits(f"compaction stopped ({error}); no data was lost") from error
        return before, await asyncio.to_thread(self._measure_files)

    def _measure_files(self) -> int:
        return sum(path.stat().st_size for path in (self._path, self._wal_path, self._path.with_name(datafile.JOURNAL)))

    async def _check_free_space(self) -> None:
        """The live pages are copied into a temporary file, and from there into the WAL."""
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
        await self._queue.connection.call(self._rebuild_through_copy)
        await self._shrink_wal()

    def _rebuild_through_copy(self) -> None:
        """Runs within one queued step, so no write can come between the two copies."""
        database, copy = self._queue.connection.raw, self._path.with_name(datafile.COMPACTED)
        remove_copy(self._path.parent)
        try:
            copy.touch(datafile.FILE_MODE)
            database.execute("VACUUM INTO ?", (schema.uri(copy),))
            with contextlib.closing(sqlite3.connect(f"{schema.uri(copy)}?immutable=1", uri=True)) as source:
                source.backup(database, progress=_refuse_to_wait)
        finally:
            remove_copy(self._path.parent)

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


def remove_copy(directory: Path) -> None:
    """Delete the temporary files of a compaction, which a crash may have left."""
    for suffix in ("", "-journal"):
        (directory / (datafile.COMPACTED + suffix)).unlink(missing_ok=True)


def _refuse_to_wait(status: int, remaining: int, total: int) -> None:
    """The sqlite3 module would retry for as long as another program locks the database."""
    if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        raise OSError(errno.EAGAIN, "the database is locked by another program")
