"""Uniformly slow disks cause no false suspicion or needless new ballots. Time is virtual."""

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation

# Allows for ticks and the test's time step.
_MARGIN_S = 0.05
PLACEMENT = Placement(ClusterMap.of((1, 2, 3)))
KEY = next(key for key in (b"k%d" % number for number in range(100)) if PLACEMENT.home(key) == 1)


class Disks:
    """A cluster with an instant network, a fixed commit latency and group commit."""

    def __init__(self, *commit_s: float) -> None:
        self.cluster = Cluster(watched=True)
        self.commit_s = dict(zip(self.cluster.nodes, commit_s, strict=True))
        self._ends: dict[int, tuple[float, int]] = {}

    def work(self, asked: dict[Operation, int], seconds: float) -> float:
        """Submit operations, wait for them up to a limit, and return the elapsed time."""
        cluster = self.cluster
        began = cluster.now
        for operation, node in asked.items():
            cluster.submit(node, operation)
        while cluster.now < began + seconds and not (asked and all([operation.done for operation in asked])):
            while cluster.packets:
                cluster.deliver(cluster.packets[0])
            for number, node in cluster.nodes.items():
                if number in self._ends and self._ends[number][0] <= cluster.now:
                    for _ in range(self._ends.pop(number)[1]):
                        cluster.commit(number)
                if number not in self._ends and node.disk.queued:
                    self._ends[number] = (cluster.now + self.commit_s[number], len(node.disk.queued))
            cluster.tick(0.002)
        return cluster.now - began

    def become_slow(self, *commit_s: float) -> None:
        """Slow the disks after the nodes have measured fast round trips."""
        for number in range(30):
            self.work({put(b"before %d" % (number % 10)): number % 3 + 1}, 1.0)
        self.work({}, 0.5)
        self.commit_s = dict(zip(self.cluster.nodes, commit_s, strict=True))

    def count(self, name: str) -> int:
        """Sum a counter over all proposers."""
        return sum([self.cluster.engine(number).proposer.counters[name] for number in self.cluster.nodes])


def put(key: bytes) -> Operation:
    return Operation(operations.PUT, key, b"v", deadline=1e9)


def incr(key: bytes) -> Operation:
    return Operation(operations.INCR, key, 1, deadline=1e9)


@pytest.mark.parametrize("commit_s", [0.05, 0.3])
def test_two_nodes_that_write_one_key_make_progress(commit_s: float) -> None:
    """Neither may suspect the other while it waits for a commit."""
    asked = {incr(b"k"): node for node in (1, 2)}
    Disks(commit_s, commit_s, commit_s).work(asked, 60.0)
    assert all(operation.done for operation in asked)


def test_phase_1_succeeds_when_promises_take_longer_than_a_second() -> None:
    """Retrying with a higher ballot would invalidate the pending promises."""
    asked = put(b"k")
    Disks(1.2, 1.2, 1.2).work({asked: 2}, 120.0)
    assert asked.done


@pytest.mark.parametrize("commit_s", [0.3, 1.0, 3.0])
@pytest.mark.parametrize("node", [1, 2], ids=["at its home", "elsewhere"])
def test_a_keys_first_write_takes_two_commits_when_disks_have_just_become_slow(commit_s: float, node: int) -> None:
    """Late promises must not trigger a higher ballot."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(commit_s, commit_s, commit_s)
    prepares = disks.count("prepares")
    assert disks.work({put(KEY): node}, 60.0) < 2 * commit_s + _MARGIN_S
    assert disks.count("prepares") == prepares + 1


@pytest.mark.parametrize("commit_s", [0.05, 0.3, 1.0])
def test_three_nodes_that_write_one_key_share_its_commits(commit_s: float) -> None:
    """An owner is silent while it commits, and must not be suspected for that."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(commit_s, commit_s, commit_s)
    assert disks.work({incr(KEY): node for node in (1, 2, 3)}, 60.0) < 2 * commit_s + _MARGIN_S
    assert disks.count("takeovers") == 0


def test_a_write_accepted_before_a_preemption_completes_with_its_commit() -> None:
    """Its retransmission must not be refused because of the later promise."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(1.0, 1.0, 1.0)
    disks.work({put(KEY): 1}, 10.0)
    first, second = incr(KEY), incr(KEY)
    waited_s = disks.work({first: 1}, 0.05)
    disks.cluster.submit(2, second)
    assert waited_s + disks.work({}, 1.0) < 1.0 + 2 * _MARGIN_S
    assert first.done
    assert not second.done


def test_a_reader_does_not_preempt_a_writer() -> None:
    """The read's write-back takes a commit, and must not time out into phase 1."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(1.0, 1.3, 1.5)
    disks.work({put(KEY): 1}, 10.0)
    preemptions = disks.count("preemptions")
    asked = {}
    for _ in range(20):
        new = {incr(KEY): 1, Operation(operations.GET, KEY, deadline=1e9): 2}
        disks.work(new, 0.25)
        asked.update(new)
    assert disks.work({}, 4.0)
    assert all(operation.done for operation in asked)
    assert disks.count("preemptions") == preemptions
    assert disks.cluster.engine(2).reader.counters["settled_reads"] == 0


def test_all_writers_of_a_hot_key_make_progress() -> None:
    """A node redirected to a third owner forwards there instead of taking over."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(1.0, 1.0, 1.0)
    asked = {}
    for number in range(60):
        new = {incr(b"hot %d" % (number % 3)): number * 7 % 5 % 3 + 1}
        disks.work(new, 0.05)
        asked.update(new)
    disks.work({}, 12.0)
    assert all(operation.done for operation in asked)
