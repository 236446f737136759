"""Serializes database writes and retries them while the disk is full.

Each write is one transaction and one fsync. Multi-row statements are used because every `sqlite3_step`
releases the GIL and must reacquire it from the event loop's thread.
"""

import asyncio
import math
import sqlite3
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paxoskv.core.errors import StorageError
from paxoskv.storage import errors, health, rereading
from paxoskv.storage.database import meta_seal, schema
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.health import Health

CHECKPOINT_FRAMES = 1000
"""Approximate WAL size in pages (4 MiB) that triggers a checkpoint. Larger checkpoints write less in total, but their
fsync delays concurrent journal commits for longer."""
STEP_S_MAX = 5.0
"""The time that a step of the scrub, or a WAL checkpoint, may take on a slow disk. Any more counts as a hung write,
because the writes that would show the hang wait behind that step."""
# Bounds on WAL frames per row. A row dirties an index page and a table page, but adjacent rows share pages.
_ROW_FRAMES_MAX = 2.0
_ROW_FRAMES_MIN = 0.25


@dataclass(slots=True, eq=False)
class _Job:
    """A queued step and the future that its caller awaits."""

    step: Callable[[], Awaitable[None]]
    done: asyncio.Future[None]
    first: bool
    """A priority job overtakes the others, runs while they wait for space, and is not retried."""
    is_long: bool
    """Whether its duration grows with the store, so that STEP_S_MAX does not apply."""


class WriteQueue:
    """Runs one step at a time on the writing connection."""

    def __init__(self, connection: Connection, disk: Health, meta: Mapping[str, int | str]) -> None:
        self.meta = dict(meta)
        """What the `meta` table must contain."""
        self.connection = connection
        self.is_full = False
        """Whether the next job is waiting for disk space."""
        self.checkpoint_due = False

        self._rows = self._pages = 0
        """Rows written since the last checkpoint, and the pages that their data fills."""
        self._row_frames = _ROW_FRAMES_MAX
        """Estimated WAL frames per row beyond its data, measured at the last checkpoint."""
        self._health = disk
        disk.failure_hooks.append(self._stop)
        self._loop = asyncio.get_running_loop()
        self._jobs: deque[_Job] = deque()
        self._working: asyncio.Task[None] | None = None
        self._is_blocked = False
        """Whether ordinary jobs are waiting for the retry timer."""
        self._began: float | None = None
        self._overdue_at = math.inf
        """When the running step exceeds STEP_S_MAX."""
        self._finishing = False
        self._drained = asyncio.Event()
        """Set when the queue has finished or failed."""

    @property
    def changing_s(self) -> float:
        """The age in seconds of the statement in flight. Without one, the time by which the running step is overdue."""
        return max(time.monotonic() - (self._overdue_at if self._began is None else self._began), 0.0)

    async def submit(self, step: Callable[[], Awaitable[None]], *, first: bool = False, is_long: bool = False) -> None:
        """Queue `step` and wait until it has run. Raises StorageError if the storage has failed or is closing.

        With `first`, the step has priority, is accepted while closing, and raises transient errors without a retry.
        """
        if self._health.closing and not first:
            raise StorageError("the storage is closed")
        if self._health.failed is not None:
            raise self._health.refusal()
        job = _Job(step, self._loop.create_future(), first, is_long)
        if first:
            self._jobs.appendleft(job)
        else:
            self._jobs.append(job)
        self._start_next()
        await job.done

    async def execute(self, sql: str, parameters: Sequence[Any], pages: int) -> int:
        """Commit a statement whose data fills `pages`, and return the rows changed. Call it only from a queued step."""
        return await self.change(lambda database: database.execute(sql, parameters).close(), pages)

    async def change(self, function: Callable[[sqlite3.Connection], None], pages: int) -> int:
        """Like `execute`, for a function that commits one transaction on the connection's thread."""

        async def attempt() -> int:
            try:
                return await self._change_once(function, pages)
            except sqlite3.Error as error:
                # This comes from a read. Unlike a failed write or sync, it is safe to repeat.
                if errors.is_corrupt(error):
                    raise errors.refusal_of_error(self._health.path, error) from error
                raise

        return await rereading.confirm(self._health.path, [self.connection], attempt)

    async def _change_once(self, function: Callable[[sqlite3.Connection], None], pages: int) -> int:
        before = self.connection.raw.total_changes
        self._began = time.monotonic()
        try:
            await self.connection.call(lambda: function(self.connection.raw))
        except sqlite3.Error:
            # Later statements must not join a transaction that is still open.
            if self.connection.raw.in_transaction:
                await self.connection.run("ROLLBACK")
            raise
        finally:
            self._began = None
        rows = self.connection.raw.total_changes - before
        self._rows += rows
        self._pages += pages
        if self._pages + self._rows * self._row_frames >= CHECKPOINT_FRAMES:
            self._request_checkpoint()
        return rows

    async def write_meta(self, values: Mapping[str, int | str]) -> None:
        """Write rows of the `meta` table atomically. Call it only from a queued step."""
        rows = meta_seal.seal(self.meta, values)
        await self.execute(*schema.upsert_meta(rows), pages=1)
        self.meta.update(rows)

    async def delete_meta(self, names: Sequence[str]) -> None:
        """Delete rows of the `meta` table atomically. Call it only from a queued step."""
        kept = {name: value for name, value in self.meta.items() if name not in names}
        rows = meta_seal.seal(kept, {})

        def transact(database: sqlite3.Connection) -> None:
            database.execute("BEGIN IMMEDIATE")
            database.execute(f"DELETE FROM meta WHERE name IN ({','.join('?' * len(names))})", list(names))
            database.execute(*schema.upsert_meta(rows))
            database.commit()

        await self.change(transact, pages=1)
        self.meta = kept | rows

    def record_checkpoint(self, frames: int) -> None:
        """Reset the WAL size estimate after a checkpoint attempt that found `frames` frames (0 if unknown)."""
        if self._rows and frames > 0:
            self._row_frames = min(max((frames - self._pages) / self._rows, _ROW_FRAMES_MIN), _ROW_FRAMES_MAX)
        self._rows = self._pages = 0
        self.checkpoint_due = False

    async def finish(self) -> None:
        """Wait until all queued jobs have run."""
        self._finishing = True
        self._start_next()
        await self._drained.wait()

    def abandon(self) -> None:
        """Cancel the running job."""
        if self._working is not None:
            self._working.cancel()

    def _request_checkpoint(self) -> None:
        self.checkpoint_due = True
        self._health.maintenance_due.set()

    def _start_next(self) -> None:
        if self._working is not None:
            return
        if self._health.failed is not None or (self._finishing and not self._jobs):
            self._drained.set()
        elif self._jobs and (self._jobs[0].first or not self._is_blocked):
            self._working = self._loop.create_task(self._work())

    async def _work(self) -> None:
        job = self._jobs.popleft()
        if not job.done.done():
            self._overdue_at = math.inf if job.is_long else time.monotonic() + STEP_S_MAX
            try:
                await job.step()
            except Exception as error:
                if not self._health.is_retryable(error):
                    # Requeue the job, so that `_stop` fails its future.
                    self._jobs.appendleft(job)
                    self._health.fail(error)
                elif job.first:
                    if not job.done.done():
                        job.done.set_exception(error)
                else:
                    # Requeue behind priority jobs, which may free space.
                    self._jobs.insert(sum(each.first for each in self._jobs), job)
                    self.is_full = not errors.is_busy(error)
                    self._is_blocked = True
                    self._loop.call_later(health.RETRY_S, self._retry)
                    # Restarting the WAL frees space within the existing file.
                    self._request_checkpoint()
            else:
                # A priority job's success does not show that space is available.
                self.is_full = self.is_full and job.first
                if not job.done.done():
                    if self._health.failed is None:
                        job.done.set_result(None)
                    else:
                        job.done.set_exception(self._health.refusal())
        self._working, self._overdue_at = None, math.inf
        self._start_next()

    def _retry(self) -> None:
        self._is_blocked = False
        self._start_next()

    def _stop(self) -> None:
        while self._jobs:
            job = self._jobs.popleft()
            if not job.done.done():
                job.done.set_exception(self._health.refusal())
        self._start_next()
