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


def test_a_leader_hands_over_unless_its_checkpoints_get_on() -> None:
    cluster = three("raft")
    with_little_memory(cluster, 1)
    for number in range(30):
        cluster.submit(2, last := put(number))
        cluster.exchange(1, 2, 3)
    for _ in range(4):
        cluster.engine(1).folded([])
        cluster.settle(2.0)
    assert (cluster.leader(), cluster.result(last)) == (1, None)
    cluster.settle(6.0)
    assert cluster.leader() in (2, 3)
    assert cluster.result(last).status == OK
