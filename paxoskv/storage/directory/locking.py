"""The lock that gives one process exclusive use of a data directory."""

import contextlib
import fcntl
import os
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from paxoskv.storage.directory.datafile import DIRECTORY_MODE, FILE_MODE, LOCK
from paxoskv.storage.errors import is_disk_full, refusal, refusal_of_error

_RELEASE_TIMEOUT_S: Final = 2.0
"""Maximum time to wait for the kernel to release the lock of a process that has exited."""
_RELEASE_POLL_S: Final = 0.02
_PROCESS_NONCE: Final = uuid.uuid4().hex
"""Distinguishes this process from others with the same pid, as is common in containers."""


def lock(directory: Path) -> int:
    """Create the directory if needed and lock it. Return the descriptor that holds the lock.

    Call this before touching the database: closing any descriptor of that file would drop the POSIX locks of a SQLite
    connection in this process. Raises StorageError if the directory is unusable or in use.
    """
    try:
        directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
    except FileExistsError:
        if not directory.exists():
            raise refusal(directory, "is a broken symbolic link", "Restore or mount its target.") from None
        raise refusal(directory, "is a file, not a directory", "Use another data directory.") from None
    except NotADirectoryError:
        raise refusal(directory, "is under a file, not a directory", "Use another data directory.") from None
    except OSError as error:
        raise refusal_of_error(directory, error) from error
    try:
        descriptor = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
    except OSError as error:
        raise refusal_of_error(directory / LOCK, error) from error
    try:
        _flock(descriptor)
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()} {_PROCESS_NONCE}".encode(), 0)
    except BlockingIOError:
        holder, nonce = _holder(descriptor)
        os.close(descriptor)
        if not _is_running(holder, nonce):
            raise refusal(
                directory,
                f"has a pending write from the process with pid {holder}, which has exited",
                "Check whether the disk is hung, and start again.",
            ) from None
        raise refusal(
            directory,
            f"is in use by the process with pid {holder}",
            "Stop that process, or use another data directory.",
        ) from None
    except OSError as error:
        # On a full disk the lock is still held; only the pid is missing from the file.
        if is_disk_full(directory, error):
            return descriptor
        os.close(descriptor)
        raise refusal_of_error(directory / LOCK, error) from error
    return descriptor


@contextlib.contextmanager
def lock_for_reading(directory: Path) -> Iterator[None]:
    """Keep nodes out of a directory without writing to it. Raises StorageError if one is running there."""
    if not (directory / LOCK).exists():
        yield
        return
    with (directory / LOCK).open("rb") as file:
        try:
            _flock(file.fileno(), fcntl.LOCK_SH)
        except BlockingIOError:
            pid, _ = _holder(file.fileno())
            raise refusal(directory, f"is in use by a running node with pid {pid}", "Stop it first.") from None
        yield


def _flock(descriptor: int, kind: int = fcntl.LOCK_EX) -> None:
    """Take the lock. Raises BlockingIOError if another process holds it."""
    remaining_s = _RELEASE_TIMEOUT_S
    while True:
        try:
            fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            if remaining_s <= 0 or _is_running(*_holder(descriptor)):
                raise
        else:
            return
        # The holder has exited, but its last write is in flight or the kernel is still cleaning up.
        time.sleep(_RELEASE_POLL_S)
        remaining_s -= _RELEASE_POLL_S


def _holder(descriptor: int) -> tuple[str, str]:
    """Return the pid and nonce in the lock file."""
    pid, _, nonce = os.pread(descriptor, 64, 0).decode("ascii", "replace").strip().partition(" ")
    return pid or "unknown", nonce


def _is_running(pid: str, nonce: str) -> bool:
    if pid == str(os.getpid()):
        return nonce == _PROCESS_NONCE
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return False
    except ValueError, OSError:
        pass
    return True


def unlock(descriptor: int) -> None:
    """Release the lock. Closing is not enough while another reference to the open file exists."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    os.close(descriptor)
