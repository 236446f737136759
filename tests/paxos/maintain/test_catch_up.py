"""A replica that was away, or that a move has left behind, reports it until it has its keys (protocol.md section 9)."""

import pytest
from harness.moves import MovingCluster

from paxoskv.core.operations import DELETE, PUT, Operation
from paxoskv.paxos.messages import Missed, Page, Pages, Proposals, SyncRequest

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
    cluster.run_among(seconds=0.5, drop=(SyncRequest, Missed))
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


def returned(keys=KEYS):
    """Return a cluster whose node 3 has just restarted. It has missed these keys, and no handoff queue has them."""
    cluster = MovingCluster(sweeps=True)
    cluster.crash(3)
    cluster.submit(1, *[Operation(PUT, key, b"x") for key in keys])
    cluster.run_among((1, 2), 0.2)
    for node in (1, 2):
        cluster.checkpoint(node)
        cluster.crash(node)
        cluster.restart(node)
    cluster.run_among((1, 2), 1)
    cluster.restart(3)
    return cluster


def until_caught_up(cluster, seconds):
    began = cluster.now
    cluster.run_among(seconds=seconds, until=lambda: not cluster.engine(3).is_lagging)
    assert not cluster.engine(3).is_lagging
    return cluster.now - began


@pytest.mark.parametrize("lost", [Pages, Page, Missed, Proposals])
def test_a_replica_lags_while_messages_are_lost_and_then_asks_again(lost):
    cluster = returned()
    cluster.run_among(seconds=1, drop=lost)
    assert cluster.engine(3).is_lagging
    until_caught_up(cluster, 2)
    assert all(cluster.record(3, key).accepted for key in KEYS)


def test_a_replica_stops_waiting_for_a_key_that_its_peers_no_longer_have():
    cluster = returned()
    cluster.run_among(seconds=0.2, drop=Missed)
    cluster.engine(3).sweeps.catch_up.wanted[b"collected"] = 1
    until_caught_up(cluster, 3)


def test_a_suspicion_in_the_middle_of_a_pass_covers_the_keys_that_were_already_compared():
    cluster = returned()
    cluster.scan_records = 2
    engine = cluster.engine(3)
    cluster.run_among(until=lambda: engine.catch_up_progress()[0] >= 4)
    assert engine.is_lagging
    version = cluster.put((1, 2), b"new", KEYS[0])
    for node in (1, 2):
        cluster.crash(node)
        cluster.restart(node)
    engine.suspect_missed_writes()
    until_caught_up(cluster, 2)
    assert cluster.record(3, KEYS[0]).accepted >= version


def test_a_late_page_is_not_requested_again_while_it_may_be_queued():
    cluster = returned()
    cluster.packets.clear()
    for _ in range(40):
        cluster.tick(0.1, 3)
        cluster.load(3)
    assert len(cluster.of(3, 1, Pages)) == 1


def test_catching_up_pauses_only_under_client_load():
    def duration_s(load):
        cluster = returned([b"k%d" % number for number in range(40)])
        cluster.scan_records = 2
        cluster.engine(3).set_client_load(load)
        return until_caught_up(cluster, 4)

    assert 2 * duration_s(0.0) < duration_s(1.0)
