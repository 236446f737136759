"""What storage assumes about SQLite, the operating system and the file system."""

import errno
import fcntl
import os
import sqlite3
import stat
from unittest.mock import Mock

import pytest

from paxoskv.core.errors import ConfigurationError
from paxoskv.storage import fsync
from paxoskv.storage.journal import durable


def emulate_macos(monkeypatch, error=None):
    """Offer F_FULLFSYNC, failing with `error`, and no fdatasync. Return spies on the full and the plain fsync."""
    full, plain = Mock(side_effect=error and OSError(error, os.strerror(error))), Mock(wraps=os.fsync)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", plain)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(durable, "IO_URING", False)
    return full, plain


@pytest.mark.parametrize("error", [None, errno.ENOTSUP, errno.EINVAL, errno.ENOTTY])
async def test_plain_fsync_is_used_only_where_full_fsync_is_unsupported(
    sqlite_kit, record_callbacks, monkeypatch, error
):
    full, plain = emulate_macos(monkeypatch, error)
    storage = await sqlite_kit.open()
    at_start = full.call_count
    reports = record_callbacks(storage)
    storage.append(1, b"row")
    await reports.until_committed(1)
    assert full.call_count == at_start + 1
    assert plain.call_count == (full.call_count if error else 0)


@pytest.mark.parametrize("sync", [fsync.sync_all, fsync.sync_data])
def test_an_io_error_from_full_fsync_is_not_hidden_by_a_retry(monkeypatch, tmp_path, sync):
    _, plain = emulate_macos(monkeypatch, errno.EIO)
    with (tmp_path / "file").open("wb") as file, pytest.raises(OSError, match=os.strerror(errno.EIO)):
        sync(file.fileno())
    assert not plain.called


async def test_an_old_sqlite_is_reported_before_anything_is_created(sqlite_kit, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 31, 1))
    with pytest.raises(ConfigurationError, match=r"needs SQLite 3\.33\.0 or newer.*3\.31\.1"):
        await sqlite_kit.open()
    assert not sqlite_kit.folder.exists()


async def test_new_data_is_private_whatever_the_umask(sqlite_kit):
    previous = os.umask(0)
    try:
        await sqlite_kit.open()
    finally:
        os.umask(previous)
    assert stat.S_IMODE(sqlite_kit.folder.stat().st_mode) == 0o700
    assert [stat.S_IMODE(path.stat().st_mode) for path in sqlite_kit.folder.iterdir()] == [0o600] * 6


async def test_a_fresh_volume_is_used_and_keeps_its_mode(sqlite_kit):
    (sqlite_kit.folder / "lost+found").mkdir(parents=True)
    sqlite_kit.folder.chmod(0o750)
    assert (await sqlite_kit.open()).incarnation == 1
    assert stat.S_IMODE(sqlite_kit.folder.stat().st_mode) == 0o750
