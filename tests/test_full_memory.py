"""A node whose journal works and whose checkpoints do not: its memory is bounded, and the others do without it."""

from typing import Any

import pytest
from harness import cluster as paxos
from harness import raft

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import GET, OK, PUT, Operation

VALUE = bytes(1000)


def with_little_memory(cluster: Any, *numbers: int) -> None:
    for number in numbers:
        cluster.engine(number).records.cache_bytes = 5000
        cluster.engine(number).context.capacity = Capacity(excess_bytes=10_000)


def put(number: int) -> Operation:
    return Operation(PUT, b"%d" % number, VALUE, deadline=1e9)


def three(mode: str) -> Any:
    if mode == "paxos":
        return paxos.Cluster(3)
    cluster = raft.Cluster(3)
    cluster.elect(1)
    return cluster


@pytest.mark.parametrize(("mode", "through"), [("paxos", 1), ("paxos", 3), ("raft", 1)])
@pytest.mark.slow
def test_it_takes_nothing_more_and_votes_again_after_a_checkpoint(mode: str, through: int) -> None:
    cluster = three(mode)
    with_little_memory(cluster, 3)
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
    """With more than there is room for."""
    for number in range(30):
        cluster.submit(through, last := put(number))
        cluster.exchange(*cluster.nodes)
    assert cluster.result(last) is None


@pytest.mark.parametrize(("nodes", "full"), [(3, (1,)), (5, (1, 5))])
def test_a_leader_hands_over_to_who_has_room(nodes: int, full: tuple[int, ...]) -> None:
    """Also where its checkpoints crawl on. And it asked the same one for ever, who had none either."""
    cluster = raft.Cluster(nodes)
    cluster.elect(1)
    with_little_memory(cluster, *full)
    fill(cluster, nodes)
    for _ in range(4):
        cluster.engine(1).flushed([])
        cluster.settle(1.0)
    assert cluster.leader() not in (0, *full)
    assert cluster.run(2, put(30)).status == OK


def test_a_log_cluster_without_any_room_still_reads() -> None:
    cluster = three("raft")
    with_little_memory(cluster, 1, 2, 3)
    for number in range(16):
        cluster.submit(1, put(number))
    cluster.settle(10.0)
    for number in cluster.nodes:
        assert cluster.engine(number).status()["engine"]["disk_behind"]
        assert cluster.run(number, Operation(GET, b"15", deadline=1e9)).value == VALUE


def test_a_follower_whose_checkpoints_are_stuck_sends_its_clients_away() -> None:
    cluster = three("raft")
    with_little_memory(cluster, 3)
    for number in range(30):
        cluster.run(1, put(number))
    cluster.settle(6.0)
    cluster.submit(3, asked := put(30))
    assert b"disk hangs" in cluster.result(asked).value


@pytest.mark.parametrize("full", [(2,), (3,), (2, 3)])
def test_a_term_is_opened_without_any_room(full: tuple[int, ...]) -> None:
    """Nothing is read before the entry is committed that opens it, and that was not proposed, or not taken."""
    cluster = three("raft")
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
