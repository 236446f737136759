"""An unusable database is refused with a clear error and left unchanged."""

import contextlib
import os
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage import fsync, sqlite
from paxoskv.storage.database import schema
from paxoskv.storage.directory import datafile, integrity
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 18)


@pytest.fixture
async def folder(tmp_path: Path) -> Path:
    """A cleanly closed data directory with 50 rows and 200 records."""
    storage = await SqliteStorage.open(tmp_path / "data", NODE)
    for sequence in range(50):
        storage.append(sequence, bytes(2000))
    await storage.write_records([(b"%d-%d" % (a, b), bytes(500)) for a in range(50) for b in range(4)])
    await storage.close()
    return tmp_path / "data"


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.name != datafile.LOCK}


def alter(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def execute(path: Path, *statements: str) -> None:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        for statement in statements:
            connection.execute(statement)
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def set_metadata(path: Path, name: str, value: int | str) -> None:
    """Write a row of `meta` with a valid checksum."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(*schema.upsert_meta({name: value}))
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def garbage_in_the_middle(path: Path) -> None:
    for page in range(3, path.stat().st_size // 4096, 2):
        alter(path, page * 4096, os.urandom(4096))


def only_the_wal_is_left(path: Path) -> None:
    path.rename(path.with_name("paxoskv.db-wal"))
    path.with_name(datafile.JOURNAL).unlink()


def foreign_database(path: Path) -> None:
    path.unlink()
    execute(path, "CREATE TABLE theirs (x)")


CASES: dict[str, tuple[Callable[[Path], Any], str]] = {
    "no SQLite file": (lambda path: path.write_bytes(b"hello" * 1000), "is not a SQLite file"),
    "a damaged header": (lambda path: alter(path, 0, b"x"), "is not a SQLite file"),
    "empty": (lambda path: os.truncate(path, 0), "is empty"),
    "cut within the header": (lambda path: os.truncate(path, 60), "is truncated"),
    "cut in the middle": (lambda path: os.truncate(path, path.stat().st_size // 2), "is damaged"),
    "cut to its first page": (lambda path: os.truncate(path, 4096), "is damaged"),
    "garbage pages": (garbage_in_the_middle, "is damaged"),
    "only the WAL is left": (only_the_wal_is_left, "is missing, but paxoskv.db-wal exists"),
    "another program's": (foreign_database, "another program"),
    "a newer format": (lambda path: execute(path, "PRAGMA user_version = 99"), "has format 99, newer"),
    "an older format": (
        lambda path: execute(path, "PRAGMA user_version = 1"),
        "has format 1, and the oldest supported format is 9",
    ),
    "a format that the metadata contradicts": (lambda path: execute(path, "PRAGMA user_version = 9"), "is damaged"),
    "a table is missing": (lambda path: execute(path, "DROP TABLE records"), "lacks the tables records"),
    "no uuid": (lambda path: execute(path, "DELETE FROM meta WHERE name = 'uuid'"), "lacks the metadata entry uuid"),
    "another cluster": (
        lambda path: set_metadata(path, "cluster", "c-9"),
        "belongs to cluster 'c-9'",
    ),
    "another node": (
        lambda path: set_metadata(path, "node", 9),
        "belongs to node 9",
    ),
    "another mode": (
        lambda path: set_metadata(path, "mode", "raft"),
        "belongs to mode 'raft'",
    ),
    "a folder": (lambda path: (path.unlink(), path.mkdir()), "is not a regular file"),
    "only the journal is left": (lambda path: path.unlink(), "is missing, but paxoskv.journal exists"),
}

REMEDIES = ("replace it", "use another data directory", "Use another data directory", "Run the")


@pytest.mark.parametrize("case", CASES)
async def test_an_unusable_file_is_refused_untouched(folder: Path, case: str) -> None:
    damage, what = CASES[case]
    damage(folder / datafile.FILE)
    files = {name for name in os.listdir(folder) if name != datafile.LOCK}
    before = contents(folder) if case != "a folder" else {}
    for _ in range(2):
        with pytest.raises(StorageError) as refused:
            await SqliteStorage.open(folder, NODE)
        message = str(refused.value)
        assert str(folder / datafile.FILE) in message
        assert what in message
        assert any(remedy in message for remedy in REMEDIES), message
        assert message.endswith(".")
        assert len(message.splitlines()) == 1, "the log's last line must hold the whole message"
        assert {name for name in os.listdir(folder) if name != datafile.LOCK} == files
        if before:
            assert contents(folder) == before


async def test_a_refusal_leaves_the_wal_untouched(folder: Path, tmp_path: Path) -> None:
    """Closing a writable connection would checkpoint into another node's database."""
    storage = await SqliteStorage.open(folder, NODE)
    storage.append(1, b"row")
    await storage.remember_peer(2, "uuid")
    crashed = tmp_path / "crashed"
    crashed.mkdir()
    for name in ("paxoskv.db", "paxoskv.db-wal", "paxoskv.journal"):
        (crashed / name).write_bytes((folder / name).read_bytes())
    await storage.close()
    before = contents(crashed)
    with pytest.raises(StorageError, match="belongs to node 1"):
        await SqliteStorage.open(crashed, Identity("cluster-1", 2, "paxos", (1, 2, 3)))
    after = contents(crashed)
    after.pop("paxoskv.db-shm", None)  # The WAL index is rebuilt at every start.
    assert after == before


async def test_an_older_file_epoch_is_refused(folder: Path) -> None:
    storage = await SqliteStorage.open(folder, NODE)
    await storage.remember(lambda membership: membership.joined(founding=True).with_file_epoch(2))
    await storage.close()
    with pytest.raises(StorageError, match=r"paxoskv\.db .*epoch 2,"):
        await SqliteStorage.open(folder, NODE)


async def test_a_corrupt_page_found_at_run_time_is_reported(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large file is not verified at startup, so the read must report the corruption."""
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 0)
    path = folder / datafile.FILE
    with contextlib.closing(sqlite3.connect(path)) as connection:
        [(root,)] = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'records'")
    storage = await SqliteStorage.open(folder, NODE)
    await storage.close()
    leaf = 0
    with path.open("rb") as file:
        file.seek((root - 1) * 4096 + 12)  # the first cell's offset, and there the left child
        cell = int.from_bytes(file.read(2), "big")
        file.seek((root - 1) * 4096 + cell)
        leaf = int.from_bytes(file.read(4), "big")
    storage = await SqliteStorage.open(folder, NODE)
    alter(path, (leaf - 1) * 4096, b"\xff" * 4096)
    # Counting the records at startup left the page in the reader's cache.
    await storage._reader.connection.run("PRAGMA shrink_memory")
    with pytest.raises(StorageError, match=r"paxoskv\.db is damaged.*replace it"):
        await storage.load([b"%d-%d" % (a, b) for a in range(50) for b in range(4)])
    await storage.close()


@pytest.mark.parametrize("place", ["file", "below a file"])
async def test_a_folder_that_is_a_file_is_refused(tmp_path: Path, place: str) -> None:
    (tmp_path / "file").write_bytes(b"precious")
    folder = tmp_path / "file" if place == "file" else tmp_path / "file" / "data"
    with pytest.raises(StorageError, match=r"not a directory"):
        await SqliteStorage.open(folder, NODE)
    assert (tmp_path / "file").read_bytes() == b"precious"


async def test_a_broken_symlink_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to(tmp_path / "not mounted")
    with pytest.raises(StorageError, match="is a broken symbolic link"):
        await SqliteStorage.open(tmp_path / "data", NODE)
    assert not (tmp_path / "not mounted").exists()


@pytest.fixture
def read_only_mount(folder: Path, tmp_path: Path) -> Iterator[Path]:
    """Permissions do not stop root, and tests often run as root; a read-only mount stops root too."""
    at = tmp_path / "mount"
    at.mkdir()
    if os.geteuid() or subprocess.run(["mount", "--bind", folder, at], capture_output=True).returncode:
        pytest.skip("needs the right to mount")
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", at], check=True)
        yield at
    finally:
        subprocess.run(["umount", at], check=True)


async def test_a_read_only_folder_is_refused(read_only_mount: Path) -> None:
    with pytest.raises(StorageError, match=r"cannot be used|may not be used") as refused:
        await SqliteStorage.open(read_only_mount, NODE)
    assert str(read_only_mount) in str(refused.value)
    assert "use another data directory" in str(refused.value)


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything; see the read-only mount")
async def test_a_file_without_permission_is_refused(folder: Path) -> None:
    (folder / datafile.FILE).chmod(0)
    with pytest.raises(StorageError, match="may not be used"):
        await SqliteStorage.open(folder, NODE)


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everything")
@pytest.mark.parametrize("suffix", ["", "-shm"])
async def test_a_read_only_file_is_named_and_works_once_writable(folder: Path, suffix: str) -> None:
    """SQLite would copy the read-only mode to the WAL index, and not name the file in its error."""
    path = folder / (datafile.FILE + suffix)
    path.touch()
    path.chmod(0o444)
    with pytest.raises(StorageError, match=f"{path.name} may not"):
        await SqliteStorage.open(folder, NODE)
    path.chmod(0o644)
    await (await SqliteStorage.open(folder, NODE)).close()


async def test_an_interrupted_creation_is_repeated(tmp_path: Path) -> None:
    """Files under the temporary name may hold anything."""
    folder = tmp_path / "data"
    folder.mkdir()
    for suffix in ("", "-wal", "-shm", "-journal"):
        (folder / f"paxoskv.db.new{suffix}").write_bytes(b"half")
    storage = await SqliteStorage.open(folder, NODE)
    assert storage.incarnation == 1
    await storage.close()
    assert sorted(os.listdir(folder)) == ["lock", "paxoskv.db", "paxoskv.db-wal", "paxoskv.journal", "spare-space"]


@pytest.mark.parametrize("step", ["connect", "sync_path", "rename"])
async def test_creation_is_atomic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    def cut(*_: Any, **__: Any) -> None:
        raise OSError(5, "cut off")

    with monkeypatch.context() as broken:
        where = {"connect": sqlite3, "sync_path": fsync, "rename": os}[step]
        broken.setattr(where, step, cut)
        with pytest.raises(StorageError, match="cut off"):
            await SqliteStorage.open(tmp_path, NODE)
    assert not (tmp_path / datafile.FILE).exists()
    storage = await SqliteStorage.open(tmp_path, NODE)
    assert storage.incarnation == 1
    await storage.close()


async def test_a_missing_directory_is_created_with_its_parents(tmp_path: Path) -> None:
    storage = await SqliteStorage.open(tmp_path / "a" / "b c?#%", NODE)
    await storage.close()
    assert (tmp_path / "a" / "b c?#%" / datafile.FILE).exists()


async def test_stall_is_only_for_fault_injection(tmp_path: Path) -> None:
    storage = await SqliteStorage.open(tmp_path, NODE)
    with pytest.raises(StorageError, match="fault injection"):
        storage.stall(True)
    await storage.close()
