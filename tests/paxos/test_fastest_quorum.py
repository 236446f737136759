"""Reads go to one quorum first, and a failed replica delays them only briefly."""

import pytest
from harness.moves import MovingCluster

from paxoskv.core.operations import GET, Operation
from paxoskv.paxos.messages import Reads

ABC = (1, 2, 3)
KEYS = [b"k%d" % number for number in range(4)]


@pytest.fixture
def cluster():
    """Node 1 has no key in memory, and node 3 has answered its last read first."""
    cluster = MovingCluster()
    for key in KEYS:
        cluster.put(ABC, b"old", key)
    cluster.checkpoint(1)
    cluster.crash(1)
    cluster.restart(1)
    cluster.run_among(ABC, 0.1)
    assert cluster.get((1, 3), KEYS[0]) == b"old"
    return cluster


def start_read(cluster, key):
    """Return a get through node 1, and the peers that it asks."""
    get = Operation(GET, key, deadline=cluster.now + 5)
    cluster.submit(1, get)
    cluster.load(1)
    return get, asked(cluster)


def asked(cluster):
    return [peer for peer in (2, 3) if cluster.of(1, peer, Reads)]


def test_a_read_asks_one_peer_whether_or_not_its_key_is_cached(cluster):
    for _ in range(2):
        get, found = start_read(cluster, KEYS[1])
        assert found == [3]
        cluster.run_among(ABC, 0.05)
        assert cluster.result(get).value == b"old"


def test_a_paused_replica_delays_one_read_and_is_then_avoided(cluster):
    began = cluster.now
    get, _ = start_read(cluster, KEYS[1])
    cluster.run_among((1, 2), until=lambda: get.done)
    assert cluster.result(get).value == b"old"
    assert cluster.now - began < 0.05
    assert start_read(cluster, KEYS[2])[1] == [2]


def test_a_disconnected_replica_delays_no_read(cluster):
    cluster.crash(3)
    assert 2 in start_read(cluster, KEYS[1])[1]


def test_a_read_moves_on_as_soon_as_its_replica_disconnects(cluster):
    start_read(cluster, KEYS[1])
    cluster.crash(3)
    cluster.tick(0.0)
    assert 2 in asked(cluster)


def test_a_read_asks_both_peers_while_the_local_disk_hangs(cluster):
    cluster.submit(1, Operation(GET, KEYS[1], deadline=cluster.now + 5))
    cluster.tick(0.3)
    assert asked(cluster) == [2, 3]


def test_all_replicas_are_compared_again_every_second(cluster):
    cluster.run_among(ABC, 1.0)
    assert start_read(cluster, KEYS[1])[1] == [2, 3]


def test_a_slower_peer_does_not_return_because_it_answers_an_older_read_last(cluster):
    start_read(cluster, KEYS[1])
    [late], cluster.packets = cluster.of(1, 3, Reads), []
    cluster.now += 1.0  # The next read compares all replicas.
    start_read(cluster, KEYS[2])
    cluster.exchange(1, 2)
    cluster.packets.append(late)
    cluster.exchange(1, 3)
    assert start_read(cluster, KEYS[3])[1] == [2]


def test_a_disagreement_brings_in_the_other_replica_at_once(cluster):
    cluster.put((2, 3), b"new", KEYS[1])
    get, found = start_read(cluster, KEYS[1])
    assert found == [3]
    cluster.deliver(cluster.of(1, 3, Reads)[0])
    cluster.deliver(cluster.of(3, 1)[0])
    assert asked(cluster) == [2]
    cluster.exchange(*ABC)
    assert cluster.result(get).value == b"new"
