"""The strongest flush to stable storage that the platform and the file system offer."""

import errno
import fcntl
import os
from pathlib import Path
from typing import Final

_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})


def sync_all(descriptor: int) -> None:
    """Flush a file's data and metadata, or a directory's entries. Raises OSError."""
    if not _try_full_fsync(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Flush a file's data, skipping its timestamps where the platform can. Raises OSError."""
    if not _try_full_fsync(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_path(path: Path) -> None:
    """Open a file or directory and flush it. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync_all(descriptor)
    finally:
        os.close(descriptor)


def _try_full_fsync(descriptor: int) -> bool:
    """Flush the drive's cache too, which fsync on macOS does not. Return False where that is unsupported.

    An I/O error is raised, never retried with fsync: a second flush can report success for data that the first lost.
    """
    command = getattr(fcntl, "F_FULLFSYNC", None)
    if command is None:
        return False
    try:
        fcntl.fcntl(descriptor, command)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return False
        raise
    return True
