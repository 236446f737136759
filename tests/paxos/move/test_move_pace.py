"""The pace of a move under load, in virtual time, when each page takes a while to read."""

import pytest
from harness.moves import MovingCluster

from paxoskv.core.operations import PUT, Operation

READ_S = 0.02


def move_s(missed_keys, dead):
    """Return how long replacing node 3 takes if node 2 lacks some keys, so that its pages end elsewhere."""
    cluster = MovingCluster(sync_grace_s=10.0)
    cluster.scan_records = 10
    cluster.submit(1, *[Operation(PUT, b"k%04d" % number, b"x") for number in range(150)])
    cluster.run_among(seconds=0.5)
    for number in range(missed_keys):
        cluster.put((1, 3), b"x", b"a%d" % number)
    for number in cluster.up:
        cluster.checkpoint(number)
        cluster.crash(number)
        if number not in dead:
            cluster.restart(number)
    cluster.begin_move(cluster.up, (1, 2, 4))
    began, due = cluster.now, {}
    while cluster.map(1).move is not None:
        assert cluster.now < began + 60
        cluster.submit(1, Operation(PUT, b"load", b"x", deadline=cluster.now + 1))
        while any([cluster.packets, *[step_disk(cluster, number, due) for number in cluster.up]]):
            while cluster.packets:
                cluster.deliver(cluster.packets[0])
        cluster.tick(0.005)
    return cluster.now - began


def step_disk(cluster, number, due):
    """Finish the node's commits, loads and the page reads that are due. Return whether there were any."""
    node = cluster.nodes[number]
    slow = [scan for scan in node.scans if due.setdefault((number, scan.number), cluster.now + READ_S) > cluster.now]
    node.scans = [scan for scan in node.scans if scan not in slow]
    has_worked = cluster.commit(number) | cluster.load(number)
    node.scans += slow
    return has_worked


@pytest.mark.parametrize("dead", [(), (3,)])
def test_the_pace_holds_when_the_sources_pages_end_at_different_keys(dead):
    assert move_s(3, dead) == pytest.approx(move_s(0, dead), rel=0.25)
