"""Compaction shrinks every file and loses nothing. test_power_cut.py covers crashes in the middle of it."""

import asyncio
import shutil
from types import SimpleNamespace

import pytest

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import OutOfLimits
from paxoskv.storage import journal, sqlite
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
