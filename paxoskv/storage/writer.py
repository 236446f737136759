"""Group commit: rows that arrive while a commit is on its way, or within a few rounds of the loop, share the next one.

**A commit is nobody's task.** Every write waits for one, on every node. So the word of `durable` comes as a callback:
through a task, a coroutine and futures a commit took a third more of the processor.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from paxoskv.core.errors import StorageError
from paxoskv.storage import datafile, durable, health, journal
from paxoskv.storage.connection import Gate
from paxoskv.storage.health import Health
from paxoskv.storage.journal import Journal

GROUP_BYTES_MAX = 1 << 20
"""Bounds a group, and with it what is written at a time. One row beyond it still is a group of its own."""
SAMPLES = 1024

_ENCODER: Final = msgspec.msgpack.Encoder()


def _ignore(_sequence: int) -> None:
    """Nobody asked to be told."""


class Writer:
    """The queue of the journal's rows, and the commit that is on its way."""

    def __init__(self, path: Path, lock: int, found: Journal, gate: Gate, disk: Health) -> None:
        """Raises OSError when the journal's file cannot be written."""
        self.on_committed: Callable[[int], None] = _ignore
        self.journal = found
        self.is_full = False
        """The rows wait for room."""
        self.boundary = found.last_id
        """The last record of the newest group that is on the disk."""

        self._health = disk
        disk.stops.append(self._stop)
        self._loop = asyncio.get_running_loop()
        self._file = durable.open_file(path, lock, gate, self._written)
        # The queue, as two columns.
        self._rows: list[bytes] = []
        self._sequences: list[int] = []
        self._rows_bytes = 0
        self._busy = False
        """A commit is on its way, or gathers."""
        self.waits = False
        """What is on its way waits for room, until `try_now`."""
        self._rested = asyncio.Event()
        """There is nothing left to do, and nothing more will come."""
        # What is on its way: its rows and their sequences, what of it is written one after the other, and how far it
        # is.
        self._group: tuple[list[bytes], list[int]] = ([], [])
        self._parts: Sequence[bytes] = ()
        self._part = 0
        self._began: float | None = None

        self._commits = 0
        self._rows_committed = 0
        self._bytes_committed = 0
        self._commit_s: deque[float] = deque(maxlen=SAMPLES)

    # What is asked of it

    def append(self, sequence: int, row: bytes) -> None:
        """Queue a row of the journal; sequences ascend."""
        if self._health.closing:
            raise StorageError("append after close")
        if self._health.failed is not None:
            # The driver has been told, and is on its way out.
            return
        assert not self._sequences or sequence > self._sequences[-1], "sequences ascend"
        self._rows.append(row)
        self._sequences.append(sequence)
        self._rows_bytes += len(row)
        if not self._busy:
            self._go_on()

    @property
    def writing_s(self) -> float:
        """For so long the write that is on its way has been, 0.0 when none is."""
        return 0.0 if self._began is None else time.monotonic() - self._began

    def status(self) -> dict[str, Any]:
        """Of commits; times in milliseconds, over the last 1,024 of them."""
        times = sorted(self._commit_s)
        commits = max(1, self._commits)
        return {
            "journal_rows": self.journal.rows,
            "journal_bytes": self.journal.bytes,
            "journal_file_bytes": self.journal.extents * journal.EXTENT_BYTES,
            "journal_written_by": self._file.way,
            "commits": self._commits,
            "commit_p50_ms": round(1e3 * times[len(times) // 2], 3) if times else 0.0,
            "commit_p99_ms": round(1e3 * times[len(times) * 99 // 100], 3) if times else 0.0,
            "rows_per_commit": round(self._rows_committed / commits, 2),
            "bytes_per_commit": round(self._bytes_committed / commits, 1),
            "queued_rows": len(self._rows),
        }

    async def finish(self) -> None:
        """Commit what is queued; nothing more comes. When cancelled, what is on its way is the last."""
        self._go_on()
        try:
            await self._rested.wait()
        finally:
            self._file.close()

    # One commit after the other

    def _go_on(self) -> None:
        """Begin the next commit, if there is something to commit."""
        if self._busy:
            return
        if self._health.failed is not None or (self._health.closing and not self._rows):
            self._rested.set()
        elif self._rows:
            self._busy = True
            self._commit()

    def _commit(self) -> None:
        rows, sequences, size = self._rows, self._sequences, self._rows_bytes
        count = len(rows)
        if size > GROUP_BYTES_MAX and count > 1:
            count, size = 1, len(rows[0])
            while count < len(rows) and size + len(rows[count]) <= GROUP_BYTES_MAX:
                size += len(rows[count])
                count += 1
        if count == len(rows):
            # The columns themselves are taken, not copied.
            self._rows, self._sequences, self._rows_bytes = [], [], 0
        else:
            self._rows, self._sequences = rows[count:], sequences[count:]
            self._rows_bytes -= size
            rows, sequences = rows[:count], sequences[:count]
        self._group = (rows, sequences)
        self._parts = journal.parts_of(_ENCODER.encode(rows))
        self._part = 0
        self._write()

    def _write(self) -> None:
        """The next part of the group."""
        part = self._parts[self._part]
        was_short = self.journal.is_short
        offset = self.journal.place(len(part))
        if self.journal.is_short and (offset is None or not was_short):
            self._health.due.set()
        if offset is None:
            self._wait()
        else:
            self._began = time.monotonic()
            self._file.write(offset, self.journal.head(part, self._part, len(self._parts)), part)

    def _written(self, failure: OSError | None) -> None:
        if self._health.failed is not None:
            self._busy = False
            self._go_on()
        elif failure is not None:
            if self._health.may_try_again(failure):
                self.is_full = not datafile.is_busy(failure)
                self._wait()
                self._loop.call_later(health.RETRY_S, self.try_now)
            else:
                self._busy = False
                self._health.fail(failure)
        else:
            size = len(self._parts[self._part])
            self.journal.add(size)
            self._bytes_committed += size
            self._part += 1
            if self._part < len(self._parts):
                self._write()
            else:
                self._committed()

    def _committed(self) -> None:
        (rows, sequences), self._group = self._group, ([], [])
        self.boundary = self.journal.last_id
        assert self._began is not None
        self._commit_s.append(time.monotonic() - self._began)
        self._began = None
        self._commits += 1
        self._rows_committed += len(rows)
        self._parts = ()
        self.is_full = False
        self._busy = False
        if self._rows or self._health.closing:
            self._go_on()
        self.on_committed(sequences[-1])

    def _wait(self) -> None:
        self.waits = True
        self._began = None

    def try_now(self) -> None:
        """Perhaps there is room by now."""
        if self.waits:
            self.waits = False
            self._write()

    def _stop(self) -> None:
        if self.waits:
            self.waits = self._busy = False
        self._rows.clear()
        self._sequences.clear()
        self._rows_bytes = 0
        self._go_on()
