"""A rebuild blanks no row that it could keep, and a mark is not removed from an older database."""

import errno
import random
from unittest import mock

import pytest
from harness.mutants import Mutant, planted

# ruff: noqa: F811 (imported fixtures)
from storage.directory.test_rebuild import (  # noqa: F401 (fixtures)
    BAD_PAGE,
    KEY,
    KEYS,
    FailingSource,
    check_rebuilt,
    fast,
    record_of,
    store,
)
from storage.test_scrub import PAGE

from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.server.lifecycle import marks
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage import rereading
from paxoskv.storage.database import meta_seal, row_copier, summary
from paxoskv.storage.directory import datafile, lost_votes, rebuild
from paxoskv.storage.directory.rebuilds import Refused

MANY = [b"%08x" % number for number in random.Random(0).sample(range(1 << 32), 3000)]


def zero_pages(store, first, count):
    at = store.page_with(first)
    pages = [each for each in range(at, len(store.new), PAGE) if store.new[each] == store.new[at]][:count]
    return {each: bytes(PAGE) for each in pages}


async def test_zeroed_pages_with_different_keys_on_two_nodes_leave_each_key_two_copies(store):
    await store.fill({key: record_of(key, 2000, 30) for key in MANY})
    blank, destroyed = [], []
    for first in (MANY[500], MANY[2000]):
        zeroed = zero_pages(store, first, 8)
        destroyed.append({key for key in MANY if any(b"of " + key in store.new[at : at + PAGE] for at in zeroed)})
        store.damage(zeroed)
        store.rebuild()
        blank.append(check_rebuilt(store.path, store.written))
    assert not destroyed[0] & destroyed[1]
    assert not blank[0] & blank[1]


async def test_a_stale_row_among_many_lost_ones_is_still_found(store):
    await store.fill({key: record_of(key, 2000, 30) for key in MANY} | {KEY: record_of(KEY, 2000)})
    at = store.page_with(KEY)
    store.damage(zero_pages(store, MANY[500], 6) | {at: store.old[at : at + PAGE]})
    store.rebuild()
    assert KEY in check_rebuilt(store.path, store.written)


class GarblingSource:
    """A connection on which one read of KEY's row returns other contents."""

    def __init__(self, path):
        self.connection, self.has_failed = row_copier.open_damaged(path), False
        self.close = self.connection.close

    def execute(self, sql, parameters=()):
        cursor = self.connection.execute(sql, parameters)
        if "WHERE rowid" not in sql or self.has_failed:
            return cursor
        rows = cursor.fetchall()
        if rows and rows[0][1] == KEY:
            rows, self.has_failed = [(*rows[0][:4], bytes(len(rows[0][4])))], True
        return mock.Mock(fetchall=lambda: rows)


async def test_one_bad_read_makes_no_blank(store):
    await store.fill()
    with mock.patch.object(rebuild, "open_damaged", GarblingSource):
        assert not store.outcome()


async def test_a_device_that_fails_every_read_makes_no_blank(store):
    """Only what is in the page cache can be read, which includes the metadata."""
    await store.fill()
    with (
        mock.patch.object(rebuild, "_is_readable", return_value=False),
        mock.patch.object(rereading, "_read", side_effect=OSError(errno.EIO, "injected")),
        mock.patch.object(rebuild, "open_damaged", lambda path: FailingSource(path, lambda: True)),
    ):
        assert store.outcome() is None


async def test_a_mark_stays_on_a_database_that_lacks_its_write(store):
    await store.fill()
    storage = await store.kit.open()
    await storage.remember_peer(3, "uuid")
    await store.write(storage, {KEY: record_of(KEY, 9000)})
    evidence = lost_votes.with_commits(BAD_PAGE, storage.boundary(), rebuild.count_writes(storage.queue.meta))
    await storage.close()
    store.damage({})
    lost_votes.mark(store.kit.folder, evidence)
    with pytest.raises(StorageError, match="ends at write"):
        store.rebuild(evidence)
    await marks.clear_if_disproved(DataDirectory(store.kit.folder), mock.Mock())
    assert lost_votes.read(store.kit.folder) == evidence


async def test_a_stop_while_the_journal_grows_keeps_the_ceiling(store):
    await store.fill()
    storage = await store.kit.open()
    # The stop cancels `_grow_journal` between its write and `add_extent`.
    with mock.patch.object(type(storage._journal), "add_extent"):
        await storage._maintenance._grow_journal()
    await storage.close()
    assert summary.allows_blanks(datafile.read_offline(store.path))


async def test_a_single_node_survives_a_flip_in_bucket_sums_that_it_never_uses(sqlite_kit):
    identity, path = Identity("cluster-1", 1, "paxos", (1,)), sqlite_kit.folder / datafile.FILE
    storage = await sqlite_kit.open(identity)
    await storage.write_records([(key, record_of(key, 5)) for key in KEYS])
    await storage.close()
    data = bytearray(path.read_bytes())
    if sums := datafile.read_offline(path)[meta_seal.BUCKETS].encode():
        data[data.index(sums[-500:])] ^= 1
    path.write_bytes(data)
    await sqlite_kit.open(identity)


async def test_a_lost_row_does_not_hide_a_stale_one_whose_key_has_the_same_checksum(store):
    stale, lost = b"plumless", b"buckeroo"
    await store.fill({key: record_of(key, 2000) for key in [stale, *MANY[:100], lost]})
    old, storage = store.new, await store.kit.open()
    await store.write(storage, {stale: record_of(stale, 3000)})
    await storage.close()
    store.new = store.path.read_bytes()
    at = store.page_with(b"3000 of " + stale)
    store.damage({at: old[at : at + PAGE], store.new.index(b"2000 of " + lost): b"3"})
    store.rebuild()
    assert check_rebuilt(store.path, store.written) == {stale, lost}


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("test", "where", "old", "new"),
    [
        (
            test_a_stale_row_among_many_lost_ones_is_still_found,
            "database.buckets:Buckets.differs_only_by",
            "not any(rest)",
            "True",
        ),
        (
            test_a_lost_row_does_not_hide_a_stale_one_whose_key_has_the_same_checksum,
            "directory.rebuild:_Rebuild._find_stale_rows",
            "if guard in guards",
            "if False",
        ),
    ],
    ids=["the lost rows explain any difference", "equal checksums of keys are ignored"],
)
async def test_mutant(store, test, where, old, new):
    with planted(Mutant(old, "H12", f"paxoskv.storage.{where}", old, new)), pytest.raises((AssertionError, Refused)):
        await test(store)
