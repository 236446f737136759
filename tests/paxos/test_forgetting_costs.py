"""What forgetting must not cost: nothing is stuck, no outcome unknown without a fault, no read slow."""

import pytest
from harness.cluster import Cluster

from paxoskv.cluster.placement import FullReplication
from paxoskv.core import operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import Forgets


def homes(node: int, nodes: int = 3) -> list[bytes]:
    """Keys whose home the node is."""
    placement = FullReplication(tuple(range(1, nodes + 1)))
    return [key for key in (b"k%d" % number for number in range(60)) if placement.home(key) == node]


KEY, OTHER, NEW = homes(1)[:3]


def operation(kind: int, key: bytes = KEY, argument: bytes | int | None = None) -> Operation:
    return Operation(kind, key, argument, deadline=1e9)


def ask(cluster: Cluster, node: int, kind: int, argument: bytes | int | None = None, key: bytes = KEY) -> Result:
    return cluster.run(node, operation(kind, key, argument))


def forget(cluster: Cluster, key: bytes = KEY, home: int = 1) -> None:
    """The key's home finds the tombstone, if it has one, and begins."""
    engine = cluster.engine(home)
    record = engine.records.resident[key]
    if not record.is_void:
        engine.tombstone_gc.offer(key, record.accepted)
    engine.tombstone_gc.tick()
    cluster.turn(home)


def have_others_drop(cluster: Cluster, key: bytes = KEY, home: int = 1) -> None:
    """All have said yes, and all but the home have dropped the key. Their answers are on their way."""
    forget(cluster, key, home)
    while not any(isinstance(packet.message, Forgets) and packet.message.sure for packet in cluster.packets):
        cluster.deliver(cluster.packets[0])
    for packet in [packet for packet in cluster.packets if packet.target != home]:
        cluster.deliver(packet)
    for node in cluster.nodes:
        if node != home:
            cluster.commit(node)


def run_with_slow_disks(cluster: Cluster, slow: set[int], *asked: Operation) -> list[int]:
    """Everything happens in order; those nodes' disks are a little slower. Answers how the operations ended."""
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
    """Nobody waits between question and drop."""
    return Cluster(capacity=Capacity(tombstones=1), timing=Timing(forget_s=0.0))


def test_repair_reaches_a_replica_whose_floor_has_risen(cluster: Cluster) -> None:
    """It was down when the key was written. The value stays on two disks of three, and nobody knows."""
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


def test_a_tombstone_that_its_home_never_had_is_forgotten() -> None:
    """The home was down from the key's first write to its last; who knew of that has been restarted since."""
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


def test_a_read_does_not_try_again_what_a_floor_forbids(cluster: Cluster) -> None:
    """While the home still has the tombstone, a read of the deleted key takes 17 ms in place of 0.4."""
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    have_others_drop(cluster)
    get = operation(operations.GET)
    cluster.submit(2, get)
    assert run_with_slow_disks(cluster, {1}, get) == [operations.OK]
    cluster.packets.clear()
    reader = cluster.engine(2).reader.counters
    assert reader["read_retries"] == 0


def test_two_who_read_a_key_that_is_half_forgotten_do_not_duel_for_ever(cluster: Cluster) -> None:
    """A message takes 0.2 ms and a commit 3 ms, always. Each takes the key before the other's Accept has come."""
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    have_others_drop(cluster)
    cluster.packets.clear()
    gets = {2: operation(operations.GET), 3: operation(operations.GET)}
    for node, get in gets.items():
        cluster.submit(node, get)
    commits: dict[int, tuple[int, int]] = {}
    for beat in range(5000):
        for packet in list(cluster.packets):
            cluster.deliver(packet)
        for number, node in cluster.nodes.items():
            if node.disk.queued:
                due, rows = commits.setdefault(number, (beat + 15, len(node.disk.queued)))
                if due <= beat:
                    del commits[number]
                    for _ in range(rows):
                        cluster.commit(number)
        cluster.tick(0.0002)
    assert all(cluster.result(get) for get in gets.values()), "for a second"


def test_first_writes_have_results_while_the_first_floor_comes() -> None:
    """No fault, and nobody else uses the key: its home began it just before the others had a floor."""
    cluster = Cluster(nodes=5, capacity=Capacity(tombstones=1))
    [key, *_], [new, *_] = homes(1, 5), homes(2, 5)
    ask(cluster, 2, operations.PUT, b"old", key)
    ask(cluster, 2, operations.DELETE, None, key)
    put = operation(operations.PUT, new, b"new")
    cluster.submit(2, put)
    forget(cluster, key)
    assert run_with_slow_disks(cluster, {1, 2}, put) == [operations.OK]


def test_two_who_begin_a_key_have_results_while_a_floor_rises() -> None:
    """No fault. The key was never deleted, but the floor of others has become its horizon, above what was exposed."""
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
