"""A node whose journal works but whose checkpoints stall: its memory stays bounded, and the other nodes carry on."""

from typing import Any

import pytest
from harness import cluster as paxos
from harness import raft

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, OK, PUT, Operation

VALUE = bytes(1000)


def limit_memory(cluster: Any, *numbers: int) -> None:
    for number in numbers:
        cluster.engine(number).records.cache_bytes = 5000
        cluster.engine(number).context.capacity = Capacity(excess_bytes=10_000)


def put(number: int) -> Operation:
    return Operation(PUT, b"%d" % number, VALUE, deadline=1e9)


def three_node_cluster(mode: str) -> Any:
    if mode == "paxos":
        return paxos.Cluster(3)
    cluster = raft.Cluster(3)
    cluster.elect(1)
    return cluster


@pytest.mark.parametrize(("mode", "through"), [("paxos", 1), ("paxos", 3), ("raft", 1)])
def test_a_full_node_stops_accepting_writes_and_votes_again_after_a_checkpoint(mode: str, through: int) -> None:
    cluster = three_node_cluster(mode)
    limit_memory(cluster, 3)
    for number in range(30):
        assert cluster.run(through, put(number)).status == OK
    status = cluster.engine(3).status()
    assert status["engine"]["disk_behind"]
    assert status["cached_bytes"] < 25_000
    for _ in range(4):
        cluster.checkpoint(3)
        cluster.tick(0.05)
        cluster.settle(2.0)
    cluster.crash(2)
    assert cluster.run(1, put(30)).status == OK
    assert cluster.run(3, Operation(GET, b"29", deadline=1e9)).value == VALUE


def fill(cluster: raft.Cluster, through: int) -> None:
    """Submit more writes than fit in the leader's memory."""
    for number in range(30):
        cluster.submit(through, last := put(number))
        cluster.exchange(*cluster.nodes)
    assert cluster.result(last) is None


@pytest.mark.parametrize(("nodes", "full"), [(3, (1,)), (5, (1, 5))])
def test_a_full_leader_transfers_leadership_to_a_node_with_free_memory(nodes: int, full: tuple[int, ...]) -> None:
    """It must do so even if its checkpoints make slow progress, and try another follower if the first is full too."""
    cluster = raft.Cluster(nodes)
    cluster.elect(1)
    limit_memory(cluster, *full)
    fill(cluster, nodes)
    for _ in range(4):
        cluster.engine(1).flushed([])
        cluster.settle(1.0)
    assert cluster.leader() not in (0, *full)
    assert cluster.run(2, put(30)).status == OK


def test_a_raft_cluster_serves_reads_when_every_node_is_full() -> None:
    cluster = three_node_cluster("raft")
    limit_memory(cluster, 1, 2, 3)
    for number in range(16):
        cluster.submit(1, put(number))
    cluster.settle(10.0)
    for number in cluster.nodes:
        assert cluster.engine(number).status()["engine"]["disk_behind"]
        assert cluster.run(number, Operation(GET, b"15", deadline=1e9)).value == VALUE


def test_a_follower_whose_checkpoints_are_stuck_refuses_requests() -> None:
    cluster = three_node_cluster("raft")
    limit_memory(cluster, 3)
    for number in range(30):
        cluster.run(1, put(number))
    cluster.settle(6.0)
    cluster.submit(3, operation := put(30))
    assert b"disk hangs" in cluster.result(operation).value


@pytest.mark.parametrize("full", [(2,), (3,), (2, 3)])
def test_full_nodes_commit_the_first_entry_of_a_new_term(full: tuple[int, ...]) -> None:
    """Reads wait for the term's first entry to commit, so full nodes must still propose and accept that entry."""
    cluster = three_node_cluster("raft")
    for number in range(30):
        cluster.run(1, put(number))
    cluster.settle(1.0)
    for number in full:
        cluster.engine(number).records.cache_bytes = 5000
        cluster.engine(number).context.capacity = Capacity(excess_bytes=20_000)
    cluster.crash(1)
    cluster.settle(2.0)
    assert all(cluster.engine(number).journal.is_full for number in full)
    assert cluster.run(2, Operation(GET, b"29", deadline=cluster.now + 2)).value == VALUE
