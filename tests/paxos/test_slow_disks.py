"""All disks take long: nobody is taken for dead for that, what is asked is waited for, and nothing is begun anew.

Time is virtual, so how long something may take is said in seconds.
"""

import pytest
from harness.cluster import Cluster

from paxoskv.cluster.placement import FullReplication
from paxoskv.core import operations
from paxoskv.core.operations import Operation

# The home gives its own disk up after 15 ms; the rest is the steps in which time passes here.
_SOME_S = 0.05
PLACEMENT = FullReplication((1, 2, 3))
KEY = next(key for key in (b"k%d" % number for number in range(100)) if PLACEMENT.home(key) == 1)


class Disks:
    """A cluster whose network takes no time, and every commit so long. Rows that come meanwhile share the next one."""

    def __init__(self, *commit_s: float) -> None:
        self.cluster = Cluster(watched=True)
        self.commit_s = dict(zip(self.cluster.nodes, commit_s, strict=True))
        self._ends: dict[int, tuple[float, int]] = {}

    def work(self, asked: dict[Operation, int], seconds: float) -> float:
        """Have nodes asked, and wait until all is answered, but not longer than that. How long it took."""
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
        """After a while in which everybody has got used to quick ones."""
        for number in range(30):
            self.work({put(b"before %d" % (number % 10)): number % 3 + 1}, 1.0)
        self.work({}, 0.5)
        self.commit_s = dict(zip(self.cluster.nodes, commit_s, strict=True))

    def count(self, name: str) -> int:
        """Of all proposers."""
        return sum([self.cluster.engine(number).proposer.counters[name] for number in self.cluster.nodes])


def put(key: bytes) -> Operation:
    return Operation(operations.PUT, key, b"v", deadline=1e9)


def incr(key: bytes) -> Operation:
    return Operation(operations.INCR, key, 1, deadline=1e9)


@pytest.mark.parametrize("commit_s", [0.05, 0.3])
def test_two_nodes_that_write_one_key_get_through(commit_s: float) -> None:
    """Each took the other for dead while that waited for disks, and took the key from it, for ever."""
    asked = {incr(b"k"): node for node in (1, 2)}
    Disks(commit_s, commit_s, commit_s).work(asked, 60.0)
    assert all(operation.done for operation in asked)


def test_a_key_can_be_taken_though_a_promise_takes_longer_than_a_second() -> None:
    """Each second a higher ballot was asked for, and what was promised for the former ones came too late."""
    asked = put(b"k")
    Disks(1.2, 1.2, 1.2).work({asked: 2}, 120.0)
    assert asked.done


@pytest.mark.parametrize("commit_s", [0.3, 1.0, 3.0])
@pytest.mark.parametrize("node", [1, 2], ids=["at its home", "elsewhere"])
def test_a_keys_first_write_takes_two_commits_when_disks_have_just_become_slow(commit_s: float, node: int) -> None:
    """It took seven of a second each: a higher ballot was asked for whenever promises took longer than they used to."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(commit_s, commit_s, commit_s)
    prepares = disks.count("prepares")
    assert disks.work({put(KEY): node}, 60.0) < 2 * commit_s + _SOME_S
    assert disks.count("prepares") == prepares + 1


@pytest.mark.parametrize("commit_s", [0.05, 0.3, 1.0])
def test_three_nodes_that_write_one_key_share_its_commits(commit_s: float) -> None:
    """Who relayed took the holder for dead, since that said nothing while it waited for disks. With a second for each
    commit, none of the three came to an end in a minute."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(commit_s, commit_s, commit_s)
    assert disks.work({incr(KEY): node for node in (1, 2, 3)}, 60.0) < 2 * commit_s + _SOME_S
    assert disks.count("takeovers") == 0


def test_a_write_that_the_disks_were_given_before_its_key_was_taken_is_done_with_them() -> None:
    """Sent once more, it was refused for the other node's sake, and waited for that one's two commits."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(1.0, 1.0, 1.0)
    disks.work({put(KEY): 1}, 10.0)
    first, second = incr(KEY), incr(KEY)
    waited_s = disks.work({first: 1}, 0.05)
    disks.cluster.submit(2, second)
    assert waited_s + disks.work({}, 1.0) < 1.0 + 2 * _SOME_S
    assert first.done
    assert not second.done


def test_who_reads_does_not_take_the_key_from_its_writer() -> None:
    """A read that sees an unfinished write has it finished, which takes a commit. It was taken for lost before, and the
    key from who was writing it: both took ten seconds."""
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


def test_all_who_write_a_hot_key_get_through() -> None:
    """Whoever was told that the key had gone on to a third node took it, as did the others, and nobody kept it for as
    long as a commit takes."""
    disks = Disks(0.0005, 0.0005, 0.0005)
    disks.become_slow(1.0, 1.0, 1.0)
    asked = {}
    for number in range(60):
        new = {incr(b"hot %d" % (number % 3)): number * 7 % 5 % 3 + 1}
        disks.work(new, 0.05)
        asked.update(new)
    disks.work({}, 12.0)
    assert all(operation.done for operation in asked)
