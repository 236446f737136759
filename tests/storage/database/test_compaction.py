"""Compaction shrinks every file and loses nothing. test_power_cut.py covers crashes in the middle of it."""

import asyncio
import contextlib
import shutil
import sqlite3
from types import SimpleNamespace

import pytest

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import OutOfLimits
from paxoskv.storage import sqlite
from paxoskv.storage.directory import datafile
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))
EXTENT_BYTES = 1 << 17
RECORDS = [(b"%03d" % number, bytes([number]) * 20_000) for number in range(200)]
KEPT = dict(RECORDS[::20])


@pytest.fixture
async def storage(tmp_path, monkeypatch):
    """A storage with a long journal, most of whose records have been deleted."""
    monkeypatch.setattr(journal, "EXTENT_BYTES", EXTENT_BYTES)
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", EXTENT_BYTES)
    storage = await SqliteStorage.open(tmp_path / "node's", NODE)
    for sequence in range(1, 20):
        await commit(storage, sequence, bytes(100_000))
    await storage.write_records(RECORDS)
    await storage.write_records([(key, None) for key, _ in RECORDS if key not in KEPT])
    yield storage
    await storage.close()


async def commit(storage, sequence, row):
    committed = asyncio.Event()
    storage.on_committed = lambda _: committed.set()
    storage.append(sequence, row)
    await committed.wait()


async def test_all_files_shrink_and_reopen_after_a_crash(storage, tmp_path):
    before, after = await storage.compact(lambda: storage.trim(storage.boundary()))
    assert before > 6_000_000
    assert after < (journal.EXTENTS + 1) * EXTENT_BYTES + 300_000
    await commit(storage, 20, b"later")
    reopened = await SqliteStorage.open(shutil.copytree(tmp_path / "node's", tmp_path / "crashed"), NODE)
    try:
        assert [row async for rows in reopened.replay() for row in rows] == [b"later"]
        assert await reopened.load(list(KEPT)) == KEPT
        assert reopened.record_count == len(KEPT)
    finally:
        await reopened.close()


async def test_reads_and_writes_continue_during_compaction(storage):
    compaction = asyncio.create_task(storage.compact(lambda: storage.trim(storage.boundary())))
    written = dict(KEPT)
    while not compaction.done():
        key = b"new %d" % len(written)
        written[key] = b"record"
        await commit(storage, 100 + len(written), bytes(50_000))
        await storage.write_records([(key, b"record")])
        assert await storage.load(list(written)) == written
    before, after = await compaction
    assert after < before


async def test_compaction_is_refused_without_room_for_its_copies(storage, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=300_000))
    with pytest.raises(OutOfLimits, match="free space"):
        await storage.compact(lambda: storage.trim(storage.boundary()))
    await storage.write_records([(b"still", b"writable")])
    assert await storage.load([*KEPT, b"still"]) == KEPT | {b"still": b"writable"}


async def test_the_copy_is_made_in_the_data_directory_without_a_process_wide_setting(storage, tmp_path):
    statements, seen, copy = [], set(), tmp_path / "node's" / datafile.COMPACTED

    def watch():
        with contextlib.suppress(FileNotFoundError):
            seen.add(copy.stat().st_mode & 0o777)

    storage.queue.connection.raw.set_trace_callback(statements.append)
    storage.queue.connection.raw.set_progress_handler(watch, 1)
    other = await SqliteStorage.open(tmp_path / "other", NODE)
    try:
        await asyncio.gather(*[each.compact(lambda: asyncio.sleep(0)) for each in (storage, other)])
    finally:
        await other.close()
    assert [statement for statement in statements if "temp_store" in statement] == []
    assert seen == {datafile.FILE_MODE}
    assert not list(tmp_path.glob(f"*/{datafile.COMPACTED}*"))


async def test_a_start_removes_the_copy_that_a_crash_left(storage, tmp_path):
    crashed = shutil.copytree(tmp_path / "node's", tmp_path / "crashed")
    (crashed / datafile.COMPACTED).write_bytes(b"partial")
    await (await SqliteStorage.open(crashed, NODE)).close()
    assert not (crashed / datafile.COMPACTED).exists()


async def test_compaction_gives_up_while_another_program_locks_the_database(storage, tmp_path):
    await storage.queue.connection.run("PRAGMA busy_timeout = 1")
    with contextlib.closing(sqlite3.connect(tmp_path / "node's" / datafile.FILE)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(OutOfLimits, match="locked by another program"):
            await storage.compact(lambda: asyncio.sleep(0))
    await storage.write_records([(b"still", b"writable")])
    assert await storage.load(list(KEPT)) == KEPT
