"""A running Paxos node reads a damaged row as a blank, and only where that is safe (H10)."""

import asyncio
import contextlib
import sqlite3
import zlib

import pytest
from harness.mutants import Mutant, planted
from storage.conftest import NODE
from storage.test_scrub import PAGE, finds_damage, no_pause, overwrite

from paxoskv.core import blanks, features
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.limits import HEAD_BYTES
from paxoskv.server.admin.stored_versions import read_versions
from paxoskv.storage import errors, rereading
from paxoskv.storage.database import damaged_rows
from paxoskv.storage.database.record_reader import RecordReader
from paxoskv.storage.directory import datafile, integrity

KEYS = [b"key/%02d" % number for number in range(40)]
KEY, OTHER = KEYS[20], KEYS[27]
CEILING = 900
BLANK = blanks.encode_blank(CEILING)
SIZES = [40, 2000, 9000, 40_000]
"""A short record, one with a head, one with overflow pages, and one that a lookup omits."""


def record_of(key, size=40, promise=5):
    return (promise.to_bytes(8, "big") + (promise << 20).to_bytes(8, "big")).ljust(size - 16, b".") + mark_of(key)


def mark_of(key):
    return (b"end of " + key).ljust(16, b"!")


async def filled(kit, size=40, identity=NODE, enabled=features.RECORD_REPAIR):
    """`storage.found` has the reported keys."""
    storage = await kit.open(identity)
    await storage.save_metadata({"features": enabled})
    await storage.write_records([(b"", record_of(b"engine", promise=10 * CEILING))])
    await storage.write_records([(key, record_of(key, size if key == KEY else 40)) for key in KEYS])
    await storage.write_records([(b"last", record_of(b"last", promise=CEILING))])
    return await watched(kit, storage)


async def watched(kit, storage):
    if kit.name == "sqlite":
        await storage.queue.submit(storage._maintenance.checkpoint_wal)
        for connection in storage._connections:
            await connection.empty_cache()
    storage.found = []
    storage.on_damaged_row = storage.found.append
    return storage


def flip(kit, text, offset=0, bits=1):
    """Change a byte in every copy of `text`. Free space may hold some."""
    data, at = (kit.folder / datafile.FILE).read_bytes(), -1
    assert text in data
    while (at := data.find(text, at + 1)) >= 0:
        overwrite(kit, at + offset, bytes([data[at + offset] ^ bits]))


def damage(kit, key=KEY):
    if kit.name == "memory":
        kit.disk.damage_row(key)
    else:
        flip(kit, mark_of(key or b"engine"))


async def load_all(storage, *keys):
    found = {}
    async with asyncio.timeout(20):
        while missing := [key for key in keys if key not in found]:
            found |= await storage.load(missing)
    return found


async def scan_all(storage, record_min=b"", heads=False, end=None):
    found, last = {}, b""
    while last is not None:
        page, last = await storage.scan(last + b"\0", end, record_min, heads=heads)
        found.update(page)
    return found


@pytest.mark.parametrize("size", SIZES)
async def test_a_damaged_row_is_a_blank_until_it_is_written(kit, size):
    storage = await filled(kit, size)
    damage(kit)
    assert KEY not in (storage.load_within([KEY, OTHER], 5) or {})
    assert await load_all(storage, KEY, OTHER, b"none") == {KEY: BLANK, OTHER: record_of(OTHER), b"none": None}
    scanned = await scan_all(storage)
    assert (scanned[KEY], scanned[OTHER], len(scanned)) == (BLANK, record_of(OTHER), len(KEYS) + 1)
    await storage.scrub(no_pause)
    assert storage.found == [KEY]
    await storage.write_records([(KEY, record_of(KEY, promise=7))])
    assert await storage.load([KEY]) == {KEY: record_of(KEY, promise=7)}
    await storage.scrub(no_pause)
    assert storage.found == [KEY]


async def test_a_scrub_reports_a_row_and_goes_on(kit):
    storage = await filled(kit)
    for key in (KEY, OTHER):
        damage(kit, key)
    assert not await finds_damage(storage.scrub(no_pause))
    assert storage.found == [KEY, OTHER]


async def test_a_scrub_still_finds_a_lost_write_beside_a_blank(sqlite_kit):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    stale = record_of(OTHER, promise=1)
    sql = "UPDATE records SET record = ?, crc = ? WHERE key = ?"
    await storage.queue.connection.run(sql, (stale, zlib.crc32(OTHER + stale), OTHER))
    assert await finds_damage(storage.scrub(no_pause))


async def test_a_blank_has_the_ceiling_of_the_moment_and_passes_a_scan_filter(kit):
    storage = await filled(kit)
    damage(kit)
    assert await scan_all(storage, record_of(KEY, promise=6)[:8]) == {
        KEY: BLANK,
        b"last": record_of(b"last", promise=CEILING),
    }
    await storage.write_records([(OTHER, record_of(OTHER, promise=CEILING + 1))])
    assert await load_all(storage, KEY) == {KEY: blanks.encode_blank(CEILING + 1)}


async def test_the_highest_version_covers_a_blank_without_being_its_mark(kit):
    storage = await filled(kit)
    await storage.write_records([(b"", None), (b"stored", blanks.encode_blank(2 * CEILING))])
    assert (await read_versions(storage, b"", 0)).highest == 2 * CEILING + 1 << 20


@pytest.mark.parametrize(
    "options",
    [
        {"identity": Identity("cluster-1", 1, "raft", (1, 2, 3))},
        {"identity": Identity("cluster-1", 1, "paxos", (1, 2))},
        {"enabled": ""},
    ],
    ids=["raft", "two replicas", "no feature"],
)
async def test_a_row_is_damage_where_blanks_are_not_allowed(kit, options):
    storage = await filled(kit, **options)
    damage(kit)
    for read in (load_all(storage, KEY), scan_all(storage), storage.scrub(no_pause)):
        assert await finds_damage(read)
    assert storage.found == []


async def test_a_row_is_damage_until_a_scrub_has_found_the_ceiling_again(sqlite_kit, monkeypatch):
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 0)
    await sqlite_kit.run_earlier_release(await filled(sqlite_kit))
    with contextlib.closing(sqlite3.connect(sqlite_kit.folder / datafile.FILE)) as database, database:
        database.execute("DELETE FROM meta WHERE name = 'record_ceiling'")
    storage = await watched(sqlite_kit, await sqlite_kit.open())
    damage(sqlite_kit)
    assert await finds_damage(load_all(storage, KEY))
    flip(sqlite_kit, b"d" + mark_of(KEY)[1:])
    await storage.scrub(no_pause)
    damage(sqlite_kit)
    await watched(sqlite_kit, storage)
    assert await load_all(storage, KEY) == {KEY: BLANK}


async def test_the_record_of_the_engine_is_never_a_blank(kit):
    storage = await filled(kit)
    damage(kit, b"")
    assert await finds_damage(load_all(storage, b""))
    assert await finds_damage(storage.scrub(no_pause))


async def test_a_damaged_head_is_reported_and_its_record_is_served(sqlite_kit):
    storage = await filled(sqlite_kit, 9000)
    await storage.queue.connection.run("UPDATE records SET head = zeroblob(length(head)) WHERE key = ?", (KEY,))
    for record_min in (b"", record_of(KEY)[:8]):
        found = await scan_all(storage, record_min, heads=True)
        assert found.get(KEY, b"")[:HEAD_BYTES] == record_of(KEY, 9000)[:HEAD_BYTES]
    assert (await load_all(storage, KEY), storage.found) == ({KEY: record_of(KEY, 9000)}, [KEY])


async def test_a_row_with_a_damaged_key_is_damage(sqlite_kit):
    """The key changes in the index too, and sorts behind the end of the scan."""
    storage = await filled(sqlite_kit)
    await storage.queue.connection.run("UPDATE records SET key = ? WHERE key = ?", (b"lbst", b"last"))
    assert await finds_damage(scan_all(storage, end=b"lb"))


async def test_an_index_entry_that_leads_to_another_row_is_damage(sqlite_kit):
    storage = await filled(sqlite_kit)
    [(guard, rowid)] = await storage.queue.connection.run("SELECT guard, rowid FROM records WHERE key = ?", (KEY,))
    entry = KEY + guard.to_bytes(6 if guard >> 31 else 4, "big") + bytes([rowid])
    flip(sqlite_kit, entry, len(entry) - 1)
    assert await finds_damage(load_all(storage, KEY))


async def test_a_flip_in_the_checksum_is_left_to_a_rebuild(sqlite_kit):
    storage = await filled(sqlite_kit)
    flip(sqlite_kit, zlib.crc32(KEY + record_of(KEY)).to_bytes(4, "big"), 3)
    assert await finds_damage(load_all(storage, KEY))


async def test_a_wrong_link_to_an_overflow_page_is_left_to_a_rebuild(sqlite_kit):
    """Writing the row would free the page of the other one."""
    storage = await filled(sqlite_kit, 5000)
    await storage.write_records([(OTHER, record_of(OTHER, 5000))])
    await watched(sqlite_kit, storage)
    data = (sqlite_kit.folder / datafile.FILE).read_bytes()
    own, other = [data.index(b"." * 100 + mark_of(key)) // PAGE + 1 for key in (KEY, OTHER)]
    flip(sqlite_kit, b"...." + own.to_bytes(4, "big"), 7, own ^ other)
    assert await finds_damage(load_all(storage, KEY))


@pytest.mark.parametrize("position", [0, 1, 2500, 4999])
def test_only_one_flipped_bit_passes_for_a_flip(position):
    for bits in range(1, 256):
        changed = bytearray(5000)
        changed[position] = bits
        difference = zlib.crc32(changed) ^ zlib.crc32(bytes(5000))
        assert damaged_rows._is_flip(difference, 5000) == (bits.bit_count() == 1)


async def first_reads(storage, count):
    for _ in range(count):
        assert await storage.load([KEY]) == {}


async def test_damage_that_passes_makes_no_blank(sqlite_kit):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    await first_reads(storage, len(rereading.PAUSES_S))
    flip(sqlite_kit, b"d" + mark_of(KEY)[1:])
    assert (await load_all(storage, KEY), storage.found) == ({KEY: record_of(KEY)}, [])


@pytest.mark.parametrize("fault", ["error", "other contents"])
async def test_a_failing_disk_makes_no_blank(sqlite_kit, monkeypatch, fault):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    read, positions = RecordReader._read_afresh, iter(range(1, 16))

    async def read_badly(self, sql, parameters):
        if fault == "error":
            raise errors.read_failed(sqlite_kit.folder, "injected")
        [(*columns, record)] = await read(self, sql, parameters)
        return [(*columns, record + bytes(next(positions)))]

    monkeypatch.setattr(RecordReader, "_read_afresh", read_badly)
    [outcome] = await asyncio.gather(load_all(storage, KEY), return_exceptions=True)
    assert isinstance(outcome, errors.ReadFailed)
    assert storage.found == []


async def test_a_row_that_is_written_between_two_reads_starts_over(sqlite_kit):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    await first_reads(storage, len(rereading.PAUSES_S))
    await storage.write_records([(KEY, record_of(KEY, promise=7))])
    await watched(sqlite_kit, storage)
    damage(sqlite_kit)
    await first_reads(storage, len(rereading.PAUSES_S))
    await storage.write_records([(KEY, record_of(KEY, promise=8))])
    assert (await scan_all(storage))[KEY] == record_of(KEY, promise=8)
    assert storage.found == []


async def test_a_write_during_the_last_reread_voids_it(sqlite_kit, monkeypatch):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    await first_reads(storage, len(rereading.PAUSES_S))
    read = RecordReader._read_afresh

    async def read_and_write(self, sql, parameters):
        rows = await read(self, sql, parameters)
        await storage.write_records([(KEY, record_of(KEY, promise=7))])
        return rows

    monkeypatch.setattr(RecordReader, "_read_afresh", read_and_write)
    assert (await load_all(storage, KEY), storage.found) == ({KEY: record_of(KEY, promise=7)}, [])


async def test_other_keys_do_not_wait_for_the_rereads(sqlite_kit, monkeypatch):
    monkeypatch.setattr(rereading, "PAUSES_S", (3600, 3600))
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    scanning = asyncio.create_task(scan_all(storage))
    async with asyncio.timeout(20):
        for _ in range(3):
            assert await storage.load([KEY, OTHER]) == {OTHER: record_of(OTHER)}
            assert await storage.load([KEY]) == {}
        assert (await storage.scan(OTHER, None, b"", 1))[0] == [(OTHER, record_of(OTHER))]
    assert not scanning.done()
    scanning.cancel()


async def test_a_known_row_is_not_read_again_and_keeps_the_locks(sqlite_kit, monkeypatch):
    """The probe of `rereading.confirm` would close the file, and so drop SQLite's locks."""
    monkeypatch.setattr(rereading, "read_uncached", None)
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    await storage.scrub(no_pause, reads_journal=False)
    monkeypatch.setattr(RecordReader, "_read_afresh", None)
    assert await storage.load([KEY]) == {KEY: BLANK}
    assert (await scan_all(storage))[KEY] == BLANK


async def test_a_late_read_does_not_pass_on_a_damaged_row(sqlite_kit):
    storage = await filled(sqlite_kit)
    damage(sqlite_kit)
    storage.stall(True)
    assert storage.load_within([KEY, OTHER], 0.001) is None
    storage.stall(False)
    assert await load_all(storage, KEY, OTHER) == {KEY: BLANK, OTHER: record_of(OTHER)}


ROWS, READER = "database.damaged_rows:DamagedRows.", "database.record_reader:RecordReader."
MUTANTS = {
    "a blank for the engine's record": (
        test_the_record_of_the_engine_is_never_a_blank,
        (ROWS + "make_blank", "key == totals.ENGINE_KEY or ", ""),
    ),
    "a blank without the ceiling": (
        test_a_blank_has_the_ceiling_of_the_moment_and_passes_a_scan_filter,
        (ROWS + "make_blank", "encode_blank(ceiling)", "encode_blank(0)"),
    ),
    "a blank after one read": (
        test_damage_that_passes_makes_no_blank,
        (ROWS + "confirm", "count < len(rereading.PAUSES_S)", "False"),
    ),
    "a blank for another key's row": (
        test_an_index_entry_that_leads_to_another_row_is_damage,
        (ROWS + "_judge", "not is_named or ", ""),
    ),
    "a blank for a damaged checksum": (
        test_a_flip_in_the_checksum_is_left_to_a_rebuild,
        (ROWS + "_judge", "difference.bit_count() == 1", "False"),
    ),
    "a blank behind a wrong link": (
        test_a_wrong_link_to_an_overflow_page_is_left_to_a_rebuild,
        (ROWS + "_conclude", "if reading.spilled_bytes and", "if False and"),
    ),
    "a verdict outlasts a write": (
        test_a_row_that_is_written_between_two_reads_starts_over,
        (ROWS + "forget", "self._suspects.pop(key, None)", "pass"),
    ),
    "a damaged row is absent": (
        test_a_late_read_does_not_pass_on_a_damaged_row,
        (READER + "_load_chunk", "found.pop(key, None)", "pass"),
    ),
    "a scan trusts a damaged head": (
        test_a_damaged_head_is_reported_and_its_record_is_served,
        (READER + "_page", "records[bisect_left(keys, key)] = None", "pass"),
    ),
    "a scan skips a damaged key beyond its end": (
        test_a_row_with_a_damaged_key_is_damage,
        (READER + "_page", "is_whole=False) for key in bad", "is_whole=False) for key in bad if key < end"),
    ),
    "the scrub adds up the blank": (
        test_a_scrub_reports_a_row_and_goes_on,
        ("scrub:Scrub._read_rows", "if blanks.is_blank(record)", "if False"),
    ),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("name", MUTANTS)
async def test_mutant(sqlite_kit, name):
    test, (where, old, new) = MUTANTS[name]
    with planted(Mutant(name, "H10", f"paxoskv.storage.{where}", old, new)), pytest.raises(AssertionError):
        await test(sqlite_kit)


@pytest.mark.interpreted
async def test_a_mutant_that_ignores_varying_reads_is_caught(sqlite_kit, monkeypatch):
    mutant = Mutant("a blank for varying reads", "H10", f"paxoskv.storage.{ROWS}_conclude", "if others:", "if False:")
    with planted(mutant), pytest.raises(AssertionError):
        await test_a_failing_disk_makes_no_blank(sqlite_kit, monkeypatch, "other contents")
