"""A flipped bit in a node's files is either detected or harmless. A WAL that lost commits is refused."""

import asyncio
import contextlib
import os
import random
import shutil
import sqlite3
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage import sqlite
from paxoskv.storage.database import schema
from paxoskv.storage.directory import datafile, integrity, walfile
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))
PAGE = schema.PAGE_BYTES
RECORDS = {b"key %02d" % n: b"record %02d " % n * (n + 1) for n in range(40)} | {b"long": bytes(range(256)) * 80}
ROWS = [b"row %02d " % n * (n + 3) for n in range(12)]
FILES = ("paxoskv.db", "paxoskv.db-wal", "paxoskv.journal", "paxoskv.db-shm")

Content = dict[str, Any]


async def fill(storage: SqliteStorage) -> None:
    committed = asyncio.Event()
    storage.on_committed = lambda _: committed.set()
    await storage.write_records(list(RECORDS.items()))
    await storage.remember_peer(2, "uuid-2")
    await storage.remember_peer(3, "uuid-3")
    for sequence, row in enumerate(ROWS, 1):
        committed.clear()
        storage.append(sequence, row)
        await committed.wait()


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 1 << 18)
    monkeypatch.setattr(journal, "EXTENT_BYTES", 1 << 16)


@pytest.fixture
async def closed(tmp_path: Path) -> Path:
    """The data directory after a clean shutdown."""
    storage = await SqliteStorage.open(tmp_path / "closed", NODE)
    await fill(storage)
    await storage.close()
    return tmp_path / "closed"


@pytest.fixture
async def killed(tmp_path: Path) -> Path:
    """The files of a node that was killed, all of whose changes are in its WAL."""
    storage = await SqliteStorage.open(tmp_path / "before", NODE)
    await fill(storage)
    copy = copied(tmp_path / "before", tmp_path / "killed")
    await storage.close()
    return copy


def copied(folder: Path, to: Path, *, without: str = "") -> Path:
    to.mkdir()
    for name in FILES:
        if name != without and (folder / name).exists():
            shutil.copyfile(folder / name, to / name)
    return to


async def content(folder: Path) -> Content:
    """Read everything. Raises StorageError on corruption."""
    storage = await SqliteStorage.open(folder, NODE)
    try:
        found: Content = {"uuid": storage.uuid, "incarnation": storage.incarnation, "peers": dict(storage.peers)}
        found["rows"] = [row async for chunk in storage.replay() for row in chunk]
        found["records"] = await storage.load([*RECORDS, b"other"])
        found["scan"] = dict((await storage.scan(b"", None, b""))[0])
        found["heads"] = dict((await storage.scan(b"", None, b"", None, True))[0])
        found["keys"] = [key async for keys in storage.list_keys() for key in keys]
        found["count"] = storage.record_count
        return found
    finally:
        await storage.close()


async def is_refused(folder: Path, right: Content) -> bool:
    """Return whether the data is refused. If it is not, assert that it is correct."""
    message = ""
    try:
        assert await content(folder) == right
    except StorageError as error:
        message = str(error)
    assert not message or (str(folder / "paxoskv.") in message and message.endswith("."))
    return bool(message)


def flip(path: Path, offset: int, bit: int) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        [byte] = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def flip_all(path: Path, text: bytes) -> None:
    """Flip a bit in every occurrence of the text, including freed cells."""
    data = path.read_bytes()
    path.write_bytes(data.replace(text, bytes([text[0] ^ 4]) + text[1:]))


# Locates columns in the file. This implements as much of sqlite.org/fileformat2.html as these tables need.


def varint(page: bytes, at: int) -> tuple[int, int]:
    value = 0
    for count in range(8):
        value = value << 7 | page[at + count] & 0x7F
        if page[at + count] < 0x80:
            return value, at + count + 1
    return value << 8 | page[at + 8], at + 9


def stored_bytes(serial_type: int) -> int:
    return (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)[serial_type] if serial_type < 12 else (serial_type - 12) // 2


def cells(data: bytes, root: int) -> Iterator[list[range]]:
    """Locate the rowid, type header and columns of each row of a B-tree."""
    begin = (root - 1) * PAGE
    page = data[begin : begin + PAGE]
    head = 100 if root == 1 else 0
    kind, count = page[head], int.from_bytes(page[head + 3 : head + 5], "big")
    interior = kind in (2, 5)
    for index in range(count):
        pointer = head + (12 if interior else 8) + 2 * index
        at = int.from_bytes(page[pointer : pointer + 2], "big")
        if interior:
            yield from cells(data, int.from_bytes(page[at : at + 4], "big"))
            at += 4
            if kind == 5:
                continue
        found = []
        _, at = varint(page, at)
        if kind == 13:
            start = at
            _, at = varint(page, at)
            found.append(range(begin + start, begin + at))
        start = at
        head_bytes, at = varint(page, at)
        found.append(range(begin + start, begin + start + head_bytes))
        body = start + head_bytes
        while at < start + head_bytes:
            serial_type, at = varint(page, at)
            end = min(body + stored_bytes(serial_type), PAGE)
            if end > body:
                found.append(range(begin + body, begin + end))
            body = end
        yield found
    if interior:
        yield from cells(data, int.from_bytes(page[head + 8 : head + 12], "big"))


@pytest.mark.parametrize("table", ["records", "sqlite_autoindex_records_1", "meta", "sqlite_schema"])
@pytest.mark.parametrize("checked_bytes_max", [1 << 30, 0], ids=["verified at startup", "too large to verify"])
async def test_a_flipped_bit_in_any_column_is_never_served(
    closed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str, checked_bytes_max: int
) -> None:
    """SQLite alone misses about half of these."""
    right = await content(copied(closed, tmp_path / "right"))
    data = (closed / datafile.FILE).read_bytes()
    with contextlib.closing(sqlite3.connect(closed / datafile.FILE)) as connection:
        roots = dict(connection.execute("SELECT name, rootpage FROM sqlite_schema")) | {"sqlite_schema": 1}
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", checked_bytes_max)
    rows = list(cells(data, roots[table]))
    rng = random.Random(table)
    flips = refusals = 0
    for columns in rows if len(rows) < 6 else [rows[0], rows[-1], *rng.sample(rows, 3)]:
        for column in columns:
            for offset in {column[0], column[-1], rng.choice(column)}:
                flips += 1
                folder = copied(closed, tmp_path / f"flipped-{flips}")
                flip(folder / datafile.FILE, offset, rng.randrange(8))
                refusals += await is_refused(folder, right)
                shutil.rmtree(folder)
    assert flips > 25
    # Harmless flips hit equivalent encodings, checksums of keys found by exact lookup, or unread copies of keys.
    assert refusals > (0.6 if table == "records" else 0.9) * flips


async def test_the_error_names_file_table_and_row(closed: Path) -> None:
    path = closed / datafile.FILE
    whole = path.read_bytes()
    flip_all(path, b"record 17 record 17")
    with pytest.raises(StorageError, match=r"paxoskv\.db is damaged .*b'key 17'"):
        await SqliteStorage.open(closed, NODE)
    path.write_bytes(whole)
    flip_all(closed / datafile.JOURNAL, b"row 07 row 07")
    with pytest.raises(StorageError, match=r"paxoskv\.journal is damaged .*record 8 "):
        await SqliteStorage.open(closed, NODE)


# The journal


def in_record(number: int, offset: int = 40) -> Callable[[Path], None]:
    """Return a function that flips a bit in a record. Record n occupies block n."""
    return lambda folder: flip(folder / datafile.JOURNAL, number * journal.BLOCK_BYTES + offset, 2)


JOURNALS: dict[str, tuple[Callable[[Path], None], str]] = {
    "gone": (lambda folder: (folder / datafile.JOURNAL).unlink(), "is missing"),
    "empty": (lambda folder: os.truncate(folder / datafile.JOURNAL, 0), r"is truncated \(it has 0 bytes"),
    "cut by a byte": (lambda folder: os.truncate(folder / datafile.JOURNAL, (1 << 18) - 1), "is truncated"),
    "zeroed": (lambda folder: (folder / datafile.JOURNAL).write_bytes(bytes(1 << 18)), "end with none"),
    "a bit in its first record": (in_record(1), "its record 1 cannot be read"),
    "a bit in a record id": (in_record(5, 9), "its record 5 cannot be read|end with 11|there are later ones"),
    "a bit in its last record": (in_record(len(ROWS)), "its records end with 11, and there were 12"),
}


@pytest.mark.parametrize("case", JOURNALS)
async def test_a_journal_that_has_lost_commits_is_refused(closed: Path, case: str) -> None:
    damage, message = JOURNALS[case]
    damage(closed)
    before = {name: (closed / name).read_bytes() for name in FILES if (closed / name).exists()}
    for _ in range(2):
        with pytest.raises(StorageError, match=message) as refused:
            await SqliteStorage.open(closed, NODE)
        assert str(closed / datafile.JOURNAL) in str(refused.value)
    assert {name: (closed / name).read_bytes() for name in FILES if (closed / name).exists()} == before


async def test_the_trim_point_reveals_a_lost_journal(killed: Path, tmp_path: Path) -> None:
    """Otherwise new records would get ids that count as trimmed, and be lost."""
    storage = await SqliteStorage.open(killed, NODE)
    committed = asyncio.Event()
    storage.on_committed = lambda _: committed.set()
    storage.append(1, ROWS[0])
    await committed.wait()
    await storage.trim(storage.boundary())
    folder = copied(killed, tmp_path / "again")
    await storage.close()
    for number in (len(ROWS), len(ROWS) + 1):
        in_record(number)(folder)
    with pytest.raises(StorageError, match=r"end with 11.* 13"):
        await SqliteStorage.open(folder, NODE)


async def trimmed_with_a_bad_last_record(folder: Path, is_killed: bool, last_row: bytes = ROWS[0]) -> Path:
    """Return the files of a node whose 13 records are all trimmed, with a flipped bit in the last."""
    storage = await SqliteStorage.open(folder / "running", NODE)
    await fill(storage)
    await commit(storage, last_row)
    await storage.trim(storage.boundary())
    copied(folder / "running", folder / "crashed")
    await storage.close()
    result = folder / ("crashed" if is_killed else "running")
    flip(result / datafile.JOURNAL, (result / datafile.JOURNAL).read_bytes().rindex(last_row), 2)
    return result


async def commit(storage: SqliteStorage, row: bytes) -> None:
    committed = asyncio.Event()
    storage.on_committed = lambda _: committed.set()
    storage.append(storage.boundary() + 1, row)
    await committed.wait()


async def assert_continues_after_record_13(folder: Path) -> None:
    storage = await SqliteStorage.open(folder, NODE)
    try:
        assert (storage.boundary(), [rows async for rows in storage.replay()]) == (13, [])
        assert await storage.load(list(RECORDS)) == RECORDS
        await commit(storage, b"next")
    finally:
        await storage.close()
    storage = await SqliteStorage.open(folder, NODE)
    found = (storage.replaced_record, storage.boundary(), [rows async for rows in storage.replay()])
    await storage.close()
    assert found == (0, 14, [[b"next"]])


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("last_row", [b"short", b"in the next extent" * 1000], ids=["short", "long"])
async def test_a_damaged_last_record_that_is_trimmed_is_replaced(
    tmp_path: Path, is_killed: bool, last_row: bytes
) -> None:
    folder = await trimmed_with_a_bad_last_record(tmp_path, is_killed, last_row)
    storage = await SqliteStorage.open(folder, NODE)
    await storage.close()
    assert storage.replaced_record == 13
    # Earlier releases need the record too.
    assert journal.intact_records(folder / datafile.JOURNAL, journal.salt_of(storage.uuid))[-1].id == 13
    await assert_continues_after_record_13(folder)


@pytest.mark.parametrize("written", [0, 10, 24, 512, journal.BLOCK_BYTES])
async def test_a_power_cut_during_that_replacement_is_harmless(tmp_path: Path, written: int) -> None:
    folder = await trimmed_with_a_bad_last_record(tmp_path, is_killed=True)
    await (await SqliteStorage.open(copied(folder, tmp_path / "finished"), NODE)).close()
    before, after = [(each / datafile.JOURNAL).read_bytes() for each in (folder, tmp_path / "finished")]
    end = 13 * journal.BLOCK_BYTES + written
    (folder / datafile.JOURNAL).write_bytes(after[:end] + before[end:])
    await assert_continues_after_record_13(folder)


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("+ 1 == newest == self.trimmed", "+ 1 == newest"),
        ("+ 1 == newest == self.trimmed", "< newest == self.trimmed"),
        ("self._replace_trimmed()", "newest -= 1"),
    ],
    ids=["a live record is replaced", "an older journal passes", "an id is used again"],
)
async def test_a_mutant_of_j3_is_caught(closed: Path, killed: Path, tmp_path: Path, old: str, new: str) -> None:
    async def check() -> None:
        await assert_continues_after_record_13(await trimmed_with_a_bad_last_record(tmp_path, is_killed=False))
        await test_the_trim_point_reveals_a_lost_journal(killed, copied(killed, tmp_path / "scratch"))
        await test_a_journal_that_has_lost_commits_is_refused(closed, "a bit in its last record")

    mutant = Mutant(new, "J3", "paxoskv.storage.journal.journal:Journal.read", old, new)
    with planted(mutant), pytest.raises((AssertionError, pytest.fail.Exception)):
        await check()


async def test_a_journal_wiped_in_the_first_incarnation_is_refused(tmp_path: Path) -> None:
    """The database does not yet know of any journal record, so only record 0 reveals the loss."""
    storage = await SqliteStorage.open(tmp_path / "first", NODE)
    unused, wiped = (copied(tmp_path / "first", tmp_path / name) for name in ("unused", "wiped"))
    await storage.close()
    await (await SqliteStorage.open(unused, NODE)).close()
    path = wiped / datafile.JOURNAL
    path.write_bytes(bytes(path.stat().st_size))
    with pytest.raises(StorageError, match="it has no valid record"):
        await SqliteStorage.open(wiped, NODE)


async def test_a_damaged_last_record_counts_as_torn_after_a_crash(killed: Path) -> None:
    """It may have been in flight and unacknowledged."""
    in_record(len(ROWS))(killed)
    assert (await content(killed))["rows"] == ROWS[:-1]


async def test_another_nodes_journal_is_refused(closed: Path, tmp_path: Path) -> None:
    storage = await SqliteStorage.open(tmp_path / "other", NODE)
    await fill(storage)
    await storage.close()
    shutil.copyfile(tmp_path / "other" / datafile.JOURNAL, closed / datafile.JOURNAL)
    with pytest.raises(StorageError, match=r"end with none.* 12"):
        await SqliteStorage.open(closed, NODE)


async def test_an_older_journal_is_refused(closed: Path) -> None:
    older = (closed / datafile.JOURNAL).read_bytes()
    storage = await SqliteStorage.open(closed, NODE)
    storage.append(1, b"row")
    await storage.close()
    (closed / datafile.JOURNAL).write_bytes(older)
    with pytest.raises(StorageError, match=r"end with 12.* 13"):
        await SqliteStorage.open(closed, NODE)


async def test_a_record_corrupted_at_run_time_is_not_served(closed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = await SqliteStorage.open(closed, NODE)
    path = closed / datafile.FILE
    flip_all(path, b"record 17 record 17")
    await storage._reader.connection.run("PRAGMA shrink_memory")
    assert await storage.load([b"key 03"]) == {b"key 03": RECORDS[b"key 03"]}
    assert storage.load_within([b"key 03", b"key 17"], 60.0) is None
    for read in (storage.load([b"key 03", b"key 17"]), storage.scan(b"", None, b"z")):
        with pytest.raises(StorageError, match=r"checksum .*b'key 17'"):
            await read
    await storage.close()


async def test_a_duplicate_key_is_not_served(closed: Path) -> None:
    """A corrupt key checksum makes the next upsert insert a duplicate."""
    storage = await SqliteStorage.open(closed, NODE)
    key = next(iter(RECORDS))
    await storage.queue.connection.run(
        "INSERT INTO records (key, guard, crc, head, record) "
        "SELECT key, 0, crc, head, record FROM records WHERE key = ?",
        (key,),
    )
    with pytest.raises(StorageError, match="is damaged"):
        await storage.load([key])
    await storage.close()


# The WAL


async def test_a_killed_node_recovers_everything(killed: Path, tmp_path: Path) -> None:
    right = await content(copied(killed, tmp_path / "right"))
    assert right["rows"] == ROWS
    for name in ("", "paxoskv.db-shm"):
        assert not await is_refused(copied(killed, tmp_path / f"without-{name}", without=name), right)


async def test_a_clean_shutdown_needs_no_wal(closed: Path, tmp_path: Path) -> None:
    assert (await content(copied(closed, tmp_path / "copy")))["rows"] == ROWS


def cut(to: float) -> Callable[[Path], None]:
    def damage(folder: Path) -> None:
        wal = folder / "paxoskv.db-wal"
        with wal.open("r+b") as file:
            file.truncate(int(wal.stat().st_size * to))

    return damage


def end_of_frames(folder: Path) -> int:
    """Return the number of valid WAL frames according to the index."""
    return int.from_bytes((folder / "paxoskv.db-shm").read_bytes()[16:20], "little")


def in_frame(number: int) -> Callable[[Path], None]:
    """Return a function that flips a bit in a frame. Frame 0 is the last, and earlier ones are negative."""

    def damage(folder: Path) -> None:
        flip(folder / "paxoskv.db-wal", 32 + (end_of_frames(folder) - 1 + number) * (24 + PAGE) + 1000, 3)

    return damage


WALS: dict[str, tuple[Callable[[Path], None], str]] = {
    "gone": (lambda folder: (folder / "paxoskv.db-wal").unlink(), "paxoskv.db-wal is missing"),
    "empty": (cut(0), "paxoskv.db-wal is missing"),
    "cut within its header": (cut(0.00002), "the header of paxoskv.db-wal is damaged"),
    "cut to a tenth": (cut(0.1), "it has .* bytes, and had .* at least"),
    "cut by a byte": (cut(0.999999), "it has .* bytes, and had .* at least"),
    "a bit in its header": (
        lambda folder: flip(folder / "paxoskv.db-wal", 17, 0),
        "the header of paxoskv.db-wal is|paxoskv.db-wal is damaged .its header",
    ),
    "a bit eight frames before its last": (in_frame(-8), r"paxoskv.db-wal is damaged .its frame \d+ is invalid"),
}


@pytest.mark.parametrize("with_index", [True, False], ids=["killed", "power cut"])
@pytest.mark.parametrize("case", WALS)
async def test_a_wal_that_has_lost_commits_is_refused(
    killed: Path, tmp_path: Path, case: str, with_index: bool
) -> None:
    """SQLite would accept the remainder, and the node would forget promises."""
    damage, message = WALS[case]
    damage(killed)
    folder = copied(killed, tmp_path / "damaged", without="" if with_index else "paxoskv.db-shm")
    before = {name: (folder / name).read_bytes() for name in FILES[:2] if (folder / name).exists()}
    for _ in range(2):
        with pytest.raises(StorageError, match=message) as refused:
            await SqliteStorage.open(folder, NODE)
        assert str(folder / "paxoskv.db") in str(refused.value)
    assert {name: (folder / name).read_bytes() for name in FILES[:2] if (folder / name).exists()} == before


async def test_only_the_index_distinguishes_a_corrupt_last_commit_from_a_torn_one(killed: Path, tmp_path: Path) -> None:
    in_frame(0)(killed)
    with pytest.raises(StorageError, match="frames can be read"):
        await SqliteStorage.open(copied(killed, tmp_path / "killed too"), NODE)
    # After a power cut, this could be an unacknowledged commit.
    found = await content(copied(killed, tmp_path / "power cut", without="paxoskv.db-shm"))
    assert found["peers"] == {2: "uuid-2"}


async def test_a_torn_frame_header_is_not_a_lost_commit(killed: Path, tmp_path: Path) -> None:
    """A torn frame header can pair the current salt with an old commit marker, and must not count as a commit."""
    storage = await SqliteStorage.open(killed, NODE)
    # This restarts the WAL. Every 64th header spans two sectors.
    await storage.write_records([(b"large", bytes(70 * PAGE))])
    headers = [32 + frame * (24 + PAGE) for frame in range(end_of_frames(killed))]
    folder = copied(killed, tmp_path / "power cut", without="paxoskv.db-shm")
    await storage.close()
    [torn] = [offset for offset in headers if offset % 512 == 512 - 8]
    with (folder / "paxoskv.db-wal").open("r+b") as wal:
        for offset, data in ((headers[0], bytes(24)), (torn + 4, b"\0\0\0\1")):
            wal.seek(offset)
            wal.write(data)
    assert (await content(folder))["rows"] == ROWS


async def test_an_older_wal_is_refused(killed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = await SqliteStorage.open(killed, NODE)
    older = (killed / "paxoskv.db-wal").read_bytes()
    for number in range(3):
        await storage.queue.submit(storage._maintenance.checkpoint_wal, first=True)
        await storage.remember_peer(4 + number, "uuid")
    crashed = copied(killed, tmp_path / "crashed")
    await storage.close()
    (crashed / "paxoskv.db-wal").write_bytes(older)
    with pytest.raises(StorageError, match="older than its index"):
        await SqliteStorage.open(crashed, NODE)


async def test_a_stale_wal_index_is_accepted(killed: Path, tmp_path: Path) -> None:
    """The index is never synced, so a power cut can leave a stale one with a higher frame count."""
    storage = await SqliteStorage.open(killed, NODE)
    await storage.write_records([(b"large", bytes(70 * PAGE))])
    older = (killed / "paxoskv.db-shm").read_bytes()
    await storage.queue.submit(storage._maintenance.checkpoint_wal, first=True)
    await storage.remember_peer(4, "uuid")
    crashed = copied(killed, tmp_path / "crashed")
    assert end_of_frames(crashed) < int.from_bytes(older[16:20], "little")
    await storage.close()
    (crashed / "paxoskv.db-shm").write_bytes(older)
    assert 4 in (await content(crashed))["peers"]


async def test_a_kill_during_a_wal_restart_loses_nothing(killed: Path) -> None:
    """The index is updated first, so it has the next salt and no frames."""
    index = killed / "paxoskv.db-shm"
    data = index.read_bytes()
    salt = int.from_bytes(data[32:36], "big") + 1
    header = data[:16] + bytes(4) + data[20:32] + salt.to_bytes(4, "big") + data[36:40]
    header += struct.pack("=2I", *walfile._sum(header, "="))
    index.write_bytes(header * 2 + data[2 * len(header) :])
    found = walfile.read_index(index)
    assert found is not None
    assert found.frames == 0
    assert (await content(killed))["rows"] == ROWS


@pytest.mark.parametrize("seed", range(2))
async def test_a_flipped_bit_in_a_killed_nodes_files_is_never_served(killed: Path, tmp_path: Path, seed: int) -> None:
    right = await content(copied(killed, tmp_path / "right"))
    rng = random.Random(seed)
    used = {
        "paxoskv.db": (killed / "paxoskv.db").stat().st_size,
        "paxoskv.db-wal": 32 + end_of_frames(killed) * 4120,
        # Damage to the last record is indistinguishable from a torn write.
        "paxoskv.journal": (len(ROWS) - 1) * journal.BLOCK_BYTES,
    }
    refusals = 0
    for number in range(40):
        name = rng.choice(list(used))
        folder = copied(killed, tmp_path / f"flipped-{number}")
        flip(folder / name, rng.randrange(used[name]), rng.randrange(8))
        refusals += await is_refused(folder, right)
        shutil.rmtree(folder)
    assert refusals > 5


async def test_a_damaged_page_does_not_hide_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a file too large to verify at startup, a corrupt interior page must not make keys appear absent."""
    monkeypatch.setattr(integrity, "CHECKED_BYTES_MAX", 0)
    keys = [b"key-%05d" % number for number in range(6000)]
    storage = await SqliteStorage.open(tmp_path, NODE)
    for start in range(0, len(keys), 1000):
        await storage.write_records([(key, bytes(100)) for key in keys[start : start + 1000]])
    await storage.close()
    path = tmp_path / datafile.FILE
    whole = path.read_bytes()
    places = [
        page + at
        for page in range(PAGE, len(whole), PAGE)
        if whole[page] == 2  # An interior page of an index.
        for at in range(PAGE - 9)
        if whole[page + at : page + at + 4] == b"key-"
    ]
    rng = random.Random(0)
    hidden = 0
    while hidden < 50:
        damaged = bytearray(whole)
        damaged[rng.choice(places) + rng.randrange(4, 9)] ^= 1 << rng.randrange(3)
        path.write_bytes(damaged)
        with contextlib.closing(sqlite3.connect(f"{schema.uri(path)}?mode=ro&immutable=1", uri=True)) as connection:
            found = {
                key for key in keys if connection.execute("SELECT 1 FROM records WHERE key = ?", (key,)).fetchone()
            }
        if len(found) == len(keys):
            continue
        storage = await SqliteStorage.open(tmp_path, NODE)
        for key in set(keys) - found:
            with pytest.raises(StorageError, match="damaged"):
                await storage.load([key])
            hidden += 1
        await storage.close()
