"""Races between record loads and the Bloom filter of stored keys (`core.records.bloom`)."""

from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import SyncPage, SyncRequest

KEY = next(
    key for key in (b"k%d" % number for number in range(50)) if Placement(ClusterMap.of((1, 2, 3))).home(key) == 1
)


def test_a_load_started_before_the_filter_was_built_loses_no_vote() -> None:
    """A late "no record" result must not replace a record that was created, saved and evicted meanwhile."""
    cluster = Cluster(3, cache_bytes=1)
    cluster.run(1, Operation(operations.PUT, b"old", b"x", deadline=1e9))
    for node in (1, 2, 3):
        cluster.checkpoint(node)
        cluster.crash(node)
    for node in (1, 2, 3):
        cluster.restart(node)
    cluster.settle(1.0)
    cluster.submit(1, Operation(operations.GET, b"k", deadline=1e9))
    cluster.tick(0.05)
    while cluster.packets:
        cluster.deliver(cluster.packets[0])
    brought = {}
    for node in (1, 2, 3):
        assert cluster.read(node)
        brought[node], cluster.nodes[node].read = cluster.nodes[node].read, {}
        assert brought[node] == {b"k": None}
        cluster.engine(node).key_filter.listed([b"old"], True)
    put = Operation(operations.PUT, b"k", b"value", deadline=1e9)
    cluster.submit(1, put)
    cluster.settle(1.0)
    for node in (1, 2, 3):
        cluster.checkpoint(node)
        for _ in range(5):
            cluster.end_iteration(node)
        cluster.engine(node).loaded(brought[node], cluster.now)
        cluster.end_iteration(node)
    cluster.settle(1.0)
    assert cluster.result(put) is not None
    assert cluster.run(2, Operation(operations.GET, b"k", deadline=1e9)).value == b"value"


def test_serving_a_bootstrap_page_loses_no_vote() -> None:
    """A late load of a key that had no record must not replace one that was saved and evicted meanwhile."""
    cluster = Cluster(3, capacity=Capacity(tombstones=1), timing=Timing(forget_s=0.0))
    cluster.run(1, Operation(operations.PUT, KEY, b"old", deadline=1e9))
    cluster.run(1, Operation(operations.DELETE, KEY, deadline=1e9))
    cluster.engine(1).tombstone_gc.offer(KEY, cluster.engine(1).records.resident[KEY].accepted)
    cluster.engine(1).tombstone_gc.tick()
    cluster.end_iteration(1)
    cluster.settle(5.0)
    # Nodes restart for the replacement. There has been no checkpoint, so everything is in the journal.
    cluster.crash(2)
    cluster.restart(2)
    two = cluster.engine(2)
    assert two.records.complete
    assert two.records.resident[KEY].is_void
    # Node 3, acting as the joining node, requests the first page.
    two.receive(3, [SyncRequest(1, b"")], cluster.now)
    cluster.end_iteration(2)
    cluster.load(2)
    # A checkpoint lets the key be evicted.
    two.records.cache_bytes = 1
    cluster.checkpoint(2)
    cluster.end_iteration(2)
    assert two.records.complete
    assert KEY not in two.records.resident
    # The joining node requests another page.
    two.receive(3, [SyncRequest(2, b"")], cluster.now)
    cluster.end_iteration(2)
    cluster.load(2)
    cluster.read(2)
    late, cluster.nodes[2].read = cluster.nodes[2].read, {}  # Delay the load's result.
    cluster.packets.clear()
    put = Operation(operations.PUT, KEY, b"new", deadline=1e9)
    cluster.submit(1, put)
    cluster.exchange(1, 2)
    assert cluster.result(put) is not None
    cluster.checkpoint(2)
    for _ in range(3):
        cluster.end_iteration(2)
    assert KEY not in two.records.resident
    if late:
        two.loaded(late, cluster.now)
    # Node 1 is cut off. Of the others, node 2 has the write on its disk.
    get = Operation(operations.GET, KEY, deadline=1e9)
    cluster.submit(2, get)
    cluster.exchange(2, 3)
    found = cluster.result(get)
    assert found is not None
    assert found.value == b"new"


def test_an_operation_that_skipped_its_load_does_not_get_a_second_key_state() -> None:
    """Replacing the first state would leave one of its operations unanswered."""
    cluster = Cluster(3, capacity=Capacity(loads=1))
    cluster.run(1, Operation(operations.PUT, b"old", b"x", deadline=1e9))
    for node in (1, 2, 3):
        cluster.checkpoint(node)
        cluster.crash(node)
    for node in (1, 2, 3):
        cluster.restart(node)
    for node in (2, 3):
        cluster.engine(node).key_filter.listed([b"old"], True)
    cluster.settle(1.0)
    one = cluster.engine(1)
    first, second, third = [Operation(operations.INCR, KEY, 1, deadline=1e9) for _ in range(3)]
    cluster.submit(1, Operation(operations.GET, b"other", deadline=1e9))  # This uses the only load slot.
    cluster.submit(1, first)
    one.key_filter.listed([b"old"], True)
    cluster.submit(1, second)
    while cluster.packets or any([cluster.commit(node) for node in (1, 2, 3)]):
        if cluster.packets:
            cluster.deliver(cluster.packets[0])
    assert cluster.result(second) is not None
    # A client operation and a tick in one iteration.
    cluster.now += 0.05
    one.submit([third], cluster.now)
    one.tick(cluster.now)
    cluster.end_iteration(1)
    cluster.settle(60.0)
    assert [cluster.result(operation) is not None for operation in (first, third)] == [True, True]


def test_bootstrap_progresses_when_the_cache_cannot_hold_a_record() -> None:
    """A record loaded for the next page may be evicted before that page is requested."""
    cluster = Cluster(3, cache_bytes=1)
    cluster.run(1, Operation(operations.PUT, KEY, b"value", deadline=1e9))
    two = cluster.engine(2)
    following = b""
    for number in range(1, 5):
        two.receive(3, [SyncRequest(number, following)], cluster.now)
        cluster.end_iteration(2)
        if number == 1:
            # The record is dirty when the page is requested, and is evicted before the page is built.
            cluster.checkpoint(2)
            for _ in range(3):
                cluster.end_iteration(2)
        cluster.load(2)
        [page] = [packet.message for packet in cluster.of(2, 3, SyncPage)]
        assert isinstance(page, SyncPage)
        if page.keys:
            break
        cluster.packets.clear()
        following = page.following or b""
        # The missing record arrives several iterations before the next request.
        cluster.load(2)
        for _ in range(3):
            cluster.end_iteration(2)
    assert page.keys == (KEY,)
    assert not two.records.awaited
