"""Both storages find the same damage, at the same points. Concurrent work and passing errors never look like damage."""

import asyncio
import contextlib
import errno
import os
import random
import sqlite3

import pytest
from harness.mutants import Mutant, planted
from harness.waiting import eventually_async

from paxoskv.backup.survivor import open_copy
from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.storage import errors, rereading, scrub
from paxoskv.storage.database import schema, write_queue
from paxoskv.storage.directory import datafile, integrity
from paxoskv.storage.journal import journal

PAGE, INDEX_LEAF, TABLE_LEAF = schema.PAGE_BYTES, 10, 13
KEYS = [b"key/%03d" % number for number in range(600)]
KEY = KEYS[300]


@pytest.fixture(autouse=True)
def large_store(monkeypatch):
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 0)
    monkeypatch.setattr(scrub, "STEP_ROWS", 150)
    monkeypatch.setattr(scrub, "COUNTED_ROWS", 150)


async def no_pause():
    pass


async def commit(storage, row=b"row"):
    before = storage.boundary()
    storage.append(before + 1, row)
    await eventually_async(lambda: storage.boundary() > before, interval_s=0.001)


async def filled(kit):
    """Write every record twice. `kit.images` has the database file after each time."""
    storage, kit.images = await kit.open(), []
    for age in (b"old", b"new"):
        await storage.write_records([(key, age + b" record of " + (key or b"engine")) for key in (b"", *KEYS)])
        await storage.trim(0)
        await commit(storage)
        if kit.name == "sqlite":
            await storage.queue.submit(storage._maintenance.checkpoint_wal)
            kit.images.append((kit.folder / datafile.FILE).read_bytes())
    return storage


def overwrite(kit, offset, data, name=datafile.FILE):
    with (kit.folder / name).open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def page_with(kit, text, kind=TABLE_LEAF):
    data = kit.images[1]
    return next(at for at in range(0, len(data), PAGE) if data[at] == kind and text in data[at : at + PAGE])


def lose_write(kit, key=KEY):
    if kit.name == "memory":
        return kit.disk.lose_write([key])
    at = page_with(kit, b"new record of " + (key or b"engine"))
    return overwrite(kit, at, kit.images[0][at : at + PAGE])


def lose_engine_write(kit):
    lose_write(kit, b"")


def hide_keys(kit):
    if kit.name == "memory":
        return kit.disk.hide([KEY])
    return overwrite(kit, page_with(kit, KEY, INDEX_LEAF) + 3, b"\0\5")  # The page's number of entries.


def flip_bit(kit):
    if kit.name == "memory":
        return kit.disk.unreadable.add(KEY)
    return overwrite(kit, kit.images[1].index(b"new record of " + KEY), b"o")


def misdirect_write(kit):
    if kit.name == "memory":
        return kit.disk.unreadable.add(KEY)
    return overwrite(kit, page_with(kit, KEY), kit.images[1][page_with(kit, KEYS[-1]) :][:PAGE])


def damage_journal(kit):
    if kit.name == "memory":
        kit.disk.bad_journal_row = 1
    else:
        overwrite(kit, journal.BLOCK_BYTES + 25, b"!", datafile.JOURNAL)


async def finds_damage(check):
    try:
        await check
    except Damaged:
        return True
    return False


@pytest.mark.parametrize("fault", [lose_write, lose_engine_write, hide_keys, flip_bit, misdirect_write, damage_journal])
async def test_a_scrub_finds_every_page_fault(kit, fault):
    storage = await filled(kit)
    await storage.scrub(no_pause)
    fault(kit)
    assert await finds_damage(storage.scrub(no_pause))
    assert await finds_damage(storage.verify_index()) == (fault is hide_keys)
    await storage.close()
    if kit.name == "memory":
        kit.disk.is_large = True
    assert await finds_damage(kit.open()) == (fault in (lose_engine_write, hide_keys, damage_journal))


async def test_a_small_store_finds_a_lost_write_at_start(kit, monkeypatch):
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 1 << 30)
    await (await filled(kit)).close()
    lose_write(kit)
    assert await finds_damage(kit.open())


async def test_a_small_store_never_calls_a_hidden_key_absent(kit):
    storage = await filled(kit)
    hide_keys(kit)
    assert await finds_damage(storage.load(KEYS))


@pytest.mark.parametrize("fault", [lose_write, hide_keys])
async def test_neither_writes_nor_compaction_remove_the_evidence(kit, fault):
    storage = await filled(kit)
    fault(kit)
    storage.on_failed = lambda error: None
    with contextlib.suppress(StorageError):
        await storage.write_records([(key, b"end record of " + key) for key in KEYS])
        await storage.compact(no_pause)
    await kit.crash(storage)

    async def restart():
        await (await kit.open()).scrub(no_pause)

    assert await finds_damage(restart())


async def test_damage_to_what_has_been_replaced_is_harmless(kit):
    storage = await filled(kit)
    damage_journal(kit)
    flip_bit(kit)
    await storage.write_records([(KEY, b"again")])
    await storage.trim(1)
    await storage.scrub(no_pause)


async def test_a_stale_metadata_page_is_found(sqlite_kit):
    storage = await filled(sqlite_kit)
    at = page_with(sqlite_kit, b"incarnation", INDEX_LEAF)
    overwrite(sqlite_kit, at, sqlite_kit.images[0][at : at + PAGE])
    assert await finds_damage(storage.scrub(no_pause))
    await storage.close()
    overwrite(sqlite_kit, at, sqlite_kit.images[0][at : at + PAGE])
    with pytest.raises(StorageError):
        await sqlite_kit.open()


async def run_earlier_release(kit):
    await (await filled(kit)).close()
    with contextlib.closing(sqlite3.connect(kit.folder / datafile.FILE, isolation_level=None)) as database:
        database.execute(*schema.upsert_meta({"incarnation": 2, "closed": 2}))
        database.execute("DELETE FROM records WHERE key = ?", (KEYS[-1],))


async def test_an_earlier_release_voids_the_totals_until_the_next_scrub(sqlite_kit):
    await run_earlier_release(sqlite_kit)
    storage = await sqlite_kit.open()
    await storage.scrub(no_pause)
    await storage.reserve(7)
    await storage.close()
    lose_write(sqlite_kit)
    assert await finds_damage((await sqlite_kit.open()).scrub(no_pause))


async def test_keys_that_were_hidden_before_an_upgrade_are_found(sqlite_kit):
    await run_earlier_release(sqlite_kit)
    hide_keys(sqlite_kit)
    assert await finds_damage((await sqlite_kit.open()).scrub(no_pause))


async def scrub_under_load(kit, seed=0, passes=3):
    storage, rng = await filled(kit), random.Random(seed)

    async def work():
        while True:
            keys = rng.sample([b"", *KEYS], 30)
            sizes = rng.choices((0, 9, 2000, 20_000), (9, 30, 2, 1), k=len(keys))
            await storage.write_records([(key, rng.randbytes(sizes.pop()) or None) for key in keys])
            if rng.random() < 0.05:
                await storage.compact(no_pause)

    async def reuse_extents():
        while True:
            await commit(storage, bytes(700_000))
            await storage.trim(max(storage.boundary() - 3, 0))

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work()), group.create_task(reuse_extents())]
        checks = (
            asyncio.gather(storage.scrub(no_pause, reads_disk=True), storage.verify_index()) for _ in range(passes)
        )
        verdicts = [await finds_damage(check) for check in checks]
        for task in tasks:
            task.cancel()
    return any(verdicts)


async def test_writes_trims_and_compaction_never_look_like_damage(sqlite_kit):
    assert not await scrub_under_load(sqlite_kit)


async def test_a_mutant_whose_walk_ignores_writes_is_caught(sqlite_kit):
    where = "paxoskv.storage.database.record_writer:RecordWriter._commit"
    with planted(Mutant("a walk ignores writes", "scrub", where, "walk.found.plus(part)", "walk.found")):
        assert await scrub_under_load(sqlite_kit)


@pytest.mark.parametrize("first", [False, True])
async def test_a_walk_without_pauses_lets_waiting_jobs_run(sqlite_kit, monkeypatch, first):
    """A priority job stands for the growth of the journal, on which commits wait."""
    storage, positions = await filled(sqlite_kit), []
    monkeypatch.setattr(scrub, "COUNTED_ROWS", 20)

    async def note_position():
        positions.extend(walk.found.rows for walk in storage._records._walks)

    counting = asyncio.create_task(storage.verify_index())
    while not counting.done():
        await storage.queue.submit(note_position, first=first)
        await asyncio.sleep(0)
    await counting
    assert set(positions) >= set(range(20, len(KEYS), 20))


async def test_inserts_cannot_outrun_a_scrub(sqlite_kit):
    storage, rounds = await filled(sqlite_kit), iter(range(40))

    async def insert():
        number = next(rounds)
        await storage.write_records([(b"later/%02d/%d" % (number, each), b"v") for each in range(200)])

    await storage.scrub(insert)


async def test_a_scrub_passes_while_a_write_is_retried_on_a_full_disk(kit):
    storage = await filled(kit)
    await kit.fill(storage, True)
    writing = asyncio.create_task(storage.write_records([(KEY, bytes(50_000)), (b"more", b"v")]))
    await eventually_async(lambda: storage.disk_full, interval_s=0.001)
    await storage.scrub(no_pause)
    await kit.fill(storage, False)
    await writing
    await storage.scrub(no_pause)


async def test_a_bad_read_that_goes_away_is_not_damage(sqlite_kit):
    storage = await filled(sqlite_kit)
    flip_bit(sqlite_kit)
    assert storage.load_within([KEY], 60) is None  # SQLite now has the bad page in its cache.
    overwrite(sqlite_kit, 0, sqlite_kit.images[1])
    assert await storage.load([KEY]) == {KEY: b"new record of " + KEY}


async def test_a_device_that_fails_every_read_is_not_called_damaged(sqlite_kit, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "injected")

    storage = await filled(sqlite_kit)
    misdirect_write(sqlite_kit)  # SQLite reports this as it does EIO.
    monkeypatch.setattr(rereading, "_read", fail)
    for read in (storage.load([KEY]), storage.scrub(no_pause)):
        with pytest.raises(errors.ReadFailed, match=r"\(injected\)"):
            await read


@pytest.mark.parametrize("name", [datafile.FILE, datafile.JOURNAL])
@pytest.mark.parametrize("size", [None, 0, 5 * PAGE])
async def test_an_incomplete_copy_is_refused_without_a_verdict(sqlite_kit, name, size):
    await (await filled(sqlite_kit)).close()
    path = sqlite_kit.folder / name
    path.unlink() if size is None else os.truncate(path, size)
    with pytest.raises(StorageError) as refused:
        await sqlite_kit.open()
    assert refused.type is errors.Unusable


@pytest.mark.parametrize("fault", [lose_write, hide_keys])
async def test_salvage_finds_hidden_keys_and_distrusts_all_after_a_lost_write(sqlite_kit, tmp_path, fault):
    await (await filled(sqlite_kit)).close()
    fault(sqlite_kit)
    async with open_copy(sqlite_kit.folder, tmp_path / "scratch", True, print) as survivor:
        assert survivor.storage.record_count == len(KEYS) + 1
        assert survivor.damage.has_unnamed_records == (fault is lose_write)


async def test_a_disk_that_hangs_in_a_step_is_reported(sqlite_kit, monkeypatch):
    """The write with which an idle node probes its disk waits behind that step."""
    monkeypatch.setattr(write_queue, "STEP_S_MAX", 0.0)
    storage = await filled(sqlite_kit)
    storage.stall(True)
    work = asyncio.gather(storage.scrub(no_pause), storage.save_metadata({"probe": "1"}))
    await eventually_async(lambda: storage.changing_s, interval_s=0.001)
    storage.stall(False)
    await work
    assert storage.changing_s == 0


async def test_a_device_that_recovers_just_before_it_is_probed_is_not_called_damaged(sqlite_kit, monkeypatch):
    """Where each read takes a long timeout to fail, an outage is as likely to end there as during any other read."""

    def recover(*_):
        overwrite(sqlite_kit, 0, sqlite_kit.images[1])

    storage = await filled(sqlite_kit)
    misdirect_write(sqlite_kit)  # SQLite reports this as it does EIO.
    monkeypatch.setattr(rereading, "_read", recover)
    with pytest.raises(errors.ReadFailed):
        await storage.load([KEY])


@pytest.mark.parametrize("checked_bytes", [0, 1 << 30])
async def test_an_incomplete_copy_with_a_complete_wal_is_refused_without_a_verdict(
    sqlite_kit, monkeypatch, checked_bytes
):
    """SQLite then takes the length from the WAL, and reads the missing pages as zeros."""
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", checked_bytes)
    storage = await filled(sqlite_kit)
    await storage.save_metadata({"name": "value"})
    await sqlite_kit.crash(storage)
    path = sqlite_kit.folder / datafile.FILE
    whole = path.read_bytes()
    os.truncate(path, len(whole) - 4 * PAGE)
    with pytest.raises(StorageError) as refused:
        await sqlite_kit.open()
    assert refused.type is errors.Unusable
    path.write_bytes(whole)
    await (await sqlite_kit.open()).scrub(no_pause)


async def test_an_interrupted_wal_checkpoint_does_not_look_like_an_incomplete_copy(sqlite_kit):
    """It writes the header, with the new length, before the new pages."""
    storage = await filled(sqlite_kit)
    await storage.write_records([(b"long", bytes(20 * PAGE))])
    await storage._checkpointer.run("PRAGMA wal_checkpoint(PASSIVE)")
    await sqlite_kit.crash(storage)
    path = sqlite_kit.folder / datafile.FILE
    os.truncate(path, len(sqlite_kit.images[1]))
    assert not integrity.lacks_pages(path)
    await (await sqlite_kit.open()).scrub(no_pause)
