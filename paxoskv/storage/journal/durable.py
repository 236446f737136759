"""Asynchronous, durable, in-place writes to the journal, one at a time.

On Linux, an io_uring performs an O_DIRECT | O_DSYNC write and wakes the event loop when it is durable. This saves two
thread wakeups and two GIL handoffs per commit. `io_submit(2)` is as fast, but keeps a killed process's sockets open for
up to 70 ms, which delays failover.

A thread does the writes on other systems, on file systems without O_DIRECT, and where io_uring is disabled, as it is by
default in containers.
"""

import asyncio
import contextlib
import ctypes
import errno
import mmap
import os
import struct
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, Protocol

from paxoskv.storage import fsync
from paxoskv.storage.database.connection import Gate
from paxoskv.storage.journal.journal import BLOCK_BYTES, PART_BYTES

# System call numbers, the same on all architectures except Alpha.
_SETUP: Final = 425
_ENTER: Final = 426
_REGISTER: Final = 427
_FILES: Final = ctypes.c_long(2)
_NO_FILES: Final = ctypes.c_long(3)
# Required kernel features: a single mapping for both rings, and IORING_OP_WRITE.
_FEATURES: Final = 1 | 8
_ENTRIES_AT: Final = 0x10000000
_ENTRY: Final = struct.Struct("<B3xiQQI36x")
_WRITE: Final = 23
_COMPLETION: Final = struct.Struct("<QiI")
_NUMBER: Final = struct.Struct("<I")

IO_URING = sys.platform == "linux" and sys.byteorder == "little" and os.environ.get("PAXOSKV_IO_URING") != "0"
"""Whether to try io_uring first."""
_ABANDONED: list[Any] = []
"""Files closed with a write in flight. The kernel may still read their buffers, so they are never freed."""


class DurableFile(Protocol):
    """A preallocated file that is overwritten in place."""

    backend: str
    """The name of the implementation, for the node's status."""

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        """Start writing `head` and `body` at a block-aligned offset. Only one write may be in flight.

        The completion callback gets None once the data is durable, or the error.
        """

    def close(self) -> None:
        """Stop accepting writes. A write in flight still completes."""


OnComplete = Callable[[OSError | None], None]


def open_file(path: Path, lock: int, gate: Gate, ended: OnComplete) -> DurableFile:
    """Open `path` with the fastest available backend. `ended` is called on the running loop. Raises OSError.

    The lock on the descriptor `lock` stays held while a write is in flight, even if the process is killed.
    """
    if IO_URING:
        with contextlib.suppress(OSError):
            return DirectFile(path, lock, gate, ended)
    return ThreadedFile(path, gate, ended)


class DirectFile:
    """Writes through an io_uring with a single submission entry."""

    backend = "io_uring"

    def __init__(self, path: Path, lock: int, gate: Gate, ended: OnComplete) -> None:
        self._path = path
        self._gate = gate
        self._ended = ended
        self._busy = False
        self._size = 0
        """Length of the write in flight."""
        self._syscall = ctypes.CDLL(None, use_errno=True).syscall
        self._syscall.restype = ctypes.c_long
        parameters = ctypes.create_string_buffer(120)
        none, one = ctypes.c_long(0), ctypes.c_long(1)
        with contextlib.ExitStack() as opened:
            self._ring = self._call(ctypes.c_long(_SETUP), one, parameters)
            opened.callback(os.close, self._ring)
            words = struct.unpack("<30I", parameters.raw)
            if words[5] & _FEATURES != _FEATURES:
                raise self._error(errno.ENOSYS)
            # A write can outlive a killed process. Registering the lock with the ring keeps it held until then.
            kept = ctypes.c_int(lock)
            self._call(ctypes.c_long(_REGISTER), ctypes.c_long(self._ring), _FILES, ctypes.byref(kept), one)
            # Ring teardown is asynchronous, so a file left registered would briefly block unmounting.
            opened.callback(self._syscall, ctypes.c_long(_REGISTER), ctypes.c_long(self._ring), _NO_FILES, None, none)
            self._file = os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC | os.O_CLOEXEC)
            opened.callback(os.close, self._file)
            self._tail_at, array_at = words[11], words[16]
            self._head_at, self._end_at, self._completions_at = words[20], words[21], words[25]
            self._mask = words[1] - 1
            size = max(array_at + _NUMBER.size, self._completions_at + words[1] * _COMPLETION.size)
            self._rings = opened.enter_context(mmap.mmap(self._ring, size))
            self._entry = opened.enter_context(mmap.mmap(self._ring, _ENTRY.size, offset=_ENTRIES_AT))
            self._opened = opened.pop_all()
        # Every submission uses entry 0.
        _NUMBER.pack_into(self._rings, array_at, 0)
        self._written = 0
        """The number of completed writes."""
        self._buffer = mmap.mmap(-1, PART_BYTES + BLOCK_BYTES)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        # The arguments of io_uring_enter are the same for every write.
        self._entering = (ctypes.c_long(_ENTER), ctypes.c_long(self._ring), one, none, none, None, none)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._ring, self._on_event)

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        assert not self._busy, "one write at a time"
        self._busy = True
        begin, end = len(head), len(head) + len(body)
        self._buffer[:begin] = head
        self._buffer[begin:end] = body
        # The last block is padded with whatever the buffer held before.
        self._size = size = -(-end // BLOCK_BYTES) * BLOCK_BYTES
        _ENTRY.pack_into(self._entry, 0, _WRITE, self._file, offset, self._address, size)
        self._gate.when_open(self._begin)

    def close(self) -> None:
        self._loop.remove_reader(self._ring)
        if self._busy:
            _ABANDONED.append(self)
            return
        self._opened.close()

    def _begin(self) -> None:
        _NUMBER.pack_into(self._rings, self._tail_at, self._written + 1 & 0xFFFFFFFF)
        if self._syscall(*self._entering) != 1:
            # The kernel did not consume the entry, so the next write reuses it.
            self._loop.call_soon(self._end, self._error(ctypes.get_errno()))

    def _on_event(self) -> None:
        if _NUMBER.unpack_from(self._rings, self._end_at)[0] == self._written & 0xFFFFFFFF:
            return  # Spurious wakeup.
        at = self._completions_at + (self._written & self._mask) * _COMPLETION.size
        _, result, _ = _COMPLETION.unpack_from(self._rings, at)
        self._written += 1
        _NUMBER.pack_into(self._rings, self._head_at, self._written & 0xFFFFFFFF)
        if result == self._size:
            self._end(None)
        elif result == -errno.ECANCELED:
            reason = "the kernel could not start an I/O thread; the limit on tasks is too low"
            self._end(OSError(errno.ECANCELED, reason, str(self._path)))
        elif result < 0:
            self._end(self._error(-result))
        else:
            self._end(OSError(errno.EIO, f"only {result} of {self._size} bytes were written", str(self._path)))

    def _end(self, failure: OSError | None) -> None:
        self._busy = False
        self._ended(failure)

    def _call(self, *arguments: Any) -> int:
        result: int = self._syscall(*arguments)
        if result < 0:
            raise self._error(ctypes.get_errno())
        return result

    def _error(self, number: int) -> OSError:
        return OSError(number, os.strerror(number), str(self._path))


class ThreadedFile:
    """Writes and syncs on a worker thread."""

    backend = "thread"

    def __init__(self, path: Path, gate: Gate, ended: OnComplete) -> None:
        self._path = path
        self._gate = gate
        self._ended = ended
        self._loop = asyncio.get_running_loop()
        self._file = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        self._writes: SimpleQueue[tuple[int, bytes] | None] = SimpleQueue()
        # A daemon thread, so that a hung disk cannot keep the process alive.
        threading.Thread(target=self._serve, name="journal", daemon=True).start()

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        self._writes.put((offset, head + body))

    def close(self) -> None:
        self._writes.put(None)

    def _serve(self) -> None:
        while write := self._writes.get():
            offset, data = write
            self._gate.wait()
            failure: OSError | None = None
            try:
                if (written := os.pwrite(self._file, data, offset)) != len(data):
                    raise OSError(errno.EIO, f"only {written} of {len(data)} bytes were written")
                fsync.sync_data(self._file)
            except OSError as error:
                error.filename = str(self._path)
                # The traceback would keep the data in memory.
                failure = error.with_traceback(None)
            # Free up to a megabyte before waiting for the next write.
            del write, data
            try:
                self._loop.call_soon_threadsafe(self._ended, failure)
            except RuntimeError:
                break  # The event loop is closed.
        os.close(self._file)
