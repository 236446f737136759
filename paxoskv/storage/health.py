"""The failure state that all writers of one disk share."""

import asyncio
import sqlite3
from collections.abc import Callable
from pathlib import Path

from paxoskv.core.errors import StorageError
from paxoskv.storage import errors

RETRY_S = 0.25
"""Delay before retrying after a transient error."""


def _raise(error: BaseException) -> None:
    raise StorageError(f"the disk failed and no failure handler is set: {error}") from error


class Health:
    """Tracks whether the disk may still be written.

    A full disk is transient: nothing was written, and the write is retried. Any other error stops all writing for good,
    because the disk's contents are unknown after a failed fsync.
    """

    def __init__(self, path: Path) -> None:
        self.on_failed: Callable[[BaseException], None] = _raise
        self.failed: BaseException | None = None
        """The error that stopped all writing."""
        self.closing = False
        self.maintenance_due = asyncio.Event()
        """Wakes the maintenance task."""
        self.failure_hooks: list[Callable[[], None]] = []
        """Called synchronously on failure, before `on_failed`."""
        self.path = path

    def is_retryable(self, error: BaseException) -> bool:
        """Return whether the cause is transient and the write can be repeated."""
        # This includes a WAL index that cannot grow. The frames may then be in the WAL already, but they were not
        # acknowledged, and the retry overwrites them.
        return errors.is_retryable(self.path, error)

    def fail(self, error: BaseException) -> None:
        """Stop all writing and notify the driver, once."""
        if self.failed is not None:
            return
        reported = error
        if isinstance(error, sqlite3.Error):
            name = getattr(error, "sqlite_errorname", "")
            reported = StorageError(f"{self.path}: writing failed ({name}: {error})")
        elif isinstance(error, OSError):
            reported = StorageError(f"{error.filename or self.path}: writing failed ({error.strerror})")
        if reported is not error:
            reported.__cause__ = error
        self._end(reported)
        # Called from the loop, because a task would swallow an exception from the handler.
        asyncio.get_running_loop().call_soon(self.on_failed, reported)

    def abandon(self) -> None:
        """Stop all writing without notifying the driver, because `close` was cancelled."""
        if self.failed is None:
            self._end(StorageError("close was cancelled"))

    def _end(self, cause: BaseException) -> None:
        self.failed = cause
        for stop in self.failure_hooks:
            stop()

    def refusal(self) -> StorageError:
        """Return the error for a write attempted after a failure."""
        return StorageError(f"writes are disabled after a storage failure: {self.failed}")
