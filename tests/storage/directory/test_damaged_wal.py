"""A damaged WAL is told from an unfinished copy, and a rebuild reads past the damage or refuses (H11)."""

import asyncio
import contextlib
import random
import sqlite3
import struct
from collections import Counter
from unittest import mock

import pytest
from harness.mutants import Mutant, planted
from storage.directory.test_rebuild import BAD_PAGE, KEY, KEYS, Store, check_rebuilt, fast, record_of  # noqa: F401
from storage.test_recheck import crash
from storage.test_scrub import INDEX_LEAF, PAGE, filled

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage import errors, rereading, sqlite
from paxoskv.storage.directory import damaged_wal, datafile, lost_votes, rebuilds, recheck, walfile

FRAME = walfile.FRAME_HEADER_BYTES + PAGE
NAMES = DATABASE, WAL, INDEX = [datafile.FILE + suffix for suffix in ("", "-wal", "-shm")]


@pytest.fixture(autouse=True)
def small_wal_without_pauses(monkeypatch):
    monkeypatch.setattr(sqlite, "WAL_EXTENT_BYTES", 80 * PAGE)
    monkeypatch.setattr(rereading, "PAUSES_S", (0, 0))


def header_of(frame):
    return walfile.HEADER_BYTES + frame * FRAME


class Killed(Store):
    """A node that was killed with several commits in its WAL, above those of an earlier WAL."""

    async def run(self, ending="rows"):
        await self.fill()
        storage = await self.kit.open()
        for promise in (2100, 2200, 2300):
            await self.write(storage, {key: record_of(key, promise) for key in KEYS})
        await storage.queue.submit(storage._maintenance.checkpoint_wal)
        self.earlier_wal, self.earlier_index = [(self.kit.folder / name).read_bytes() for name in (WAL, INDEX)]
        await self.write(storage, {key: record_of(key, 3000) for key in KEYS[100:200]})
        self.stale_index = (self.kit.folder / INDEX).read_bytes()
        await storage.remember_peer(3, "first")
        await self.write(storage, {KEYS[120]: None, KEYS[290]: None})
        await self.write(storage, {key + b"+": record_of(key, 4000) for key in KEYS[:40]} | {KEY: record_of(KEY, 5000)})
        if ending != "rows":
            await storage.remember_peer(3, "second")
        if ending in ("checkpoint", "restart"):
            await storage.queue.submit(storage._maintenance.checkpoint_wal)
        if ending == "restart":
            self.earlier_wal, self.earlier_index = [(self.kit.folder / name).read_bytes() for name in (WAL, INDEX)]
            for uuid in ("third", "fourth", "fifth"):
                await storage.remember_peer(3, uuid)
        self.peers, self.writes = storage.peers, DataDirectory(self.kit.folder).count_writes(storage)
        await crash(self.kit, storage)
        self.files = {name: (self.kit.folder / name).read_bytes() for name in NAMES}
        self.frames = walfile.read_index(self.kit.folder / INDEX).frames
        return self

    def damage(self, changes, index=None):
        """Start from the intact files, and overwrite the WAL at these offsets. An empty index counts as none."""
        rebuilds.delete_replaced(self.kit.folder)
        wal = bytearray(self.files[WAL])
        for offset, part in changes.items():
            wal[offset : offset + len(part)] = part
        for name, data in (self.files | {WAL: wal} | ({} if index is None else {INDEX: index})).items():
            (self.kit.folder / name).write_bytes(data)

    def flip(self, offset, bit=0):
        return {offset: bytes([self.files[WAL][offset] ^ 1 << bit])}

    def misdirect(self, intended, hit):
        return {intended: self.earlier_wal[intended:][:PAGE], hit: self.files[WAL][intended:][:PAGE]}

    def outcome(self, was_running=False):
        """Do what a start does. Return "passed", "unmarked", "refused", or the number of blanks."""
        folder, evidence = self.kit.folder, lost_votes.with_commits(BAD_PAGE, 2, self.writes)
        before = {name: (folder / name).read_bytes() for name in (DATABASE, WAL)}
        if not was_running:
            try:
                datafile.prepare(self.path, Identity("cluster-1", 1, "paxos", (1, 2, 3)))
            except errors.Unopenable, errors.Unusable:
                return "unmarked"
            except Damaged as error:
                directory, evidence = DataDirectory(folder), lost_votes.DAMAGE + errors.without_remedy(error)
                evidence = lost_votes.with_commits(evidence, directory.count_commits(), directory.count_writes(None))
            else:
                return "passed"
        rebuilt = None
        if lost_votes.can_be_rebuilt(evidence):
            with contextlib.suppress(StorageError):
                rebuilt = self.rebuild(evidence)
        assert not (folder / damaged_wal.FILE).exists()
        kept = folder if rebuilt is None else rebuilds.list_replaced(folder)[-1]
        assert {name: (kept / name).read_bytes() for name in before} == before
        if rebuilt is None:
            return "refused"
        assert len(check_rebuilt(self.path, self.written)) == rebuilt.blanks
        meta = recheck.read_metadata(self.path)
        assert (meta["metadata_writes"], meta["peer/3"]) == (self.writes + 1, self.peers[3]), "the metadata was stale"
        return rebuilt.blanks


@pytest.fixture
def killed(sqlite_kit):
    return Killed(sqlite_kit)


def list_faults(store, kind):
    """Return damage of one kind for the header and for every frame."""
    rng, blocks = random.Random(0), range(0, header_of(store.frames), PAGE)
    if kind == "page":
        return [store.flip(header_of(frame) + 24 + rng.randrange(PAGE)) for frame in range(store.frames)]
    if kind == "header":
        offsets = [*range(0, 32, 4), *[header_of(frame) + rng.randrange(24) for frame in range(store.frames)]]
        return [store.flip(offset, rng.randrange(8)) for offset in offsets]
    if kind == "zeroed":
        return [{at: bytes(PAGE)} for at in blocks if any(store.files[WAL][at : min(at + PAGE, blocks.stop)])]
    return [store.misdirect(at, rng.choice([other for other in blocks if other != at])) for at in blocks]


KINDS = ["page", "header", "zeroed", "misdirected"]


@pytest.mark.parametrize("ending", ["rows", "metadata"])
@pytest.mark.parametrize("was_running", [False, True], ids=["killed", "running"])
@pytest.mark.parametrize("kind", KINDS)
async def test_damage_to_any_frame_is_rebuilt_or_refused(killed, kind, was_running, ending):
    await killed.run(ending)
    outcomes = []
    for fault in list_faults(killed, kind):
        killed.damage(fault)
        outcomes.append(killed.outcome(was_running))
    counts = Counter(["rebuilt" if type(each) is int else each for each in outcomes])
    assert not counts["passed"]
    assert counts["unmarked"] <= 2, "only damage to the very end can pass for an unfinished copy"
    assert counts["rebuilt"] > len(outcomes) * (0.4 if kind == "misdirected" else 0.7)


@pytest.mark.parametrize("index", ["none", "earlier", "stale"])
@pytest.mark.parametrize("kind", ["page", "zeroed"])
async def test_after_a_power_cut_only_a_valid_last_commit_allows_a_rebuild(killed, kind, index):
    await killed.run("metadata")
    assert header_of(killed.frames - 1) % 512 == 504, "the last header spans two sectors, and must count all the same"
    outcomes = []
    for fault in list_faults(killed, kind):
        killed.damage(fault, {"none": b"", "earlier": killed.earlier_index, "stale": killed.stale_index}[index])
        outcomes.append(killed.outcome())
    # Damage to the last commit, or to the header that ends the one before, looks like a torn write.
    assert "passed" not in outcomes[:-4]
    assert sum([type(each) is int for each in outcomes]) > len(outcomes) * 0.6


# Single cases, which the mutants below get wrong


async def lose_the_last_write_of_metadata(killed, index=None):
    """Both of its frames are lost, so the previous write has a valid seal. The index lists a frame after them."""
    await killed.run("metadata")
    killed.damage(killed.flip(header_of(0) + 99) | {header_of(killed.frames - 2): bytes(2 * FRAME)}, index)
    assert killed.outcome() == "refused"


async def lose_it_although_the_index_lists_other_pages(killed):
    await killed.run("metadata")
    index = killed.files[INDEX][:136] + (9).to_bytes(4, "little") * 4062 + killed.files[INDEX][16384:]
    killed.damage(killed.flip(header_of(0) + 99) | {header_of(killed.frames - 2): bytes(2 * FRAME)}, index)
    assert killed.outcome() == "refused"


async def lose_it_under_a_mark_without_the_write(killed):
    await lose_the_last_write_of_metadata(killed)
    with pytest.raises(rebuilds.Refused, match="last write is unknown"):
        killed.rebuild()


async def lose_the_end_of_the_last_commit_and_the_index(killed):
    await killed.run("metadata")
    last = header_of(killed.frames - 1)
    killed.damage(killed.flip(header_of(0) + 99) | {last - 99: bytes(PAGE)}, b"")
    assert killed.outcome() == "refused"


async def lose_the_header_beside_the_index_of_an_earlier_wal(killed):
    """That index says that the database has all frames, and the file still has the last of them."""
    await killed.run()
    killed.damage(killed.flip(17), killed.earlier_index)
    assert killed.outcome() == "unmarked"
    with mock.patch.object(walfile, "_RESTARTS_OF_COMMIT_MAX", 0):  # As if no later frame were left.
        assert killed.outcome() == "unmarked"


async def lose_the_write_that_restarts_the_wal(killed):
    """The earlier WAL's header is back, and fits its last commits, which the present WAL has not overwritten yet."""
    await killed.run("restart")
    for index in (b"", killed.earlier_index):
        killed.damage({0: killed.earlier_wal[:PAGE]}, index)
        assert killed.outcome() == "unmarked"
    killed.damage({0: killed.earlier_wal[:PAGE]})
    assert killed.outcome() == 0, "a current index replaces the header"


async def lose_that_write_when_few_earlier_frames_remain(killed):
    """SQLite then sees an empty WAL, and no two commits fit the header."""
    await killed.run()
    killed.damage({0: killed.earlier_wal[:PAGE]}, b"")
    assert killed.outcome() == "unmarked"


async def lose_every_write_of_the_header(killed):
    """The header is that of a WAL from a thousand restarts ago."""
    await killed.run()
    header = bytearray(killed.earlier_wal[: walfile.HEADER_BYTES])
    header[16:20] = ((int.from_bytes(header[16:20]) - 1000) % 2**32).to_bytes(4)
    header[24:] = struct.pack(">II", *walfile._sum(header[:24], ">" if header[3] & 1 else "<"))
    killed.damage({0: bytes(header)}, b"")
    assert killed.outcome() == "unmarked"


async def flip_a_bit_in_the_salt_of_a_dead_frame(killed):
    """A frame that is left from the earlier WAL then seems to be from a later one."""
    await killed.run()
    salt_at = header_of(killed.frames + 3) + 8
    later = (int.from_bytes(killed.files[WAL][16:20]) + 1) % 2**32
    killed.damage({})
    intact = killed.outcome()
    killed.damage({salt_at: later.to_bytes(4)})
    assert killed.outcome() == intact != "unmarked"


async def tear_the_first_commit_twice(killed):
    """A WAL without a valid commit keeps its salt, so the start's commit lies before the end of the torn one."""
    await killed.fill()
    storage = await killed.kit.open()
    await killed.write(storage, {key: record_of(key, 3000) for key in KEYS})
    await crash(killed.kit, storage)
    killed.files = {name: (killed.kit.folder / name).read_bytes() for name in NAMES}
    killed.writes = None
    killed.damage(killed.flip(header_of(0) + 999), b"")
    with mock.patch.object(sqlite, "WAL_EXTENT_BYTES", 0):  # The WAL is long enough already.
        await crash(killed.kit, await killed.kit.open())
    killed.files[WAL] = (killed.kit.folder / WAL).read_bytes()
    killed.damage(killed.flip(header_of(0) + 999), b"")
    assert killed.outcome() == "unmarked"


async def zero_a_frame_that_the_database_has_too(killed):
    await killed.run("checkpoint")
    killed.damage({header_of(killed.frames - 2): bytes(PAGE)})
    assert killed.outcome() == 0


async def flip_the_last_frame(killed):
    """A copy could have stopped there, unless the running node has marked the directory."""
    await killed.run()
    killed.damage(killed.flip(killed.files[WAL].rindex(b"4000 of", 0, header_of(killed.frames))))
    assert [killed.outcome(), killed.outcome(was_running=True)] == ["unmarked", 1]


async def stop_a_copy_that_has_its_full_length(killed):
    await killed.run()
    for at in range(0, header_of(killed.frames) - 8, 3 * PAGE):
        for rest in (bytes(len(killed.files[WAL]) - at), killed.earlier_wal[at:]):
            killed.damage({at: rest})
            assert killed.outcome() == "unmarked"


async def truncate_a_damaged_wal(killed):
    await killed.run()
    killed.damage(killed.flip(header_of(15) + 99))
    with (killed.kit.folder / WAL).open("r+b") as wal:
        wal.truncate(header_of(killed.frames))
    assert killed.outcome() == "unmarked"


WALS = "paxoskv.storage.directory.damaged_wal:"
APPLY = WALS + "_apply_frames"
CHECK_WAL = "paxoskv.storage.directory.integrity:_check_wal"
LATER = "paxoskv.storage.directory.walfile:Log.has_later_frames"
MUTANTS = {
    Mutant("lost pages stay stale", "H11", APPLY, "page > 1 and is_exact", "False"): lose_the_last_write_of_metadata,
    Mutant("an unknown page is harmless", "H11", APPLY, "page is None and is_exact", "False"): (
        lose_it_although_the_index_lists_other_pages
    ),
    Mutant("the index is trusted", "H11", WALS + "survey", "pages = []", "pass"): (
        lose_it_although_the_index_lists_other_pages
    ),
    Mutant("any mark will do", "H11", "paxoskv.storage.directory.rebuild:_find_source", "is None", "== -1"): (
        lose_it_under_a_mark_without_the_write
    ),
    Mutant("an unfinished commit is dropped", "H11", WALS + "survey", "else current[-1]", "else committed"): (
        lose_the_end_of_the_last_commit_and_the_index
    ),
    Mutant("any index replaces the header", "H11", WALS + "survey", "frames[1:2]", "frames"): (
        lose_the_header_beside_the_index_of_an_earlier_wal
    ),
    Mutant("an earlier WAL is patched in", "H11", WALS + "survey", "log.has_later_frames()", "False"): (
        lose_the_write_that_restarts_the_wal
    ),
    Mutant("a stale header passes", "H11", CHECK_WAL, "log.has_later_frames()", "False"): (
        lose_that_write_when_few_earlier_frames_remain
    ),
    Mutant("a header is stale for a few restarts only", "H11", LATER, "pages_after_commit or ", ""): (
        lose_every_write_of_the_header
    ),
    Mutant("a damaged salt is a later WAL's", "V6", LATER, "later - others", "later"): (
        flip_a_bit_in_the_salt_of_a_dead_frame
    ),
    Mutant("two torn commits are damage", "V6", WALS + "survey", "len(ends) == 2", "False"): (
        tear_the_first_commit_twice
    ),
    Mutant("a missing end is damage", "V6", WALS + "survey", "bad < number <= committed", "True"): (
        stop_a_copy_that_has_its_full_length
    ),
}


@pytest.mark.parametrize(
    "case",
    [
        *dict.fromkeys(MUTANTS.values()),
        flip_the_last_frame,
        zero_a_frame_that_the_database_has_too,
        truncate_a_damaged_wal,
    ],
)
async def test_a_rebuild_needs_the_metadata_of_the_last_commit_and_complete_files(killed, case):
    await case(killed)


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
async def test_a_mutant_is_caught(killed, mutant):
    with planted(mutant), pytest.raises((AssertionError, pytest.fail.Exception)):
        await MUTANTS[mutant](killed)


# Damage that hides whether the files are complete


async def test_a_damaged_wal_counts_as_damage_in_raft_mode_too(sqlite_kit):
    identity = Identity("cluster-1", 1, "raft", (1, 2, 3))
    storage = await sqlite_kit.open(identity)
    for node in (2, 3):
        await storage.remember_peer(node, "uuid")
    await crash(sqlite_kit, storage)
    with (sqlite_kit.folder / WAL).open("r+b") as wal:
        wal.write(bytes(PAGE))
    with pytest.raises(Damaged, match=f"{WAL} is damaged"):
        await sqlite_kit.open(identity)


@pytest.mark.parametrize("page", [b"CREATE TABLE", b"incarnation"], ids=["schema", "metadata"])
@pytest.mark.parametrize("lacking", [None, "WAL", "frames", "last page", "its contents"])
async def test_a_bad_schema_or_metadata_page_is_damage_only_in_complete_files(sqlite_kit, page, lacking):
    store = await Store(sqlite_kit).fill()
    at = 100 if page == b"CREATE TABLE" else store.page_with(page, INDEX_LEAF)
    store.damage({at: bytes(100)} | ({len(store.new) - PAGE: bytes(PAGE)} if lacking == "its contents" else {}))
    if lacking == "WAL":
        (sqlite_kit.folder / WAL).unlink()
    elif lacking == "frames":
        (sqlite_kit.folder / WAL).write_bytes(bytes(PAGE))
    elif lacking == "last page":
        store.path.write_bytes(store.path.read_bytes()[:-PAGE])
    with pytest.raises(errors.Unusable if lacking else Damaged):
        await sqlite_kit.open()


async def test_a_write_of_metadata_that_meets_a_malformed_page_reports_damage(sqlite_kit):
    storage, failures = await filled(sqlite_kit), []
    storage.on_failed = failures.append
    await storage.remember_peer(2, "uuid")
    with (sqlite_kit.folder / WAL).open("r+b") as wal:
        wal.seek(header_of(walfile.read_index(sqlite_kit.folder / INDEX).frames - 2) + 24)
        wal.write(bytes(PAGE))
    await storage.queue.connection.empty_cache()
    with pytest.raises(StorageError):
        await storage.remember_peer(3, "uuid")
    await asyncio.sleep(0)
    assert [type(failure) for failure in failures] == [Damaged]
    assert isinstance(failures[0].__cause__, sqlite3.DatabaseError)
