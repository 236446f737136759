"""The replay check notices a disk from which a restart would not give back the node's votes and promises."""

import msgpack
import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted

from paxoskv.core.blanks import encode_blank, promise_of
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, OK, Operation
from paxoskv.paxos.ballot import make_ballot
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.records import Record
from paxoskv.sim.replay_check import ReplayCheck
from paxoskv.wire import paxos
from sim.system.scripted import run

ABC = (1, 2, 3)


def check(cluster, damaged=()):
    disk = cluster.nodes[3].disk
    ReplayCheck(cluster.engine(3), disk.records, map(msgpack.packb, disk.rows), disk.committed, damaged).run()


def with_short_votes():
    """Return a cluster in which node 3 has a large value in its database, and two appends in its journal."""
    cluster = MovingCluster(take_over=True, capacity=Capacity(tombstones=1))
    cluster.put(ABC, bytes(4096))
    cluster.checkpoint(3)
    for suffix in (b"a", b"b"):
        assert cluster.call(ABC, APPEND, suffix).status == OK
    return cluster


def journal_prepare(cluster):
    prepare = Proposals(0, (KEY,), (make_ballot(99, 2),), (0,), (), (), ())
    cluster.nodes[3].disk.rows.append([paxos.CODEC.encode(prepare)])


def journal_accept(cluster):
    record = cluster.record(3)
    accept = Proposals(0, (), (), (), (KEY,), (record.accepted + 1,), (record.register,))
    cluster.nodes[3].disk.rows.append([paxos.CODEC.encode(accept)])


def lose_promise(cluster):
    cluster.engine(3).receive(2, [Proposals(0, (KEY,), (make_ballot(99, 2),), (0,), (), (), ())], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    cluster.nodes[3].disk.rows.pop()


def change_base(cluster):
    records = cluster.nodes[3].disk.records
    record = Record.from_blob(KEY, records[KEY])
    record.accepted -= 1
    records[KEY] = record.to_blob()


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (journal_prepare, r"\(D3\).* a promise"),
        (journal_accept, r"\(D3\).* a vote"),
        (lose_promise, r"\(A1\)"),
        (lambda cluster: cluster.nodes[3].disk.rows.pop(), r"\(D1\)"),
        (change_base, r"\(U3\)"),
        (lambda cluster: cluster.nodes[3].disk.records.pop(KEY), r"\(U3\)"),
    ],
    ids=["extra promise", "extra vote", "lost promise", "lost vote", "another base", "void without a deletion"],
)
def test_a_disk_that_differs_from_the_node_is_reported_unless_its_row_is_damaged(spoil, words):
    cluster = with_short_votes()
    check(cluster)
    spoil(cluster)
    with pytest.raises(AssertionError, match=words):
        check(cluster)
    check(cluster, damaged={KEY})


@pytest.mark.parametrize("has_entries", [False, True])
def test_a_blank_must_cover_the_votes_of_its_row_and_of_the_journal(has_entries):
    cluster = with_short_votes()
    for ballot in (50, 99):
        cluster.engine(3).receive(2, [Proposals(0, (KEY,), (make_ballot(ballot, 2),), (0,), (), (), ())], cluster.now)
        cluster.end_iteration(3)
        cluster.commit(3)
    if not has_entries:
        cluster.checkpoint(3)
    disk = cluster.nodes[3].disk
    disk.records[KEY] = encode_blank(promise_of(disk.records[KEY]))
    check(cluster)
    if has_entries:
        disk.rows.pop()
    else:
        disk.records[KEY] = encode_blank(make_ballot(50, 2))
    with pytest.raises(AssertionError, match=r"\(H8\).* below its promise"):
        check(cluster)


def test_a_checkpoint_may_be_ahead_of_the_journal():
    cluster = with_short_votes()
    cluster.submit(1, Operation(APPEND, KEY, b"c", deadline=cluster.now + 1))
    cluster.deliver(*cluster.of(1, 3))
    check(cluster)
    cluster.nodes[3].disk.records[KEY] = cluster.record(3).to_blob()
    check(cluster)


def test_a_skipped_vote_may_find_its_record_void_if_the_drop_follows():
    cluster = with_short_votes()
    assert cluster.call(ABC, DELETE).status == OK
    cluster.collect(ABC)
    assert cluster.record(3).is_void
    cluster.nodes[3].disk.records.pop(KEY)
    check(cluster)


@pytest.mark.interpreted
def test_the_system_simulator_checks_the_disk_of_a_node_that_ends():
    async def script(stage, kv):
        await kv.put("key", bytes(4096))
        await kv.append("key", b"a")
        stage.server(1).kill()

    run(script)
    where = "paxoskv.paxos.short_accepts:ShortAccepts.expand_entry"
    mutant = Mutant("short votes are never replayed", "U3", where, "resident[keys[index]].accepted == base", "False")
    with planted(mutant), pytest.raises(AssertionError, match=r"\(D1\) a crash of node 1 would lose its vote"):
        run(script)
