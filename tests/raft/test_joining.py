"""A node with a stored `joining` state, whose lost predecessor may have held the only other copy of an entry."""

import pytest
from harness.mutants import planted
from harness.raft import Cluster, Node, Unsafe
from harness.raft_mutants import RAFT

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import GET, OK, PUT, Operation


def run_and_join(cluster, seconds):
    """Run the cluster, and let node 3 vote as soon as its engine allows it."""
    engine = cluster.engine(3)
    cluster.settle(seconds)
    if engine.caught_up:
        engine.joined(cluster.now)
        cluster.settle(seconds)


def lose_a_disk_after_a_commit():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.crash(2)
    assert cluster.run(1, Operation(PUT, b"k", b"v")).status == OK
    cluster.crash(1)
    cluster.crash(3)
    cluster.packets.clear()
    incarnation = cluster.nodes[3].disk.incarnation
    cluster.nodes[3] = Node(3, ClusterMap.of((1, 2, 3)))
    cluster.nodes[3].disk.incarnation = incarnation
    cluster.restart(3)
    cluster.engine(3).election.joining = True
    cluster.restart(2)
    run_and_join(cluster, 10.0)
    return cluster


def test_a_joining_node_votes_only_once_it_has_every_committed_entry():
    cluster = lose_a_disk_after_a_commit()
    assert not cluster.leader()
    cluster.restart(1)
    run_and_join(cluster, 10.0)
    cluster.crash(1)
    assert cluster.run(3, Operation(GET, b"k")).value == b"v"


@pytest.mark.parametrize("name", ["a joining node votes", "a joining node votes as soon as it runs"])
def test_an_earlier_vote_elects_a_leader_that_lacks_the_entry(name):
    with planted(next(each for each in RAFT if each.name == name)), pytest.raises(Unsafe):
        lose_a_disk_after_a_commit()
