"""Background work: checkpoints the WAL, resizes the journal, and detects deleted or replaced files.

WAL checkpoints go through the write queue, because SQLite before 3.51.3 can lose frames if a write runs concurrently
(sqlite.org/wal.html#walresetbug). A PASSIVE checkpoint first copies the frames without blocking reads, so that the
RESTART, which excludes readers, only has to reset the WAL.
"""

import asyncio
import contextlib
import os
import sqlite3
import time
from collections.abc import Sequence
from pathlib import Path

from paxoskv.core.errors import StorageError
from paxoskv.storage import health
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.database.write_queue import WriteQueue
from paxoskv.storage.directory import datafile, spare_space, walfile
from paxoskv.storage.health import Health
from paxoskv.storage.journal import journal
from paxoskv.storage.journal.writer import Writer

INTERVAL_S = 1.0
SHRINK_S = 60.0
"""Interval at which unused journal space is returned to the file system."""


class Maintenance:
    """The background task of one storage. Its file operations run on `connection`'s thread, since any can hang."""

    def __init__(
        self,
        path: Path,
        journal_file: int,
        connection: Connection,
        read_locks: Sequence[asyncio.Lock],
        changes: WriteQueue,
        writer: Writer,
        disk: Health,
    ) -> None:
        self.checkpoints = 0
        self.wal_bytes = 0
        self._wal_path = path.with_name(path.name + "-wal")
        self._journal_path = path.with_name(datafile.JOURNAL)
        self._inodes = {each: _inode(each) for each in (path, self._wal_path, self._journal_path)}
        self._journal_file = journal_file
        self._journal = writer.journal
        self._connection = connection
        self._read_locks = read_locks
        self._queue = changes
        self._writer = writer
        self._health = disk
        self._resizing = asyncio.Lock()
        self._grow_at = 0.0
        """Earliest time to retry growing the journal after the disk was full."""
        self._shrink_at = time.monotonic() + SHRINK_S

    async def run(self) -> None:
        """Run until cancelled or until the storage fails."""
        due = self._health.maintenance_due
        while self._health.failed is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_S):
                    await due.wait()
            due.clear()
            try:
                await self._connection.call(self._inspect_files)
                # Checkpoint first: on a full disk growth fails, and a checkpoint may make it unnecessary.
                if self._queue.checkpoint_due:
                    await self._queue.submit(self.checkpoint_wal, first=True)
                await self._resize_journal()
            except (sqlite3.Error, OSError) as error:
                if not self._health.is_retryable(error):
                    self._health.fail(error)
                    return
            except StorageError as error:
                self._health.fail(error)
                return

    async def shrink_journal_now(self) -> None:
        """Release the journal's free trailing extents, however recently they were used."""
        async with self._resizing:
            self._journal.reset_peak()
            if self._journal.shrink():
                await self._shrink_journal()

    async def _resize_journal(self) -> None:
        async with self._resizing:
            if self._journal.needs_extent and time.monotonic() >= self._grow_at:
                await self._grow_journal()
            elif time.monotonic() >= self._shrink_at:
                self._shrink_at = time.monotonic() + SHRINK_S
                if self._journal.shrink():
                    await self._shrink_journal()
                await self._connection.call(lambda: spare_space.refill_if_roomy(self._wal_path.parent))

    async def checkpoint_wal(self) -> None:
        """Copy the WAL into the database and restart it. Call it only from a queued step."""
        frames = 0
        try:
            [(_, frames, _)] = await self._connection.run("PRAGMA wal_checkpoint(PASSIVE)")
            async with contextlib.AsyncExitStack() as held:
                for lock in self._read_locks:
                    await held.enter_async_context(lock)
                [(busy, _, _)] = await self._connection.run("PRAGMA wal_checkpoint(RESTART)")
        except sqlite3.Error as error:
            if not self._health.is_retryable(error):
                raise
            # The database cannot grow, but writes may still fit into the WAL.
            return
        finally:
            self._queue.record_checkpoint(frames)
        # Busy means that another program is reading.
        self.checkpoints += not busy

    async def _grow_journal(self) -> None:
        """Add an extent. The database must record it before it is used."""
        try:
            await self._connection.call(lambda: journal.extend(self._journal_file, self._journal.extents, 1))
        except OSError as error:
            error.filename = str(self._journal_path)
            if self._health.is_retryable(error):
                self._writer.is_full = self._writer.is_blocked
                self._grow_at = time.monotonic() + health.RETRY_S
                asyncio.get_running_loop().call_later(health.RETRY_S, self._health.maintenance_due.set)
            raise
        await self._save_extent_count(self._journal.extents + 1)
        self._journal.add_extent()
        self._writer.retry()

    async def _shrink_journal(self) -> None:
        """Truncate the dropped extents. The database must record the new length first."""
        await self._save_extent_count(self._journal.extents)
        size = self._journal.extents * journal.EXTENT_BYTES
        # A failure is harmless: nothing reads beyond the recorded length.
        with contextlib.suppress(OSError):
            await self._connection.call(lambda: os.ftruncate(self._journal_file, size))

    async def _save_extent_count(self, extents: int) -> None:
        async def step() -> None:
            await self._queue.write_meta({"journal_bytes": extents * journal.EXTENT_BYTES})

        # Overtake writes that are waiting for space.
        await self._queue.submit(step, first=True)

    def _inspect_files(self) -> None:
        """Measure the WAL, and raise StorageError if a file was deleted or replaced.

        Writes to such a file would still succeed, but would be gone at the next start.
        """
        for path, inode in self._inodes.items():
            try:
                now = _inode(path)
            except OSError as error:
                raise StorageError(f"{path} has vanished under the running node ({error.strerror})") from error
            if now != inode:
                raise StorageError(f"{path} has been replaced under the running node")
        self.wal_bytes = walfile.size(self._wal_path)


def _inode(path: Path) -> tuple[int, int]:
    found = path.stat()
    return found.st_dev, found.st_ino
