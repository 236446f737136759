"""A rescue keeps every readable row, and either names the other keys or admits that it cannot."""

import asyncio
import contextlib
import random
import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest
from harness.rules import Rules

from paxoskv.backup.rescue import Damage, rescue
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage.database import checksum
from paxoskv.storage.database.schema import PAGE_BYTES
from paxoskv.storage.directory import datafile
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

RECORDS = {b"key-%04d" % n: b"record-%04d" % n * (900 if n % 200 == 7 else 9) for n in range(800)}
ROWS = [b"row-%d" % n for n in range(3)]
rules = Rules()


@pytest.fixture(autouse=True)
def small_journal(monkeypatch):
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 16)


async def create(directory, mode="paxos"):
    storage = await SqliteStorage.open(directory, Identity("cluster-1", 1, mode, (1,)))
    await storage.write_records(list(RECORDS.items()))
    for sequence, row in enumerate(ROWS, 1):
        storage.append(sequence, row)
        while storage.boundary() < sequence:
            await storage.load([b"waits for the commit"])
    await storage.close()
    return directory / datafile.FILE


async def rescued(directory):
    """Return the damage, the records and the journal rows."""
    rebuilt = directory.with_name(directory.name + "-rebuilt")
    damage = Damage()
    await rescue(directory, rebuilt, damage, print)
    opened = rebuilt if damage.problems else directory
    storage = await SqliteStorage.open(opened, datafile.read_identity(opened / datafile.FILE))
    rows = [row async for rows in storage.replay() for row in rows]
    await storage.close()
    with contextlib.closing(sqlite3.connect(opened / datafile.FILE)) as database:
        return damage, dict(database.execute("SELECT key, record FROM records")), rows


def wipe_page(path, kind, text):
    """Zero the B-tree page of this kind that has the text, and return its former contents."""
    data = bytearray(path.read_bytes())
    [start] = [at for at in range(0, len(data), PAGE_BYTES) if data[at] == kind and text in data[at : at + PAGE_BYTES]]
    page, data[start : start + PAGE_BYTES] = data[start : start + PAGE_BYTES], bytes(PAGE_BYTES)
    path.write_bytes(data)
    return page


TABLE_LEAF, INDEX_LEAF = 13, 10


@pytest.mark.parametrize(("loses_table", "loses_index"), [(True, False), (False, True), (True, True)])
async def test_the_rows_beyond_a_wiped_page_are_kept(tmp_path, loses_table, loses_index):
    path = await create(tmp_path / "node")
    page = wipe_page(path, TABLE_LEAF, b"key-0300") if loses_table else b""
    if loses_index:
        wipe_page(path, INDEX_LEAF, b"key-0300")
    damage, records, rows = await rescued(path.parent)
    gone = {key for key in RECORDS if key in page}
    assert (records, rows) == ({key: RECORDS[key] for key in RECORDS.keys() - gone}, ROWS)
    assert damage.problems
    # Without the page's checksums, the totals cannot show that the other rows are current.
    assert damage.has_unnamed == loses_table
    assert damage.keys == (set() if loses_index else gone)


@rules.catches(
    "salvage", "no totals after a loss", "backup.rescue:_write_database", "expected is not None", "not rows.lost", True
)
@rules.catches(
    "salvage", "damaged rows uncounted", "backup.rescue:_write_database", ".plus(rows.sum_of_damaged())", "", False
)
@pytest.mark.parametrize("has_stale_row", [False, True])
def test_the_totals_tell_whether_a_damaged_row_is_the_only_loss(has_stale_row):
    with tempfile.TemporaryDirectory() as folder:
        path = asyncio.run(create(Path(folder, "node")))
        with contextlib.closing(sqlite3.connect(path)) as database, database:
            database.execute("UPDATE records SET record = x'00' WHERE key = ?", (b"key-0300",))
            if has_stale_row:
                stale = (b"old", checksum.of_record(b"key-0500", b"old"), b"key-0500")
                database.execute("UPDATE records SET record = ?, crc = ? WHERE key = ?", stale)
        damage, _, _ = asyncio.run(rescued(path.parent))
    assert (damage.keys, damage.has_unnamed) == ({b"key-0300"}, has_stale_row)


async def test_a_row_with_a_damaged_key_is_named_by_the_index(tmp_path):
    path = await create(tmp_path / "node")
    data = path.read_bytes()
    at = data.rindex(b"key-0300", 0, data.index(b"record-0300"))
    path.write_bytes(data[:at] + b"K" + data[at + 1 :])
    damage, records, _ = await rescued(path.parent)
    assert (damage.keys, damage.has_unnamed, RECORDS.keys() ^ records.keys()) == ({b"key-0300"}, False, {b"key-0300"})


async def test_a_truncated_database_keeps_its_first_rows(tmp_path):
    path = await create(tmp_path / "node")
    path.write_bytes(path.read_bytes()[: -8 * PAGE_BYTES])
    damage, records, _ = await rescued(path.parent)
    assert damage.has_unnamed
    assert len(records) > len(RECORDS) / 2
    assert records.items() < RECORDS.items()


@pytest.mark.parametrize(("mode", "kept"), [("paxos", [ROWS[0], ROWS[2]]), ("raft", [ROWS[0]])])
async def test_only_paxos_rows_are_kept_beyond_a_gap_in_the_journal(tmp_path, mode, kept):
    path = (await create(tmp_path / "node", mode)).with_name(datafile.JOURNAL)
    path.write_bytes(path.read_bytes().replace(ROWS[1], b"row-x"))
    damage, records, rows = await rescued(path.parent)
    assert (damage.has_unnamed, records, rows) == (True, RECORDS, kept)


async def test_random_damage_never_yields_a_wrong_record_or_an_unreported_loss(tmp_path):
    original, rng, usable = await create(tmp_path / "node"), random.Random(1), 0
    for trial in range(40):
        path = shutil.copytree(original.parent, tmp_path / str(trial)) / datafile.FILE
        data = bytearray(path.read_bytes())
        for _ in range(rng.choice((1, 2, 8))):
            at = rng.randrange(0, len(data), PAGE_BYTES) + rng.randrange(rng.choice((16, PAGE_BYTES - 64)))
            size = rng.choice((1, 1, 64))
            data[at : at + size] = rng.randbytes(size)
        path.write_bytes(data)
        with contextlib.suppress(StorageError):
            damage, records, _ = await rescued(path.parent)
            assert records.items() <= RECORDS.items()
            assert damage.has_unnamed or RECORDS.keys() - records.keys() <= damage.keys, trial
            usable += 1
    assert usable > 30


test_mutant = rules.mutant_test()
