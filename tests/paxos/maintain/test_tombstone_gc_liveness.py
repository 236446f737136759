"""Tombstone collection causes no stuck keys, slow reads or needless unknown outcomes."""

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import GcRequest


def homes(node: int, nodes: int = 3) -> list[bytes]:
    """Return keys whose home is the node."""
    placement = Placement(ClusterMap.of(tuple(range(1, nodes + 1))))
    return [key for key in (b"k%d" % number for number in range(60)) if placement.home(key) == node]


KEY, OTHER, NEW = homes(1)[:3]


def operation(kind: int, key: bytes = KEY, argument: bytes | int | None = None) -> Operation:
    return Operation(kind, key, argument, deadline=1e9)


def ask(cluster: Cluster, node: int, kind: int, argument: bytes | int | None = None, key: bytes = KEY) -> Result:
    return cluster.run(node, operation(kind, key, argument))


def forget(cluster: Cluster, key: bytes = KEY, home: int = 1) -> None:
    """Start collection at the key's home, if it has the tombstone."""
    engine = cluster.engine(home)
    record = engine.records.resident[key]
    if not record.is_void:
        engine.tombstone_gc.offer(key, record.accepted)
    engine.tombstone_gc.tick()
    cluster.end_iteration(home)


def have_others_drop(cluster: Cluster, key: bytes = KEY, home: int = 1) -> None:
    """Run until all peers have dropped the key and their replies are in flight."""
    forget(cluster, key, home)
    while not any(isinstance(packet.message, GcRequest) and packet.message.drop for packet in cluster.packets):
        cluster.deliver(cluster.packets[0])
    for packet in [packet for packet in cluster.packets if packet.target != home]:
        cluster.deliver(packet)
    for node in cluster.nodes:
        if node != home:
            cluster.commit(node)


def run_with_slow_disks(cluster: Cluster, slow: set[int], *asked: Operation) -> list[int]:
    """Run in order, with slightly slower disks on these nodes, and return the results."""
    while any(cluster.result(one) is None for one in asked):
        while cluster.packets:
            cluster.deliver(cluster.packets[0])
        if not any([cluster.commit(node) for node in cluster.nodes if node not in slow]) and not any(
            [cluster.commit(node) for node in slow]
        ):
            cluster.tick(0.002)
    return [result.status for one in asked if (result := cluster.result(one))]


@pytest.fixture
def cluster() -> Cluster:
    """A cluster with no grace period."""
    return Cluster(capacity=Capacity(tombstones=1), timing=Timing(forget_s=0.0))


def test_repair_reaches_a_replica_whose_floor_has_risen(cluster: Cluster) -> None:
    """The replica was down during the write."""
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    forget(cluster)
    cluster.settle()
    cluster.crash(3)
    ask(cluster, 1, operations.PUT, b"precious", NEW)
    cluster.restart(3)
    for kind, argument in ((operations.PUT, b"x"), (operations.DELETE, None)):
        cluster.submit(2, operation(kind, OTHER, argument))
        cluster.exchange(1, 2, 3)
    forget(cluster, OTHER)
    cluster.exchange(1, 2, 3)
    for _ in range(10):
        cluster.settle()
        cluster.tick(10)
    assert cluster.engine(1).handoff.status()["behind"] == {"3": 0}
    record = cluster.engine(3).records.resident.get(NEW)
    assert record is not None
    assert record.register.endswith(b"precious")


def test_a_tombstone_that_its_home_never_had_is_collected() -> None:
    """The home was down for all of the key's writes, and the handoff entries were lost in a restart."""
    cluster = Cluster(capacity=Capacity(tombstones=1), sweeps=True)
    cluster.crash(1)
    ask(cluster, 2, operations.PUT, b"old")
    ask(cluster, 2, operations.DELETE)
    cluster.crash(2)
    cluster.restart(2)
    cluster.restart(1)
    cluster.settle()
    for _ in range(5):
        for node in cluster.nodes:
            cluster.checkpoint(node)
        cluster.settle()
    found = [cluster.engine(node).records.resident.get(KEY) for node in cluster.nodes]
    assert all(record is None or record.is_void for record in found)


def test_a_read_does_not_retry_a_write_back_that_a_floor_refuses(cluster: Cluster) -> None:
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    have_others_drop(cluster)
    get = operation(operations.GET)
    cluster.submit(2, get)
    assert run_with_slow_disks(cluster, {1}, get) == [operations.OK]
    cluster.packets.clear()
    reader = cluster.engine(2).reader.counters
    assert reader["read_retries"] == 0


def test_two_readers_of_a_partly_collected_key_do_not_livelock(cluster: Cluster) -> None:
    """With constant delays, each Prepare arrives just before the other reader's Accept."""
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    have_others_drop(cluster)
    cluster.packets.clear()
    gets = {2: operation(operations.GET), 3: operation(operations.GET)}
    for node, get in gets.items():
        cluster.submit(node, get)
    commits: dict[int, tuple[int, int]] = {}
    for step in range(5000):
        for packet in list(cluster.packets):
            cluster.deliver(packet)
        for number, node in cluster.nodes.items():
            if node.disk.queued:
                due, rows = commits.setdefault(number, (step + 15, len(node.disk.queued)))
                if due <= step:
                    del commits[number]
                    for _ in range(rows):
                        cluster.commit(number)
        cluster.tick(0.0002)
    assert all(cluster.result(get) for get in gets.values()), "both reads finish within a virtual second"


def test_first_writes_have_results_while_the_first_floor_is_set() -> None:
    """The home begins a first write just before the peers get a floor."""
    cluster = Cluster(nodes=5, capacity=Capacity(tombstones=1))
    [key, *_], [new, *_] = homes(1, 5), homes(2, 5)
    ask(cluster, 2, operations.PUT, b"old", key)
    ask(cluster, 2, operations.DELETE, None, key)
    put = operation(operations.PUT, new, b"new")
    cluster.submit(2, put)
    forget(cluster, key)
    assert run_with_slow_disks(cluster, {1, 2}, put) == [operations.OK]


def test_concurrent_first_writes_have_results_while_a_floor_rises() -> None:
    """The floor from other keys becomes this key's horizon while the writes are in flight."""
    cluster = Cluster(capacity=Capacity(tombstones=1))
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    forget(cluster)
    cluster.settle()
    ask(cluster, 3, operations.PUT, b"old", OTHER)
    ask(cluster, 3, operations.DELETE, None, OTHER)
    one, two = operation(operations.INCR, NEW, 1), operation(operations.INCR, NEW, 1)
    cluster.submit(2, one)
    forget(cluster, OTHER)
    while cluster.packets:
        cluster.deliver(cluster.packets[0])
    cluster.commit(1)
    cluster.commit(2)
    cluster.submit(3, two)
    cluster.settle()
    assert [result.status for asked in (one, two) if (result := cluster.result(asked))] == [operations.OK] * 2
