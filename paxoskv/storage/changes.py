"""Changes of the data file: one statement at a time, each its own transaction and so one fsync.

One statement each, because every `sqlite3_step` gives up the GIL and has to win it back from the loop's thread: a
hundred small statements cost a hundred such fights, one statement with a hundred rows costs one.
"""

import asyncio
import sqlite3
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paxoskv.storage import datafile, health
from paxoskv.storage.connection import Connection
from paxoskv.storage.health import Health

CHECKPOINT_FRAMES = 1000
"""A checkpoint begins when the WAL holds about so many pages, 4 MiB. Larger ones write less in all, but the longer
their fsync keeps the device busy, the longer a commit beside it waits."""
# A row changes a page of the keys and one of the records; but neighbours, and new rows, share theirs.
_ROW_FRAMES_MAX = 2.0
_ROW_FRAMES_MIN = 0.25


@dataclass(slots=True, eq=False)
class _Job:
    """One statement's worth of work, and who waits for it."""

    step: Callable[[], Awaitable[None]]
    done: "asyncio.Future[None]"
    first: bool
    """It comes before all others, does not wait with them for room, which it may make, and is not tried again."""


class Changes:
    """The queue of what is to be changed."""

    def __init__(self, connection: Connection, disk: Health) -> None:
        self.connection = connection
        self.is_full = False
        """The next one waits for room."""
        self.checkpoint_due = False

        self._rows = self._pages = 0
        """Changed since the last checkpoint, and what their bytes fill."""
        self._row_frames = _ROW_FRAMES_MAX
        """What a row had added to the WAL besides, by the last one."""
        self._health = disk
        disk.stops.append(self._stop)
        self._loop = asyncio.get_running_loop()
        self._jobs: deque[_Job] = deque()
        self._working: asyncio.Task[None] | None = None
        self._waits = False
        """It did not work, and it is not time yet to try again."""
        self._began: float | None = None
        self._finishing = False
        self._rested = asyncio.Event()
        """There is nothing left to do, and nothing more will come."""

    @property
    def changing_s(self) -> float:
        """For so long the change that is on its way has been, 0.0 when none is."""
        return 0.0 if self._began is None else time.monotonic() - self._began

    async def in_turn(self, step: Callable[[], Awaitable[None]], *, first: bool = False) -> None:
        """Have `step` done when no other is. Raises StorageError once the disk has failed; if `first`, also what it
        fails with for a cause that passes, which others wait out."""
        if self._health.failed is not None:
            raise self._health.refusal()
        job = _Job(step, self._loop.create_future(), first)
        if first:
            self._jobs.appendleft(job)
        else:
            self._jobs.append(job)
        self._go_on()
        await job.done

    async def change(self, sql: str, parameters: Sequence[Any], pages: int) -> int:
        """One durable change, by whose turn it is, whose bytes fill so many `pages`. Answers how many rows it had."""
        before = self.connection.bare.total_changes
        self._began = time.monotonic()
        try:
            await self.connection.run(sql, parameters)
        except sqlite3.Error:
            # A statement in autocommit leaves nothing open; should SQLite think otherwise, nothing else may join.
            if self.connection.bare.in_transaction:
                await self.connection.run("ROLLBACK")
            raise
        finally:
            self._began = None
        rows = self.connection.bare.total_changes - before
        self._rows += rows
        self._pages += pages
        if self._pages + self._rows * self._row_frames >= CHECKPOINT_FRAMES:
            self._want_checkpoint()
        return rows

    def checkpointed(self, frames: int) -> None:
        """One was tried, and found so many frames, if that is known. However it has ended, the next try comes when as
        much again has been written, or nothing fits any more."""
        if self._rows and frames > 0:
            self._row_frames = min(max((frames - self._pages) / self._rows, _ROW_FRAMES_MIN), _ROW_FRAMES_MAX)
        self._rows = self._pages = 0
        self.checkpoint_due = False

    async def finish(self) -> None:
        """Do what is queued; nothing more comes."""
        self._finishing = True
        self._go_on()
        await self._rested.wait()

    def give_up(self) -> None:
        """Wait no longer for what is on its way."""
        if self._working is not None:
            self._working.cancel()

    def _want_checkpoint(self) -> None:
        self.checkpoint_due = True
        self._health.due.set()

    def _go_on(self) -> None:
        if self._working is not None:
            return
        if self._health.failed is not None or (self._finishing and not self._jobs):
            self._rested.set()
        elif self._jobs and (self._jobs[0].first or not self._waits):
            self._working = self._loop.create_task(self._work())

    async def _work(self) -> None:
        job = self._jobs.popleft()
        if not job.done.done():
            try:
                await job.step()
            except Exception as error:
                if not self._health.may_try_again(error):
                    # Where `_stop` finds who waits for it.
                    self._jobs.appendleft(job)
                    self._health.fail(error)
                elif job.first:
                    if not job.done.done():
                        job.done.set_exception(error)
                else:
                    # Behind what came meanwhile to make room for it.
                    self._jobs.insert(sum(each.first for each in self._jobs), job)
                    self.is_full = not datafile.is_busy(error)
                    self._waits = True
                    self._loop.call_later(health.RETRY_S, self._try_now)
                    # Perhaps the WAL can start over, which makes room in a file that need not grow.
                    self._want_checkpoint()
            else:
                # Of a checkpoint nobody hears whether it found any.
                self.is_full = self.is_full and job.first
                if not job.done.done():
                    if self._health.failed is None:
                        job.done.set_result(None)
                    else:
                        job.done.set_exception(self._health.refusal())
        self._working = None
        self._go_on()

    def _try_now(self) -> None:
        self._waits = False
        self._go_on()

    def _stop(self) -> None:
        while self._jobs:
            job = self._jobs.popleft()
            if not job.done.done():
                job.done.set_exception(self._health.refusal())
        self._go_on()
