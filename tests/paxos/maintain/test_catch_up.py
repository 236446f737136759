"""A replica that a move has left behind reports it until it has its keys (sharding.md, "Progress")."""

import pytest
from harness.moves import MovingCluster

from paxoskv.core.operations import DELETE, PUT
from paxoskv.paxos.messages import Proposals, SyncRequest

ABC = (1, 2, 3)
KEYS = [b"k%d" % number for number in range(8)]


def is_synced(cluster, node=4):
    return cluster.engine(node).move_progress().synced


def left_behind():
    cluster = MovingCluster(sweeps=True)
    for key in KEYS:
        cluster.put(ABC, b"x", key)
    cluster.begin_move(ABC, (1, 2, 3, 4))
    cluster.finish_move(ABC)
    cluster.run_among(seconds=0.5, drop=SyncRequest)
    assert cluster.map(4).move is None
    return cluster


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_a_replica_is_not_synced_until_its_keys_have_arrived_even_after_a_restart(is_checkpointed):
    cluster = left_behind()

    def restart():
        for step in (*[cluster.checkpoint] * is_checkpointed, cluster.crash, cluster.restart):
            step(4)

    assert [is_synced(cluster, node) for node in (1, 4)] == [True, False]
    restart()
    cluster.run_among(seconds=7, drop=Proposals)
    assert not is_synced(cluster)
    cluster.run_among(seconds=20, until=lambda: is_synced(cluster))
    assert all(cluster.record(4, key).accepted for key in KEYS)
    cluster.run_among(seconds=0.1)
    restart()
    assert is_synced(cluster)


def test_a_comparison_without_a_quorum_proves_nothing():
    cluster = left_behind()
    for node in (1, 2):
        cluster.crash(node)
        cluster.engine(4).peer_lost(node, cluster.now)
    cluster.run_among(seconds=9)
    assert cluster.engine(4).status()["engine"]["audits"]
    assert not is_synced(cluster)


def test_a_replica_catches_up_past_tombstones_and_while_keys_are_added():
    cluster = left_behind()
    cluster.call(ABC, DELETE, key=KEYS[0])
    for number in range(40):
        cluster.call(cluster.up, PUT, b"x", b"a%d" % number)
        cluster.run_among(seconds=0.25)
    assert is_synced(cluster)


def test_a_replica_that_has_copied_its_slots_stays_synced():
    cluster = MovingCluster(sync_grace_s=10.0)
    cluster.begin_move(ABC, (1, 2, 3, 4))
    cluster.finish_move(cluster.up)
    assert is_synced(cluster)


def test_a_replica_that_becomes_the_only_one_is_synced():
    cluster = left_behind()
    cluster.begin_move(cluster.up, (4,))
    cluster.finish_move((4, *ABC))
    assert is_synced(cluster)
    assert all(cluster.record(4, key).accepted for key in KEYS)
