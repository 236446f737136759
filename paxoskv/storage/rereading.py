"""Tells damage from a passing read error. A verdict of damage is final, so it never rests on one read."""

import asyncio
import errno
import mmap
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import errors
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.database.schema import PAGE_BYTES

PAUSES_S = (0.02, 0.5)
"""The waits before the second and the third attempt."""


async def confirm[T](
    path: Path, connections: Sequence[Connection], attempt: Callable[[], Awaitable[T]], repeats_errors: bool = True
) -> T:
    """Run `attempt`, which reads `path` through `connections`. Repeat it with empty caches if the read goes wrong.

    An attempt that also syncs must not use `repeats_errors`: a second sync can succeed for data that the first lost.
    """
    has_failed_to_read = False
    for pause_s in PAUSES_S:
        try:
            return await attempt()
        except (Damaged, errors.ReadFailed) as error:
            has_failed_to_read = isinstance(error, errors.ReadFailed)
            if has_failed_to_read and not repeats_errors:
                raise
        await asyncio.sleep(pause_s)
        for connection in connections:
            await connection.empty_cache()
    try:
        return await attempt()
    except Damaged as error:
        if has_failed_to_read:
            raise errors.read_failed(path, "reads give varying results") from error
        # SQLite reports EIO as corruption, so check that the device answers at all. Closing the file drops SQLite's
        # POSIX locks, which is harmless only now that either error ends the node.
        probe = partial(read_uncached, path, 0, PAGE_BYTES)
        try:
            await (connections[0].call(probe) if connections else asyncio.to_thread(probe))
        except OSError as cause:
            raise errors.read_failed(path, cause.strerror) from cause
    # The device may have recovered just before the probe, so the verdict needs a bad read after it too.
    for connection in connections:
        await connection.empty_cache()
    await attempt()
    raise errors.read_failed(path, "reads give varying results")


def read_uncached(path: Path, offset: int, size: int) -> bytes:
    """Read whole blocks, past the page cache where the file system can. Raises OSError.

    A cached read that races with one of the journal's direct writes could also leave an outdated page in the cache.
    """
    try:
        return _read(path, offset, size, getattr(os, "O_DIRECT", 0))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    return _read(path, offset, size, 0)


def _read(path: Path, offset: int, size: int, flags: int) -> bytes:
    with open(os.open(path, os.O_RDONLY | flags), "rb", buffering=0) as file, mmap.mmap(-1, size) as aligned:
        file.seek(offset)
        count = file.readinto(aligned) or 0
        if count < min(size, os.fstat(file.fileno()).st_size - offset):
            raise OSError(errno.EIO, f"only {count} of {size} bytes were read")
        return aligned[:count]
