"""What stamps promise in both modes. tests/paxos/read and tests/raft have the rules of each engine."""

import random

import pytest
from harness.guards import START_MS, acquire, commit, release
from harness.moves import KEY
from harness.stamps import PaxosCluster, RaftCluster

from paxoskv.core import guard
from paxoskv.core.guard_operations import Write
from paxoskv.core.operations import DELETE, GET, LOCKED, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.core.stamps import Stamp, StampedGet, encode, is_unchanged, try_decode

NODES = (1, 2, 3)


@pytest.fixture(params=[PaxosCluster, RaftCluster], ids=["paxos", "raft"])
def cluster(request):
    return request.param()


@pytest.fixture(params=["never written", "deleted", "collected", "restarted"])
def absent(request, cluster):
    """A cluster in which KEY is absent."""
    if request.param != "never written":
        cluster.set_and_delete(1)
    if request.param in ("collected", "restarted"):
        cluster.collect_tombstone()
        assert all(cluster.engine(node).status()["engine"]["forgotten_tombstones"] for node in NODES)
    if request.param == "restarted":
        cluster.restart_from_checkpoints()
    return cluster


def test_an_untouched_key_is_unchanged_through_any_two_nodes(absent):
    stamps = []
    for node in NODES * 2:
        absent.set_and_delete(node, b"other")
        stamps.append(absent.stamp(node))
        assert all(is_unchanged(earlier, stamps[-1]) for earlier in stamps)


@pytest.mark.parametrize("pins", [False, True])
@pytest.mark.parametrize("then", ["kept", "collected", "restarted", "locked"])
def test_a_key_that_was_set_and_deleted_has_changed(absent, then, pins):
    earlier = absent.stamp(2, pins=pins)
    absent.set_and_delete(1)
    if then != "kept":
        absent.collect_tombstone()
    if then == "restarted":
        absent.restart_from_checkpoints()
    elif then == "locked":
        absent.lock(3)
    assert not any(is_unchanged(earlier, absent.stamp(node)) for node in NODES)


def test_a_lock_and_a_queue_change_nothing(absent):
    earlier = absent.stamp(1)
    name = absent.lock(2)
    locked = absent.stamp(2)
    assert absent.execute(3, acquire()).status == LOCKED
    queued = absent.stamp(3)
    absent.execute(2, release(name))
    absent.execute(3, release(absent.lock(3)))
    released = absent.stamp(1)
    assert all(is_unchanged(earlier, later) for later in (locked, queued, released))
    assert is_unchanged(locked, released)


def test_a_transaction_that_sets_and_deletes_the_key_has_changed_it(absent):
    name = absent.lock(1)
    earlier = absent.stamp(2)
    absent.execute(1, release(name, write=Write(None)))
    assert not is_unchanged(earlier, absent.stamp(2))


def test_a_locked_value_has_a_stamp_that_shows_its_write(absent):
    """The lock's transaction may have deleted the value, and then the read returns an absent key with this stamp."""
    name = absent.lock(1)
    earlier = absent.stamp(2)
    absent.execute(1, commit(name, b"v"))
    absent.lock(1)
    assert not is_unchanged(earlier, absent.stamp(2))


def test_a_read_that_deletes_an_expired_value_has_a_stamp(absent):
    earlier = absent.stamp(1)
    absent.execute(1, Operation(PUT, KEY, b"v", expiry=START_MS + 1000))
    absent.set_clocks(START_MS + 2000)
    get = StampedGet(KEY)
    absent.submit(2, get)
    absent.idle(0.1)
    assert absent.result(get) == Result(OK, None, 0)
    assert not is_unchanged(earlier, get.stamp)
    assert is_unchanged(get.stamp, absent.stamp(3))


def test_the_result_is_that_of_a_plain_get(cluster):
    def check():
        assert cluster.execute(2, StampedGet(KEY)) == cluster.execute(2, Operation(GET, KEY))

    check()
    cluster.execute(1, Operation(PUT, KEY, b"v"))
    check()
    cluster.lock(1)
    check()


def test_a_read_writes_nothing(absent):
    absent.stamp(1)
    absent.idle(0.1)
    before = [absent.engine(node).status()["cached_keys"] for node in NODES]
    for node in NODES:
        absent.stamp(node)
    assert [absent.engine(node).status()["cached_keys"] for node in NODES] == before


@pytest.mark.parametrize("seed", range(3))
def test_no_change_goes_unnoticed_in_a_random_history(cluster, seed):
    rng = random.Random(seed)
    changes, reads, unchanged = 0, [], 0
    for _ in range(40):
        node, action = rng.choice(NODES), rng.random()
        if action < 0.15:
            cluster.set_and_delete(node)
            changes += 1
        elif action < 0.3:
            cluster.execute(node, release(cluster.lock(node)))
        elif action < 0.4:
            assert guard.split(cluster.execute(node, Operation(DELETE, KEY)))[1].version == 0
            cluster.collect_tombstone()
        elif action < 0.45:
            cluster.restart_from_checkpoints()
        else:
            stamp = cluster.stamp(node, pins=rng.random() < 0.3)
            for changes_then, earlier in reads:
                if is_unchanged(earlier, stamp):
                    assert changes_then == changes
                    unchanged += 1
            reads.append((changes, stamp))
    assert unchanged


@pytest.mark.parametrize(
    ("earlier", "later", "expected"),
    [
        (5, 5, True),
        (5, 6, False),
        (None, None, False),
        (5, Stamp(0, 0, 9), False),
        (Stamp(0, 0, 9), 5, False),
        (Stamp(0, 0, 9), None, False),
        (Stamp(0, 0, 9), Stamp(0, 9, 0), True),
        (Stamp(0, 0, 9), Stamp(0, 10, 10), False),
        (Stamp(0, 0, 9), Stamp(1, 0, 9), False),
        (Stamp(0, 0, 9), Stamp(0, 5, 5, True), False),
        (Stamp(0, 5, 5, True), Stamp(0, 5, 5, True), True),
        (Stamp(0, 5, 5, True), Stamp(0, 5, 9), True),
    ],
)
def test_comparison(earlier, later, expected):
    assert is_unchanged(earlier, later) == expected


def test_a_malformed_stamp_is_no_stamp():
    assert try_decode(encode(Stamp(1, 2, 2, True))) == Stamp(1, 2, 2, True)
    assert [try_decode(each) for each in (b"", b"value", encode((1, -1, 1)))] == [None] * 3
