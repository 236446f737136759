"""Classifies errors from SQLite and the operating system, and builds messages that name the file and a remedy."""

import errno
import os
import sqlite3
import tempfile
from pathlib import Path
from typing import Any

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage.database.schema import PAGE_BYTES

RESTORE_OR_REPLACE = (
    "Restore the intact data directory (an older copy is unsafe: it lacks recent votes). Otherwise keep this node "
    "stopped and replace it (docs/guides/scale.md in the paxoskv source); the cluster stays available while a "
    "majority is up. If no majority is left, use `paxoskv salvage --skip-damaged` "
    "(docs/guides/recover.md in the paxoskv source)."
)
PROBABLY_A_BUG = f"Its checksums are right, so suspect a bug or another release. {RESTORE_OR_REPLACE}"
"""The remedy for intact bytes that cannot be used. A replacement might fail alike, so `--rejoin` makes none."""
# Findings that compare the files with what the running node knows, which no later check can repeat.
DISK_DIFFERS = "the disk does not hold what was written"
METADATA_DIFFERS = "its metadata is not what was written"


class Unusable(StorageError):
    """Files are missing, truncated or malformed. That sets no mark, because an unfinished copy looks the same."""


class NeedsNewerRelease(StorageError):
    """A later release has written the directory. That is not damage, so no tool may skip it or read around it."""


class ReadFailed(StorageError):
    """The device has reported an error. That proves nothing about the data, and a later start may succeed."""


class DiskFull(StorageError):
    """A write needs more space."""


class Unopenable(Damaged):
    """SQLite rejects the database before its files are known to be complete. An unfinished copy looks the same."""


class LeftoverWal(Unopenable):
    """The database is intact, but its WAL is that of another copy. The remedy is a new copy, never a replacement."""


class DamagedWal(Damaged):
    """SQLite cannot read the WAL's later commits, but `damaged_wal` may."""


def damaged(path: Path, finding: str) -> Damaged:
    """Return the error for wrong contents. A node acts on it only after `rereading.confirm`."""
    return Damaged(f"{path} is damaged ({finding}). {RESTORE_OR_REPLACE}")


def read_failed(path: Path, cause: object) -> ReadFailed:
    """Return the error for an I/O error."""
    return ReadFailed(
        f"{path} cannot be used ({cause}). Check the disk and the system log, and start again. "
        "If the error persists, replace this node (docs/guides/scale.md in the paxoskv source)."
    )


def refusal(path: Path, what: str, remedy: str = RESTORE_OR_REPLACE) -> StorageError:
    """Return the error for an unusable file. `what` continues a sentence that starts with the path.

    Without a `remedy`, the only ones are the intact files or a replacement of the node, and the error is `Unusable`.
    """
    return (Unusable if remedy == RESTORE_OR_REPLACE else StorageError)(f"{path} {what}. {remedy}")


def without_remedy(error: StorageError) -> str:
    """Return the message without the advice for the operator of a node."""
    return str(error).removesuffix(RESTORE_OR_REPLACE).rstrip(". ")


def damaged_row(path: Path, table: str, row: str) -> StorageError:
    """Return the error for a checksum mismatch."""
    return damaged(path, f"the checksum of {row} in its table {table} is wrong")


def describe_key(key: Any) -> str:
    """Return a short description of a key for error messages."""
    return f"key {key[:64]!r}{'...' if len(key) > 64 else ''}" if type(key) is bytes else "a key"


def is_disk_full(path: Path, error: BaseException) -> bool:
    """Return whether `error` means that the disk holding `path` is full or over quota."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    code = getattr(error, "sqlite_errorcode", 0)
    if code == sqlite3.SQLITE_IOERR_WRITE:
        # This is a failing disk or an exceeded quota. SQLite hides the errno, so probe with another write.
        return _probe_disk_full(path.parent)
    if code == sqlite3.SQLITE_IOERR_SHMSIZE:
        # The WAL index could not grow. SQLite hides the errno, so check the free space.
        disk = os.statvfs(path.parent)
        return disk.f_bavail * disk.f_frsize < 1 << 20
    return bool(code & 0xFF == sqlite3.SQLITE_FULL)


def _probe_disk_full(directory: Path) -> bool:
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            probe.write(bytes(PAGE_BYTES))
    except OSError as error:
        return is_disk_full(directory, error)
    return False


def is_busy(error: BaseException) -> bool:
    """Return whether another program has locked the file, or the kernel is temporarily out of resources."""
    if isinstance(error, OSError):
        return error.errno == errno.EAGAIN
    return bool(getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY)


def is_shortage(error: BaseException | None) -> bool:
    """Return whether a read lacked a lock, a file descriptor or memory, which says nothing about the disk."""
    if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
        return True
    return error is not None and is_busy(error)


def is_corrupt(error: BaseException) -> bool:
    """Return whether SQLite has rejected a page. It also says so of a page that it could not read."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def is_retryable(path: Path, error: BaseException) -> bool:
    """Return whether the cause is transient and the write certainly had no effect."""
    return is_busy(error) or is_disk_full(path, error)


def refusal_of_error(path: Path, error: BaseException) -> StorageError:
    """Translate an error from SQLite or the operating system."""
    if is_disk_full(path, error):
        name = getattr(error, "sqlite_errorname", "") or getattr(error, "strerror", "")
        return DiskFull(f"{path} cannot be written, the disk is full ({name}). Free some space and start again.")
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", 0)
        name = getattr(error, "sqlite_errorname", "") or type(error).__name__
        primary = code & 0xFF
        if is_corrupt(error):
            return damaged(path, f"{name}: {error}")
        if primary == sqlite3.SQLITE_IOERR:
            return read_failed(path, f"{name}: {error}")
        if primary == sqlite3.SQLITE_ERROR:
            return refusal(path, f"is damaged ({name}: {error})")
        if primary in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM):
            return refusal(
                path,
                f"cannot be opened for writing ({name}: {error})",
                "Give this process write access to the file and its directory, or use another data directory.",
            )
        if primary == sqlite3.SQLITE_BUSY:
            return refusal(path, f"is locked by another program ({name})", "Stop that program and start again.")
        return refusal(
            path, f"cannot be used ({name}: {error})", "Check the disk and the system log. " + RESTORE_OR_REPLACE
        )
    if isinstance(error, OSError) and error.errno in (errno.EIO, errno.ETIMEDOUT):
        return read_failed(path, error.strerror)
    if isinstance(error, PermissionError):
        return refusal(
            path,
            f"may not be used by this process ({error.strerror})",
            "Give this process read and write access, or use another data directory.",
        )
    if isinstance(error, OSError):
        return refusal(
            path, f"cannot be used ({error.strerror or error})", "Fix the cause, or use another data directory."
        )
    return refusal(path, f"cannot be used ({error!r})", "Check the disk and the system log.")
