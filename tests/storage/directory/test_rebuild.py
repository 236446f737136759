"""After a rebuild, each key has its record as last written, or a blank at or above its promise (H1, H11, H12)."""

import contextlib
import errno
import random
import shutil
import sqlite3
from collections import Counter
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
from harness.mutants import Mutant, planted
from storage.test_scrub import INDEX_LEAF, PAGE, TABLE_LEAF, commit, no_pause

from paxoskv.core import blanks, features
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.storage import errors, scrub
from paxoskv.storage.database import checksum, meta_seal, row_copier, schema, summary, totals
from paxoskv.storage.directory import datafile, integrity, lost_votes, rebuild, rebuilds, recheck
from paxoskv.storage.directory.rebuilds import Refused
from paxoskv.storage.journal import journal

KEYS = [b"key/%03d" % number for number in range(300)]
KEY = KEYS[150]
NOW = 1_800_000_000
BAD_PAGE = f"{lost_votes.DAMAGE}paxoskv.db is damaged (SQLITE_CORRUPT)"
WRONG_SUM = f"{lost_votes.DAMAGE}paxoskv.db is damaged ({totals.MISMATCH})"


@pytest.fixture(autouse=True)
def fast(monkeypatch):
    monkeypatch.setattr(row_copier, "_PROBES_PER_STRIDE", 16)
    monkeypatch.setattr(rebuild, "READ_ERROR_WAIT_S", 0)
    monkeypatch.setattr(scrub, "STEP_ROWS", 50)


def record_of(key, promise, size=100):
    return promise.to_bytes(8, "big") + (b"%d of %s" % (promise, key or b"engine")).ljust(size, b".")


class Store:
    """A stopped node's directory, what was written to it, and its database before and after the last changes."""

    def __init__(self, kit):
        self.kit, self.written = kit, {}

    @property
    def path(self):
        return self.kit.folder / datafile.FILE

    async def write(self, storage, records):
        await storage.write_records(list(records.items()))
        self.written = {key: record for key, record in (self.written | records).items() if record is not None}

    async def fill(self, changes=None):
        """`changes` are the last records to be written. By default, all keys but the engine's promise more."""
        storage = await self.kit.open()
        await storage.save_metadata({"features": features.RECORD_REPAIR})
        await storage.remember_peer(2, "uuid")
        first = {key: record_of(key, 1000) for key in KEYS} | {b"long": record_of(b"long", 1000, 9000)}
        await self.write(storage, {b"": record_of(b"", 1 << 60)} | first)
        await commit(storage)
        await storage.queue.submit(storage._maintenance.checkpoint_wal)
        self.old = self.path.read_bytes()
        await self.write(storage, {key: record_of(key, 2000) for key in KEYS} if changes is None else changes)
        await commit(storage)
        await storage.queue.submit(storage._maintenance.checkpoint_wal)
        self.running = self.path.read_bytes()
        self.writes = rebuild.count_writes(storage.queue.meta)
        await storage.close()
        self.new = self.path.read_bytes()
        return self

    def page_with(self, text, kind=TABLE_LEAF, image=None):
        data = image or self.new
        return next(at for at in range(0, len(data), PAGE) if data[at] == kind and text in data[at : at + PAGE])

    def damage(self, changes):
        """Start from the intact database, and overwrite it at these offsets."""
        data = bytearray(self.new)
        for offset, part in changes.items():
            data[offset : offset + len(part)] = part
        rebuilds.delete_replaced(self.kit.folder)
        self.path.write_bytes(data)

    def zero(self, text, kind=TABLE_LEAF):
        self.damage({self.page_with(text, kind): bytes(PAGE)})

    def misdirect(self, intended, hit):
        self.damage({intended: self.old[intended : intended + PAGE], hit: self.new[intended : intended + PAGE]})

    def rebuild(self, evidence=f"{BAD_PAGE}, after commit 2", now=NOW):
        return rebuild.rebuild(self.kit.folder, evidence, now, lambda rows: None)

    def outcome(self):
        """Rebuild as after a start, which knows nothing but the files. Return the number of blanks, or None."""
        before = self.path.read_bytes()
        try:
            rebuilt = self.rebuild()
        except StorageError:
            assert self.path.read_bytes() == before
            assert not list(self.kit.folder.glob("*rebuilding*")) + rebuilds.list_replaced(self.kit.folder)
            return None
        assert (rebuilds.list_replaced(self.kit.folder)[-1] / datafile.FILE).read_bytes() == before
        assert len(check_rebuilt(self.path, self.written)) == rebuilt.blanks
        assert recheck.read_metadata(self.path)[meta_seal.WRITES] == self.writes + 1, "the metadata was stale"
        return rebuilt.blanks


def check_rebuilt(path, written):
    """Assert the claim of this file, and that the database is intact. Return the blank keys."""
    meta = integrity.check_content(path, 0, None)
    with contextlib.closing(sqlite3.connect(f"{schema.uri(path)}?immutable=1", uri=True)) as database:
        found = dict(database.execute("SELECT key, record FROM records"))
    assert found.keys() == written.keys(), "the keys differ"
    blank = {key for key in found if found[key] != written[key]}
    for key in blank:
        assert key, "the engine's record has changed"
        assert blanks.is_blank(found[key]), "a row is stale"
        assert blanks.promise_of(found[key]) >= blanks.promise_of(written[key]), "a blank is below its promise"
    assert_summarizes(summary.Summary.from_metadata(meta), found)
    return blank


def assert_summarizes(stored, records):
    expected, guards = summary.Summary(), checksum.of_keys(records)
    expected.buckets.add_rows(guards, checksum.of_records(guards, records.values()))
    assert stored.buckets.encode() == expected.buckets.encode(), "the bucket sums differ"
    assert stored.ceiling >= max([blanks.promise_of(records[key]) for key in records if key]), "the ceiling is too low"


@pytest.fixture
def store(sqlite_kit):
    return Store(sqlite_kit)


# The summary


async def write_during_adoption(store, seed=0):
    """An earlier release has changed a row. The scrub then finds the summary while keys come and go."""
    await store.fill()
    store.written[KEY] = record = record_of(KEY, 5000)
    with contextlib.closing(sqlite3.connect(store.path, isolation_level=None)) as database:
        database.execute(
            "UPDATE records SET record = ?, crc = ? WHERE key = ?", (record, checksum.of_record(KEY, record), KEY)
        )
        database.execute(*schema.upsert_meta({"incarnation": 2, "closed": 2}))
    await (await store.kit.open()).close()
    storage, rng = await store.kit.open(), random.Random(seed)
    assert not summary.allows_blanks(storage.queue.meta), "the ceiling is still trusted"

    async def work():
        keys = rng.sample([*KEYS[:150], *KEYS[151:], *[key + b"+" for key in KEYS]], 40)
        await store.write(storage, {key: rng.choice([None, record_of(key, rng.randrange(4000))]) for key in keys})

    await storage.scrub(work)
    assert storage._records.ceiling == 5000
    await storage.reserve(9)
    await storage.forget_peers()
    await work()
    await storage.close()
    assert_summarizes(summary.Summary.from_metadata(datafile.read_offline(store.path)), store.written)


async def test_an_earlier_release_voids_the_summary_until_a_scrub_has_read_all_rows(store):
    await write_during_adoption(store)


async def raise_a_promise_behind_the_scrub(store):
    await store.fill()
    with contextlib.closing(sqlite3.connect(store.path, isolation_level=None)) as database:
        database.execute(*schema.upsert_meta({"incarnation": 2, "closed": 2}))
    storage = await store.kit.open()

    async def write_first_key():
        await store.write(storage, {} if storage._records.ceiling else {KEYS[0]: record_of(KEY, 7000)})

    await storage.scrub(write_first_key, reads_journal=False)
    assert storage._records.ceiling == 7000


async def test_the_ceiling_covers_writes_behind_the_scrub(store):
    await raise_a_promise_behind_the_scrub(store)


async def test_the_ceiling_ignores_the_engines_record_and_outlasts_its_row(store):
    await store.fill({KEY: record_of(KEY, 3000)})
    storage = await store.kit.open()
    await storage.write_records([(KEY, None)])
    await store.kit.crash(storage)
    assert (await store.kit.open())._records.ceiling == 3000


@pytest.mark.parametrize(
    ("mode", "nodes", "metadata", "is_allowed"),
    [
        ("paxos", 3, {}, True),
        ("raft", 3, {}, False),
        ("paxos", 2, {}, False),
        ("paxos", 3, {"features": features.WATCH}, False),
        ("paxos", 3, {summary.REPLICAS: "1"}, False),
        ("paxos", 1, {summary.REPLICAS: "3"}, True),
    ],
)
async def test_blanks_need_paxos_mode_the_feature_and_three_replicas(sqlite_kit, mode, nodes, metadata, is_allowed):
    storage = await sqlite_kit.open(Identity("cluster-1", 1, mode, tuple(range(1, nodes + 1))))
    await storage.save_metadata({"features": features.RECORD_REPAIR} | metadata)
    await storage.write_records([(KEY, record_of(KEY, 7))])
    await storage.scrub(no_pause)
    assert summary.allows_blanks(storage.queue.meta) == is_allowed
    assert storage._records.ceiling == (7 if mode == "paxos" and (nodes == 3 or is_allowed) else None)


def test_the_checksum_of_a_long_row_always_takes_the_same_space():
    values = [checksum.with_fixed_size("name", f"{number} +/=" * number) for number in range(100)]
    assert min([checksum.of_meta("name", value) for value in values]) >= 1 << 31


# Damage anywhere


async def test_any_zeroed_page_is_rebuilt_unless_no_peer_could_supply_it(store):
    await store.fill()
    refused = []
    for at in range(0, len(store.new), PAGE):
        store.damage({at: bytes(PAGE)})
        if store.outcome() is None:
            refused.append(at)
    # The schema, the root of the table, the engine's record, and the metadata with the second half of its seal.
    assert len(refused) <= 5 < len(store.new) // PAGE // 4


@pytest.mark.parametrize("seed", [0])
async def test_a_flipped_bit_anywhere_is_rebuilt_or_refused(store, seed):
    await store.fill()
    rng, outcomes = random.Random(seed), Counter()
    for _ in range(150):
        # Half of them hit a page's header or its first cell pointers, which affect many rows.
        at = rng.randrange(0, len(store.new), PAGE) + rng.randrange(rng.choice((24, PAGE)))
        store.damage({at: bytes([store.new[at] ^ 1 << rng.randrange(8)])})
        outcomes[store.outcome()] += 1
    assert outcomes[None] < 20 < outcomes[1]


@pytest.mark.parametrize("seed", [0])
async def test_a_misdirected_write_between_any_pages_is_rebuilt_or_refused(store, seed):
    changes = {key: record_of(key, 2000) for key in KEYS} | dict.fromkeys(KEYS[100::40])
    await store.fill(changes | {key + b"+": record_of(key, 3000) for key in KEYS[::60]})
    pages, rng, outcomes = range(0, len(store.old), PAGE), random.Random(seed), Counter()
    engines_page = store.page_with(b"of engine")
    for intended in [at for at in pages if store.old[at : at + PAGE] != store.new[at : at + PAGE]]:
        for hit in rng.sample([at for at in pages if at != intended], 4):
            store.misdirect(intended, hit)
            is_among_rows = store.new[intended] == store.new[hit] == TABLE_LEAF and hit != engines_page
            outcomes[is_among_rows, store.outcome() is not None] += 1
    assert set(outcomes) == {(True, True), (False, True), (False, False)}


# Single cases, which the mutants below get wrong


async def misdirect_rows(store):
    await store.fill()
    intended, hit = store.page_with(KEY), store.page_with(KEYS[250])
    store.misdirect(intended, hit)
    on_both = [key for key in KEYS if key in store.new[intended : intended + PAGE] + store.new[hit : hit + PAGE]]
    assert store.outcome() == len(on_both)


async def flip_a_value(store):
    await store.fill()
    store.damage({store.new.index(b"2000 of " + KEY): b"3"})
    assert store.outcome() == 1


async def flip_a_checksum_and_overwrite_the_row(store):
    """The running node finds a wrong sum, although all its rows are intact by then."""
    await store.fill()
    store.damage({store.new.index(store.written[KEY]) - 1: b"?"})
    with mock.patch.object(integrity, "CHECKED_BYTES_MAX", 0):
        storage = await store.kit.open()
    await store.write(storage, {KEY: record_of(KEY, 2001)})
    with pytest.raises(StorageError, match="do not add up"):
        await storage.scrub(no_pause)
    evidence = lost_votes.with_commits(WRONG_SUM, storage.boundary(), rebuild.count_writes(storage.queue.meta))
    await store.kit.crash(storage)
    store.rebuild(evidence)
    assert check_rebuilt(store.path, store.written) == {KEY}


async def lose_the_write_of_a_deletion(store):
    await store.fill({KEY: None})
    for kind in (TABLE_LEAF, INDEX_LEAF):
        at = store.page_with(KEY, kind, store.old)
        store.damage({at: store.old[at : at + PAGE]})
        assert store.outcome() == 0


async def zero_a_page_of_the_index(store):
    await store.fill()
    store.zero(KEY, INDEX_LEAF)
    assert store.outcome() == 0


async def flip_the_bucket_sums(store):
    await store.fill()
    sums = datafile.read_offline(store.path)[meta_seal.BUCKETS].encode()
    flip = {store.new.index(sums[-50:]): b"!"}
    store.damage(flip)
    with pytest.raises(errors.Damaged):
        await store.kit.open()
    assert store.outcome() == 0
    at = store.page_with(KEY)
    store.damage(flip | {at: store.old[at : at + PAGE]})
    assert store.outcome() is None


async def lose_a_key_in_table_and_index(store):
    await store.fill()
    store.damage(
        {
            store.page_with(KEY, kind) + store.new[store.page_with(KEY, kind) :].index(KEY): b"K"
            for kind in (TABLE_LEAF, INDEX_LEAF)
        }
    )
    with pytest.raises(Refused, match="keys that can be read"):
        store.rebuild()


async def misdirect_the_metadata_onto_the_only_changed_row(store):
    """All other rows add up to the old metadata, whose ceiling is below the lost promise."""
    await store.fill({KEY: record_of(KEY, 9000)})
    store.misdirect(store.page_with(b"incarnation", INDEX_LEAF), store.page_with(KEY))
    assert store.outcome() is None


async def misdirect_each_write_of_the_metadata_onto_the_index(store):
    """All rows are intact, but the node would forget a peer. Its earlier seal must not survive in a free page."""
    await store.fill({b"long": None})
    storage, images = await store.kit.open(), []
    for number in range(10, 34):  # The checksums are random, and only a change of their size would move the seal.
        await storage.remember_peer(3, f"uuid {number}")
        await storage.queue.submit(storage._maintenance.checkpoint_wal)
        images.append(store.path.read_bytes())
    await store.kit.crash(storage)
    store.path.with_name("paxoskv.db-wal").write_bytes(bytes(100))  # It would have the last page again.
    for old, new in pairwise(images):
        store.old, store.new = old, new
        store.misdirect(store.page_with(b"peer/3", INDEX_LEAF), store.page_with(KEY, INDEX_LEAF))
        with mock.patch.object(integrity, "_check_wal"), pytest.raises(StorageError, match="metadata_seal"):
            store.rebuild()


async def lose_the_writes_of_all_metadata(store):
    await store.fill({KEY: record_of(KEY, 9000)})
    at = store.page_with(b"9000 of " + KEY)
    rows, store.new = store.new[at : at + PAGE], store.old
    store.damage({at: rows})
    store.path.with_name("paxoskv.db-wal").write_bytes(bytes(100))
    with mock.patch.object(integrity, "_check_wal"), pytest.raises(Refused, match="older than its rows"):
        store.rebuild()


async def hide_a_row_of_the_metadata(store):
    await store.fill()
    with contextlib.closing(sqlite3.connect(store.path, isolation_level=None)) as database:
        database.execute("DELETE FROM meta WHERE name = 'peer/2'")
    assert store.outcome() is None


async def flip_the_engines_record(store):
    await store.fill()
    store.damage({store.new.rindex(b"of engine"): b"O"})
    assert store.outcome() is None


async def lose_the_write_of_the_engines_record(store):
    await store.fill({b"": record_of(b"", 1 << 60, 100).upper()})
    at = store.page_with(b"OF ENGINE")
    store.damage({at: store.old[at : at + PAGE]})
    with pytest.raises(Refused):
        store.rebuild()


async def delete_a_stale_row(store):
    """The node has acted on a stale row, and nothing is left to turn into a blank."""
    await store.fill({KEY: record_of(KEY, 2000)})
    store.damage({store.page_with(KEY): store.old[store.page_with(KEY) :][:PAGE]})
    with mock.patch.object(integrity, "CHECKED_BYTES_MAX", 0):
        storage = await store.kit.open()
    await store.write(storage, {KEY: None})
    await storage.close()
    with pytest.raises(Refused, match="since been deleted"):
        store.rebuild()


async def lose_all_of_the_latest_writes(store):
    """The files are consistent. Only the mark of the running node knows better."""
    await store.fill()
    storage = await store.kit.open()
    await store.write(storage, {KEY: record_of(KEY, 9000)})
    evidence = lost_votes.with_commits(WRONG_SUM, storage.boundary(), rebuild.count_writes(storage.queue.meta))
    await storage.close()
    store.damage({})
    assert not lost_votes.can_be_rebuilt(f"{WRONG_SUM}, after commit 2")
    with pytest.raises(Refused, match="ends at write"):
        store.rebuild(evidence)


async def lose_the_end_of_the_journal(store):
    await store.fill()
    with pytest.raises(Refused, match="ends at commit 2"):
        store.rebuild(f"{BAD_PAGE}, after commit 3")


async def flip_the_journal(store):
    await store.fill()
    with (store.kit.folder / datafile.JOURNAL).open("r+b") as file:
        file.seek(journal.BLOCK_BYTES + 25)
        file.write(b"!")
    assert store.outcome() is None


class FailingSource:
    """A connection on which SQLite takes some I/O errors for damage."""

    def __init__(self, path, is_failing):
        self.connection, self.is_failing = row_copier.open_damaged(path), is_failing
        self.close = self.connection.close

    def execute(self, sql, parameters=()):
        if "WHERE rowid" in sql and 100 <= parameters[0] < 110 and self.is_failing():
            raise sqlite3.DatabaseError("database disk image is malformed")
        return self.connection.execute(sql, parameters)


async def fail_some_reads(store):
    """An outage that ends during the wait makes no blanks. A bad sector does."""
    await store.fill()
    with (
        mock.patch.object(rebuild, "_is_readable", return_value=False),
        mock.patch.object(rebuild.time, "sleep") as sleep,
    ):
        with mock.patch.object(rebuild, "open_damaged", lambda path: FailingSource(path, lambda: not sleep.called)):
            assert store.outcome() is None
        with mock.patch.object(rebuild, "open_damaged", lambda path: FailingSource(path, lambda: True)):
            assert store.outcome() == 10


async def damage_it_again_and_again(store):
    await store.fill()
    for hours in (0, 20, 40):
        store.rebuild(now=NOW + 3600 * hours)
    with pytest.raises(Refused, match="replace the disk"):
        store.rebuild(now=NOW + 3600 * 60)
    store.rebuild(now=NOW + 3600 * 65)
    assert [path.name for path in rebuilds.list_replaced(store.kit.folder)] == [f"replaced-{n}" for n in (1, 2, 3, 4)]


REBUILD = "paxoskv.storage.directory.rebuild:"
WRITER = "paxoskv.storage.database.record_writer:RecordWriter."
RUN, CONDITIONS = REBUILD + "_Rebuild.run", REBUILD + "_check_conditions"
MUTANTS = {
    Mutant(
        "a row may exceed the ceiling", "H11", REBUILD + "_Rebuild._find_stale_rows", "> self._ceiling", "< 0"
    ): lose_the_writes_of_all_metadata,
    Mutant(
        "the seal moves between pages",
        "H11",
        "paxoskv.storage.database.checksum:with_fixed_size",
        ">= 1 << 31",
        ">= 0",
    ): misdirect_each_write_of_the_metadata_onto_the_index,
    Mutant(
        "writes leave the ceiling", "H1", WRITER + "_commit", "max(summary.ceiling, self._highest)", "0"
    ): flip_a_value,
    Mutant(
        "only the scrub's rows count", "H1", WRITER + "complete_totals", "self._highest", "0"
    ): raise_a_promise_behind_the_scrub,
    Mutant(
        "an earlier release keeps the ceiling",
        "H1",
        "paxoskv.storage.database.summary:read_ceiling",
        "and meta_seal.is_sealed(meta)",
        "",
    ): write_during_adoption,
    Mutant(
        "a blank is below the ceiling", "H1", RUN, "encode_blank(self._ceiling)", "encode_blank(1000)"
    ): flip_a_value,
    Mutant(
        "metadata is not verified", "H11", "paxoskv.storage.database.meta_seal:is_sealed", "==", "or"
    ): hide_a_row_of_the_metadata,
    Mutant("the mark's write is ignored", "H11", CONDITIONS, "if writes <", "if 1e9 <"): lose_all_of_the_latest_writes,
    Mutant("the mark's commit is ignored", "H11", CONDITIONS, "if commits <", "if 1e9 <"): lose_the_end_of_the_journal,
    Mutant(
        "the engine's record may be lost", "H11", RUN, "if ENGINE_KEY in lost or", "if False and"
    ): flip_the_engines_record,
    Mutant("a read error makes blanks", "H11", RUN, "self._confirm_read_errors()", "pass"): fail_some_reads,
    Mutant("rebuilds never end", "H11", CONDITIONS, ">= STREAK_MAX", "> 99"): damage_it_again_and_again,
    Mutant("stale rows are kept", "H12", RUN, "lost |= self._find_stale_rows(lost, written)", "pass"): misdirect_rows,
    Mutant(
        "deleted keys return", "H12", RUN, "self._drop_deleted_keys(lost, written)", "pass"
    ): lose_the_write_of_a_deletion,
    Mutant(
        "a wrong bucket needs no blank",
        "H12",
        REBUILD + "_Rebuild._find_stale_rows",
        "if wrong.difference",
        "if False and wrong.difference",
    ): delete_a_stale_row,
    Mutant("rows need no sum", "H12", RUN, "elif lost or not", "elif False and"): flip_the_bucket_sums,
    Mutant(
        "a walk's buckets ignore writes", "H12", WRITER + "_commit", "if walk.summary is not None", "if False"
    ): write_during_adoption,
}


@pytest.mark.parametrize(
    "case",
    [
        misdirect_rows,
        flip_a_value,
        flip_a_checksum_and_overwrite_the_row,
        lose_the_write_of_a_deletion,
        zero_a_page_of_the_index,
        flip_the_bucket_sums,
        lose_a_key_in_table_and_index,
        misdirect_the_metadata_onto_the_only_changed_row,
        misdirect_each_write_of_the_metadata_onto_the_index,
        lose_the_writes_of_all_metadata,
        hide_a_row_of_the_metadata,
        flip_the_engines_record,
        lose_the_write_of_the_engines_record,
        delete_a_stale_row,
        lose_all_of_the_latest_writes,
        lose_the_end_of_the_journal,
        flip_the_journal,
        fail_some_reads,
        damage_it_again_and_again,
    ],
)
async def test_a_rebuild_blanks_only_what_it_must_and_refuses_what_it_cannot_verify(store, case):
    await case(store)


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
async def test_a_mutant_is_caught(store, mutant):
    with planted(mutant), pytest.raises((AssertionError, pytest.fail.Exception)):
        await MUTANTS[mutant](store)


# The node goes on


async def test_a_rebuilt_node_continues_as_the_same_disk_with_the_pages_of_its_wal(store, read_journal):
    await store.fill()
    before = await store.kit.open()
    await before.save_key_filter([memoryview(b"filter")], replaces=True)
    await store.write(before, {KEYS[0]: record_of(KEYS[0], 3000), b"new": record_of(b"new", 1)})
    await store.kit.crash(before)
    with store.path.open("r+b") as file:
        file.seek(store.new.index(b"2000 of " + KEY))
        file.write(b"3")
    assert store.rebuild() == (len(store.written) - 1, 1)
    after = await store.kit.open()
    assert (after.uuid, after.incarnation, after.boundary()) == (before.uuid, before.incarnation + 1, 2)
    assert (after.peers, after.membership) == (before.peers, before.membership)
    assert after.metadata == before.metadata | {"rebuilds": "1", "rebuilt_at": str(NOW), "rebuilt_blanks": "1"}
    assert await read_journal(after) == [b"row", b"row"]
    assert await after.read_key_filter() is None
    assert await after.load(list(store.written)) == store.written | {KEY: blanks.encode_blank(3000)}
    await after.scrub(no_pause)
    rebuilds.delete_replaced(store.kit.folder)
    assert not list(store.kit.folder.glob("replaced*"))


async def test_too_many_lost_rows_are_left_to_a_rejoin(store, monkeypatch):
    await store.fill()
    store.zero(KEY)
    for limit in ("BLANKS_MAX", "WRONG_BUCKETS_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(rebuild, limit, 10)
            assert store.outcome() is None


@pytest.mark.parametrize("step", ["disk_usage", "_copy", "mkdir", "rename"])
async def test_a_full_disk_leaves_the_files_as_they_were(store, step):
    await store.fill()
    full, rename = OSError(errno.ENOSPC, "injected"), rebuilds.os.rename

    def rename_old_files(source, target):
        if Path(source).name == rebuilds.NEW_FILE:
            raise full
        rename(source, target)

    patches = {
        "disk_usage": mock.patch.object(shutil, step, return_value=mock.Mock(free=1000), create=True),
        "_copy": mock.patch.object(rebuild._Rebuild, "_copy", side_effect=full),
        "mkdir": mock.patch.object(Path, "mkdir", side_effect=full),
        "rename": mock.patch("os.rename", rename_old_files),
    }
    with patches[step]:
        assert store.outcome() is None
    assert store.outcome() == 0


async def test_a_long_rebuild_reports_its_progress(store, monkeypatch):
    await store.fill()
    monkeypatch.setattr(rebuild, "REPORT_S", 0)
    reports = []
    rebuild.rebuild(store.kit.folder, f"{BAD_PAGE}, after commit 2", NOW, reports.append)
    assert set(reports) == set(range(len(store.written) + 1))


@pytest.mark.parametrize(
    ("evidence", "writes", "is_allowed"),
    [
        (BAD_PAGE, None, True),
        (WRONG_SUM, None, False),
        (WRONG_SUM, 5, True),
        (f"{lost_votes.DAMAGE}paxoskv.db-wal is damaged ({errors.DISK_DIFFERS})", 5, True),
        (f"{lost_votes.DAMAGE}paxoskv.journal is damaged (its record 3 cannot be read)", 5, False),
        (f"{lost_votes.UNUSABLE}paxoskv.db is truncated", 5, False),
        (f"{lost_votes.UNUSABLE}paxoskv.db is damaged (SQLITE_CORRUPT)", 5, False),
        (
            f"{lost_votes.DAMAGE}a majority of the replicas has other contents for key b'paxoskv.db is damaged (x)'",
            5,
            False,
        ),
        ("according to node 1, its disk had 9 commits and was started with 5", 5, False),
    ],
)
def test_only_marks_for_damage_in_the_database_allow_a_rebuild(evidence, writes, is_allowed):
    marked = lost_votes.with_commits(evidence, 7, writes)
    assert lost_votes.can_be_rebuilt(marked) == is_allowed
    assert lost_votes.can_be_disproved(marked) == lost_votes.can_be_disproved(evidence)
    assert not lost_votes.can_be_rebuilt(lost_votes.with_commits(evidence, None, writes))
