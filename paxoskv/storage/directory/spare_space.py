"""A file that holds disk space back, so that a node can start on a full disk.

A start must store its incarnation, for which SQLite needs its WAL index and a few WAL frames. The space is released in
small pieces, and only when one of those steps has failed, because checkpoints and other programs take what is left.
"""

import asyncio
import contextlib
import os
import shutil
import sqlite3
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from paxoskv.storage import errors, fsync

FILE: Final = "spare-space"
BYTES: Final = 2 << 20
_PIECE_BYTES: Final = 16 << 10
_FILE_MODE: Final = 0o600


def refill(directory: Path) -> None:
    """Bring the file to its full size, as far as the disk has room. A node also runs without it."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK | os.O_NOFOLLOW
    with contextlib.suppress(OSError), open(os.open(directory / FILE, flags, _FILE_MODE), "ab", buffering=0) as file:
        if (missing := BYTES - file.tell()) > 0:
            file.write(bytes(missing))


def refill_if_roomy(directory: Path) -> None:
    """Like `refill`, but leave the last free space to the running node."""
    with contextlib.suppress(OSError):
        if shutil.disk_usage(directory).free >= 2 * BYTES:
            refill(directory)


def release(directory: Path) -> bool:
    """Free one piece, and return whether there was any."""
    try:
        with open(os.open(directory / FILE, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW), "wb") as file:
            size = os.fstat(file.fileno()).st_size
            file.truncate(max(size - _PIECE_BYTES, 0))
            # A journaling file system reuses the blocks only after a commit.
            fsync.sync_all(file.fileno())
    except OSError:
        return False
    return size > 0


async def use_for[T](path: Path, step: Callable[[], Awaitable[T]]) -> T:
    """Run a step on the database at `path`. While the disk is too full for it, release space and repeat it."""
    while True:
        try:
            return await step()
        except (errors.DiskFull, sqlite3.Error) as error:
            is_full = isinstance(error, errors.DiskFull) or errors.is_disk_full(path, error)
            if not (is_full and await asyncio.to_thread(release, path.parent)):
                raise
