"""Durable writes in place, one at a time, that nobody has to wait for.

**Linux** has them without a thread of ours: an io_uring takes a write that goes past the page cache (O_DIRECT) and is
on the disk when it ends (O_DSYNC), and then becomes readable, which wakes the loop. What a file system cannot begin
without waiting, the kernel gives to a thread of its own. One of ours would have to be woken, to win the interpreter's
lock, to write, to sync, to win the lock again and to wake the loop, all of it on cores that have other things to do.
Refused: `io_submit(2)`, which is as quick, but a killed process keeps its connections for up to 70 ms then, and its
peers wait for as long.

**Elsewhere** a thread does it: on other systems, where the file system knows no O_DIRECT, and where io_uring is
forbidden, as in containers by default.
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
from paxoskv.storage.connection import Gate
from paxoskv.storage.journal import BLOCK_BYTES, PART_BYTES

# The same on all architectures but alpha.
_SETUP: Final = 425
_ENTER: Final = 426
_REGISTER: Final = 427
_FILES: Final = ctypes.c_long(2)
_NO_FILES: Final = ctypes.c_long(3)
# One mapping for both rings, and IORING_OP_WRITE.
_FEATURES: Final = 1 | 8
_ENTRIES_AT: Final = 0x10000000
_ENTRY: Final = struct.Struct("<B3xiQQI36x")
_WRITE: Final = 23
_COMPLETION: Final = struct.Struct("<QiI")
_NUMBER: Final = struct.Struct("<I")

IO_URING = sys.platform == "linux" and sys.byteorder == "little"
"""Whether to try."""
_GIVEN_UP: list[Any] = []
"""Writers with a write on its way that nobody waits for any more: its memory must not become another's."""


class DurableFile(Protocol):
    """A file that is written to in place."""

    way: str
    """How, for who asks why it is slow."""

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        """Begin to write both, one after the other, from a block's beginning. `ended` hears when they are on the disk,
        or what went wrong. Only one write at a time."""

    def close(self) -> None:
        """Take nothing more. What is on its way is written all the same, if the process lives on."""


Ended = Callable[[OSError | None], None]


def open_file(path: Path, lock: int, gate: Gate, ended: Ended) -> DurableFile:
    """The file at `path`, by the quickest way that there is. `ended` is called in the running loop. Raises OSError.

    As long as a write is on its way, the lock on the file descriptor `lock` stays, whatever becomes of the process.
    """
    if IO_URING:
        with contextlib.suppress(OSError):
            return DirectFile(path, lock, gate, ended)
    return ThreadedFile(path, gate, ended)


class DirectFile:
    """By an io_uring with room for one write."""

    way = "io_uring"

    def __init__(self, path: Path, lock: int, gate: Gate, ended: Ended) -> None:
        self._path = path
        self._gate = gate
        self._ended = ended
        self._busy = False
        self._size = 0
        """Of the write that is on its way."""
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
            # A killed process is gone before the disk has its last write. The ring is not, nor what it was told of.
            kept = ctypes.c_int(lock)
            self._call(ctypes.c_long(_REGISTER), ctypes.c_long(self._ring), _FILES, ctypes.byref(kept), one)
            # Left to the ring, it would keep the disk from being unmounted for a while after an orderly end, too.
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
        # The only entry there is.
        _NUMBER.pack_into(self._rings, array_at, 0)
        self._written = 0
        """How many writes there have been."""
        self._buffer = mmap.mmap(-1, PART_BYTES + BLOCK_BYTES)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        # Made once, since it is the same for each write.
        self._entering = (ctypes.c_long(_ENTER), ctypes.c_long(self._ring), one, none, none, None, none)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._ring, self._on_event)

    def write(self, offset: int, head: bytes, body: bytes) -> None:
        assert not self._busy, "one write at a time"
        self._busy = True
        begin, end = len(head), len(head) + len(body)
        self._buffer[:begin] = head
        self._buffer[begin:end] = body
        # Behind the end lies what was there before, up to the block's end.
        self._size = size = -(-end // BLOCK_BYTES) * BLOCK_BYTES
        _ENTRY.pack_into(self._entry, 0, _WRITE, self._file, offset, self._address, size)
        self._gate.when_open(self._begin)

    def close(self) -> None:
        self._loop.remove_reader(self._ring)
        if self._busy:
            _GIVEN_UP.append(self)
            return
        self._opened.close()

    def _begin(self) -> None:
        _NUMBER.pack_into(self._rings, self._tail_at, self._written + 1 & 0xFFFFFFFF)
        if self._syscall(*self._entering) != 1:
            # Not taken: the next one is the same entry again.
            self._loop.call_soon(self._end, self._error(ctypes.get_errno()))

    def _on_event(self) -> None:
        if _NUMBER.unpack_from(self._rings, self._end_at)[0] == self._written & 0xFFFFFFFF:
            return  # Woken for nothing.
        at = self._completions_at + (self._written & self._mask) * _COMPLETION.size
        _, result, _ = _COMPLETION.unpack_from(self._rings, at)
        self._written += 1
        _NUMBER.pack_into(self._rings, self._head_at, self._written & 0xFFFFFFFF)
        if result == self._size:
            self._end(None)
        elif result == -errno.ECANCELED:
            reason = "the kernel could start no thread for it; the disk is well, the limit on tasks is too low"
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
    """By a thread that writes and syncs."""

    way = "thread"

    def __init__(self, path: Path, gate: Gate, ended: Ended) -> None:
        self._path = path
        self._gate = gate
        self._ended = ended
        self._loop = asyncio.get_running_loop()
        self._file = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        self._writes: SimpleQueue[tuple[int, bytes] | None] = SimpleQueue()
        # A daemon, since Python waits at its exit for every thread that is none, and this one may hang in a hung disk.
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
                # Its traceback would hold the data.
                failure = error.with_traceback(None)
            # Up to a megabyte, which the next one may be long in coming to replace.
            del write, data
            try:
                self._loop.call_soon_threadsafe(self._ended, failure)
            except RuntimeError:
                break  # The loop is closed, and nobody waits any more.
        os.close(self._file)
