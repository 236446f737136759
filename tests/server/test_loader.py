"""Records are read before an iteration, unless the disk is slow."""

import pytest
from harness.cluster import Cluster

from paxoskv.core.operations import GET, PUT, Operation
from paxoskv.paxos.messages import Proposals
from paxoskv.server.loader import Loader


class Node:
    """Stands for the context, the storage and the engine. Time passes only while the loader waits."""

    def __init__(self):
        self.time = self.waited = 0.0
        self.read_s = 0.0
        self.cached = {}
        self.loader = Loader(self, self, self, lambda: None)

    def now(self):
        return self.time

    def load_within(self, keys, seconds):
        self.time += min(self.read_s, seconds)
        self.waited += min(self.read_s, seconds)
        return dict.fromkeys(keys, b"record") if self.read_s <= seconds else None

    def loaded(self, records, now):
        self.cached.update(records)

    def run(self, seconds, key, count=1):
        end, keys = self.time + seconds, [key] * count
        while self.time < end:
            self.loader.preload(keys, self.time)
            self.time += 0.001


@pytest.mark.parametrize("count", [1, 100_000])
@pytest.mark.interpreted
def test_a_slow_disk_takes_little_of_the_event_loops_time(count):
    node = Node()
    node.read_s = 1.0
    node.run(0.0001, b"key", count)
    assert 0 < node.waited <= 0.02
    node.run(60, b"key", count)
    assert node.waited < 0.06 * 60
    assert not node.cached


@pytest.mark.parametrize(("count", "read_s"), [(1, 0.0035), (32, 0.0045)])
@pytest.mark.interpreted
def test_a_disk_that_is_just_in_time_leaves_the_event_loop_most_of_its_time(count, read_s):
    node = Node()
    node.read_s = read_s
    node.run(60, b"key", count)
    assert node.cached
    assert node.waited < 0.4 * 60


@pytest.mark.interpreted
def test_preloading_resumes_within_a_second_after_the_disk_recovers():
    node = Node()
    node.read_s = 1.0
    node.run(60, b"slow")
    node.read_s = 0.0
    node.run(1.01, b"fast")
    assert list(node.cached) == [b"fast"]


@pytest.mark.interpreted
def test_one_late_read_does_not_pause_preloading():
    node = Node()
    for key in (b"a", b"b"):
        node.read_s = 1.0
        node.run(0.0001, b"late")
        node.read_s = 0.0
        node.run(0.0001, key)
    assert list(node.cached) == [b"a", b"b"]


def restarted(keys):
    cluster = Cluster()
    for key in keys:
        cluster.run(1, Operation(PUT, key, b"old", deadline=1e9))
    cluster.checkpoint(1)
    cluster.crash(1)
    cluster.restart(1)
    cluster.settle()
    return cluster


def test_preloaded_and_cached_keys_share_one_batch():
    cluster = restarted([b"cached", b"stored"])
    cluster.run(1, Operation(GET, b"cached", deadline=1e9))
    engine = cluster.engine(1)
    puts = [Operation(PUT, key, b"new", deadline=1e9) for key in (b"cached", b"stored")]
    assert engine.keys_to_load([], puts) == [b"stored"]
    engine.loaded({b"stored": cluster.nodes[1].disk.records[b"stored"]}, cluster.now)
    cluster.submit(1, *puts)
    [packet] = cluster.of(1, 2, Proposals)
    assert packet.message.prepare_keys == (b"cached", b"stored")
    assert not cluster.nodes[1].loads


def test_a_key_with_a_load_in_progress_is_not_preloaded():
    """It could change and be evicted before the earlier, stale result arrives."""
    cluster = restarted([b"key"])
    cluster.submit(1, Operation(GET, b"key", deadline=1e9))
    assert cluster.nodes[1].loads == [b"key"]
    assert cluster.engine(1).keys_to_load([], [Operation(PUT, b"key", b"new", deadline=1e9)]) == []
