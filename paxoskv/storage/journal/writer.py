"""Group commit: a row is written at once if the journal is idle, and rows that arrive meanwhile share the next write.

Commits are driven by callbacks. They are on the path of every write, where tasks and futures cost a third more CPU.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from paxoskv.core.errors import StorageError
from paxoskv.storage import errors, health
from paxoskv.storage.database.connection import Gate
from paxoskv.storage.health import Health
from paxoskv.storage.journal import durable, journal
from paxoskv.storage.journal.journal import Journal

GROUP_BYTES_MAX = 1 << 20
"""Maximum size of a group. A larger row forms a group of its own."""
SAMPLES = 1024
_REWIND_POLL_S: Final = 0.01

_ENCODER: Final = msgspec.msgpack.Encoder()


def _ignore(_sequence: int) -> None:
    """The default commit callback."""


class Writer:
    """Queues journal rows and keeps at most one commit in flight."""

    def __init__(self, path: Path, lock: int, found: Journal, gate: Gate, disk: Health) -> None:
        """Raises OSError if the journal cannot be opened for writing."""
        self.on_committed: Callable[[int], None] = _ignore
        self.observe_commit: Callable[[float], None] | None = None
        """Receives the duration of each commit in seconds."""
        self.journal = found
        self.is_full = False
        """Whether rows are waiting for disk space."""
        self.boundary = found.last_id
        """The id of the last record of the newest durable group."""

        self._health = disk
        disk.failure_hooks.append(self._stop)
        self._loop = asyncio.get_running_loop()
        self._file = durable.open_file(path, lock, gate, self._written)
        # The queue, as parallel lists.
        self._rows: list[bytes] = []
        self._sequences: list[int] = []
        self._rows_bytes = 0
        self._busy = False
        """Whether a commit is in flight."""
        self.is_blocked = False
        """Whether the current commit is waiting for `retry`."""
        self._drained = asyncio.Event()
        """Set when the writer has finished or failed."""
        # The commit in flight: its rows and sequence numbers, its record payloads, and the index of the next one.
        self._group: tuple[list[bytes], list[int]] = ([], [])
        self._parts: Sequence[bytes] = ()
        self._part = 0
        self._began: float | None = None

        self._commits = 0
        self._rows_committed = 0
        self._bytes_committed = 0
        self._commit_s: deque[float] = deque(maxlen=SAMPLES)

    def append(self, sequence: int, row: bytes) -> None:
        """Queue a row. Sequence numbers must increase."""
        if self._health.closing:
            raise StorageError("append after close")
        if self._health.failed is not None:
            # The driver has been notified and is exiting.
            return
        assert not self._sequences or sequence > self._sequences[-1], "sequences ascend"
        self._rows.append(row)
        self._sequences.append(sequence)
        self._rows_bytes += len(row)
        if not self._busy:
            self._commit()

    @property
    def writing_s(self) -> float:
        """The age in seconds of the write in flight, or 0.0 if there is none."""
        return 0.0 if self._began is None else time.monotonic() - self._began

    def status(self) -> dict[str, Any]:
        """Return commit statistics. Latencies cover the last SAMPLES commits."""
        times = sorted(self._commit_s)
        commits = max(1, self._commits)
        return {
            "journal_rows": self.journal.rows,
            "journal_bytes": self.journal.bytes,
            "journal_file_bytes": self.journal.extents * journal.EXTENT_BYTES,
            "journal_written_by": self._file.backend,
            "commits": self._commits,
            "commit_p50_ms": round(1e3 * times[len(times) // 2], 3) if times else 0.0,
            "commit_p99_ms": round(1e3 * times[len(times) * 99 // 100], 3) if times else 0.0,
            "rows_per_commit": round(self._rows_committed / commits, 2),
            "bytes_per_commit": round(self._bytes_committed / commits, 1),
            "queued_rows": len(self._rows),
        }

    async def rewind(self) -> None:
        """Move the newest record towards the start of the file, so that the end can be released."""
        # The record in flight, if any, already has its place.
        moved = self.journal.last_id + 2
        if not self.journal.rewind():
            return
        while self.boundary < moved and self._health.failed is None and not self._health.closing:
            if not self._busy:
                self._commit()  # An empty group.
            await asyncio.sleep(_REWIND_POLL_S)

    async def finish(self) -> None:
        """Commit the queued rows and close the file. If cancelled, the write in flight is the last."""
        self._start_next()
        try:
            await self._drained.wait()
        finally:
            self._file.close()

    def _start_next(self) -> None:
        """Start the next commit if the writer is idle and rows are queued."""
        if self._busy:
            return
        if self._health.failed is not None or (self._health.closing and not self._rows):
            self._drained.set()
        elif self._rows:
            self._commit()

    def _commit(self) -> None:
        self._busy = True
        rows, sequences, size = self._rows, self._sequences, self._rows_bytes
        count = len(rows)
        if size > GROUP_BYTES_MAX and count > 1:
            count, size = 1, len(rows[0])
            while count < len(rows) and size + len(rows[count]) <= GROUP_BYTES_MAX:
                size += len(rows[count])
                count += 1
        if count == len(rows):
            # Take the lists without copying them.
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
        """Write the next part of the current group."""
        part = self._parts[self._part]
        needed_extent = self.journal.needs_extent
        offset = self.journal.place(len(part))
        if self.journal.needs_extent and (offset is None or not needed_extent):
            self._health.maintenance_due.set()
        if offset is None:
            self._wait()
        else:
            self._began = time.monotonic()
            self._file.write(offset, self.journal.head(part, self._part, len(self._parts)), part)

    def _written(self, failure: OSError | None) -> None:
        if self._health.failed is not None:
            self._busy = False
            self._start_next()
        elif failure is not None:
            if self._health.is_retryable(failure):
                self.is_full = not errors.is_busy(failure)
                self._wait()
                self._loop.call_later(health.RETRY_S, self.retry)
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
        if self.observe_commit is not None:
            self.observe_commit(self._commit_s[-1])
        self._began = None
        self._commits += 1
        self._rows_committed += len(rows)
        self._parts = ()
        self.is_full = False
        self._busy = False
        if sequences:
            self.on_committed(sequences[-1])
        if self._rows or self._health.closing:
            # Work that is already scheduled runs first. Its row would otherwise just miss the next write.
            self._loop.call_soon(self._start_next)

    def _wait(self) -> None:
        self.is_blocked = True
        self._began = None

    def retry(self) -> None:
        """Resume a blocked commit, because space may now be available."""
        if self.is_blocked:
            self.is_blocked = False
            self._write()

    def _stop(self) -> None:
        if self.is_blocked:
            self.is_blocked = self._busy = False
        self._rows.clear()
        self._sequences.clear()
        self._rows_bytes = 0
        self._start_next()
