"""Scans of a leaderless cluster: ordered, complete, repaired as they go; protocol.md section 4."""

import random
from collections.abc import Callable

import pytest
from harness.cluster import Cluster
from harness.mutants import Mutant, planted

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.scan import UNBOUNDED, Item, ScanOperation, prefix_end
from paxoskv.paxos.messages import Page, Pages, Proposals


def put(key: bytes, value: bytes = b"v", expiry: int | None = None) -> Operation:
    return Operation(operations.PUT, key, value, expiry=expiry)


def page(
    cluster: Cluster,
    number: int,
    start: bytes,
    end: bytes | None,
    keys_only: bool = False,
    limit: int | None = None,
) -> ScanOperation:
    operation = ScanOperation(start, end, keys_only, deadline=cluster.now + 100, limit=limit)
    cluster.scan(number, operation)
    cluster.settle()
    result = cluster.result(operation)
    assert result is not None
    assert result.status == operations.OK
    return operation


def scan(cluster: Cluster, number: int, prefix: bytes = b"", keys_only: bool = False) -> list[Item]:
    found: list[Item] = []
    start: bytes | None = prefix
    while start is not None:
        operation = page(cluster, number, start, prefix_end(prefix), keys_only)
        found += operation.items
        assert operation.following is None or operation.following > start, "the cursor advances"
        start = operation.following
    return found


@pytest.mark.parametrize("checkpointed", [False, True])
def test_a_scan_finds_every_key_with_its_prefix_in_order(checkpointed: bool) -> None:
    cluster = Cluster()
    names = [b"user/%d" % number for number in range(20)] + [b"user", b"user0", b"a", b"\xff"]
    random.Random(1).shuffle(names)
    for index, name in enumerate(names):
        cluster.run(index % 3 + 1, put(name, b"value of " + name))
        if checkpointed and index % 7 == 6:
            cluster.checkpoint(index % 3 + 1)
    expected = sorted(name for name in names if name.startswith(b"user/"))
    for number in cluster.nodes:
        found = scan(cluster, number, b"user/")
        assert [item.key for item in found] == expected
        assert all(item.value == b"value of " + item.key and item.version for item in found)
        assert [item.key for item in scan(cluster, number)] == sorted(names)
        assert all(item.value is None and item.version for item in scan(cluster, number, keys_only=True))


def test_a_scan_omits_absent_keys() -> None:
    cluster = Cluster()
    for name in (b"a", b"b", b"c"):
        cluster.run(1, put(name))
    cluster.run(2, Operation(operations.DELETE, b"b"))
    cluster.run(2, put(b"c", expiry=500))
    for number in cluster.nodes:
        cluster.engine(number).wall(1_000)
    assert [item.key for item in scan(cluster, 3)] == [b"a"]
    assert cluster.run(1, Operation(operations.GET, b"c")).value is None


def test_a_keys_only_scan_reads_only_record_headers() -> None:
    cluster = Cluster(cache_bytes=1)
    for name in (b"a", b"b", b"c", b"d", b"e"):
        cluster.run(1, put(name, bytes(1000), expiry=5_000 if name == b"b" else None))
    cluster.run(1, Operation(operations.DELETE, b"d"))
    cluster.settle()
    for number in cluster.nodes:
        cluster.checkpoint(number)
        cluster.end_iteration(number)
        assert not cluster.engine(number).records.resident
    whole = scan(cluster, 1)
    assert [(item.key, item.expires_at) for item in whole] == [(b"a", 0), (b"b", 5_000), (b"c", 0), (b"e", 0)]
    for number in cluster.nodes:
        assert scan(cluster, number, keys_only=True) == [item._replace(value=None) for item in whole]
    cluster.scan(1, ScanOperation(b"", None, True, deadline=cluster.now + 100))
    deliver_all(cluster, Pages)
    assert [scan.heads for node in cluster.nodes.values() for scan in node.scans] == [True, True]


@pytest.mark.parametrize("checkpointed", [False, True])
def test_a_page_limit_bounds_the_result_and_each_replicas_scan(checkpointed: bool) -> None:
    cluster = Cluster()
    cluster.scan_records = 100
    names = [b"%02d" % number for number in range(20)]
    for index, name in enumerate(names):
        cluster.run(index % 3 + 1, put(name, name))
        if checkpointed and index == 11:
            for number in cluster.nodes:
                cluster.checkpoint(number)
    asked = ScanOperation(b"03", None, deadline=cluster.now + 100, limit=5)
    cluster.scan(2, asked)
    assert [scan.limit for scan in cluster.nodes[2].scans] == [5]
    deliver_all(cluster, Pages)
    assert [(scan.limit, scan.heads) for scan in cluster.nodes[1].scans] == [(5, True)]
    for number in cluster.nodes:
        cluster.load(number)
    pages = [packet.message for packet in cluster.packets if isinstance(packet.message, Page)]
    assert [message.keys for message in pages] == [tuple(names[3:8])] * 2
    cluster.settle()
    assert [(item.key, item.value) for item in asked.items] == [(name, name) for name in names[3:8]]
    following = asked.following
    assert following is not None
    assert names[7] < following <= names[8]
    rest = page(cluster, 3, following, None, limit=12)
    assert [item.key for item in rest.items] == names[8:]


def test_a_limited_page_is_cut_where_replicas_have_different_keys() -> None:
    """Each replica returns three keys, so their union exceeds the limit."""
    cluster = Cluster()
    cluster.scan_records = 100
    for name in (b"a", b"c", b"e"):
        cluster.run(3, put(name, name))
    operation = ScanOperation(b"", None, deadline=cluster.now + 100, limit=3)
    cluster.scan(1, operation)
    [asks, _] = [packet.message for packet in cluster.packets if isinstance(packet.message, Pages)]
    cluster.load(1)
    theirs = Page(asks.number, b"", (b"b", b"d", b"f"), (0, 0, 0), b"f\0")
    cluster.engine(1).receive(2, [theirs], cluster.now)
    cluster.end_iteration(1)
    cluster.settle()
    assert [item.key for item in operation.items] == [b"a", b"c"], "b has no value"
    assert operation.following == b"d"


def test_deleted_keys_count_towards_the_limit_of_a_page() -> None:
    cluster = Cluster()
    for name in (b"a", b"b", b"c"):
        cluster.run(1, put(name))
    cluster.run(2, Operation(operations.DELETE, b"a"))
    first = page(cluster, 1, b"", None, limit=1)
    assert (first.items, first.following) == ([], b"a\0")
    assert [item.key for item in page(cluster, 1, b"a\0", None, limit=1).items] == [b"b"]


def test_a_scan_writes_back_a_value_that_a_minority_accepted() -> None:
    """Once a scan has returned a value, every later read must see it."""
    cluster = Cluster()
    cluster.run(1, put(b"k", b"old"))
    cluster.submit(1, put(b"k", b"new"))
    cluster.commit(1)
    cluster.packets.clear()
    cluster.crash(3)
    [item] = scan(cluster, 1)
    assert item.value == b"new"
    cluster.crash(1)
    cluster.restart(3)
    assert cluster.run(2, Operation(operations.GET, b"k")).value == b"new"


def test_a_scan_goes_on_without_its_nodes_own_disk() -> None:
    cluster = Cluster()
    for name in (b"a", b"b", b"c"):
        cluster.run(1, put(name, name))
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    cluster.nodes[1].scans.clear()
    cluster.settle()
    assert cluster.result(operation) is not None
    assert [(item.key, item.value) for item in operation.items] == [(b"a", b"a"), (b"b", b"b"), (b"c", b"c")]


def test_an_equally_slow_node_waits_for_its_disk_instead_of_fetching() -> None:
    """Under load every node is slow, and a get for each key of the page would add load."""
    cluster = Cluster()
    cluster.scan_records = 100
    for name in (b"a", b"b", b"c"):
        cluster.run(1, put(name, name))
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    deliver_all(cluster, Pages)
    cluster.load(2)
    cluster.load(3)
    cluster.now += 0.2
    deliver_all(cluster, Page)
    for _ in range(19):
        cluster.tick(0.01)
    assert not cluster.packets
    cluster.load(1)
    assert [item.value for item in operation.items] == [b"a", b"b", b"c"]
    assert cluster.engine(1).scanner.counters["scan_reads"] == 0


def test_a_scan_without_a_majority_fails_definitely_and_on_time() -> None:
    cluster = Cluster()
    cluster.run(1, put(b"k"))
    cluster.crash(2)
    cluster.crash(3)
    operation = ScanOperation(b"", None, deadline=cluster.now + 1)
    cluster.scan(1, operation)
    cluster.settle()
    result = cluster.result(operation)
    assert result is not None
    assert result.status == 18


def begin_page(cluster: Cluster, limit: int | None = None) -> tuple[ScanOperation, list[int]]:
    """Start a page on node 1. Return it and the peers that were asked."""
    operation = ScanOperation(b"", None, deadline=cluster.now + 10, limit=limit)
    cluster.scan(1, operation)
    return operation, [packet.target for packet in cluster.packets if isinstance(packet.message, Pages)]


def finish_page(cluster: Cluster, operation: ScanOperation, nodes: tuple[int, ...]) -> float:
    """Run only these nodes until the page is complete, and return the simulated seconds that it took."""
    began = cluster.now
    while not operation.done:
        if packets := [packet for packet in cluster.packets if packet.target in nodes]:
            cluster.deliver(packets[0])
        elif not any([cluster.load(node) for node in nodes]):
            cluster.tick(0.01, *nodes)
    assert [item.key for item in operation.items] == [b"k"]
    cluster.packets.clear()
    return cluster.now - began


def test_long_pages_go_to_one_peer_and_a_paused_one_delays_only_one_of_them() -> None:
    cluster = Cluster()
    cluster.run(1, put(b"k"))
    operation, asked = begin_page(cluster)
    assert asked == [2, 3]
    finish_page(cluster, operation, (1, 2))
    operation, asked = begin_page(cluster)
    assert asked == [2]
    assert 0 < finish_page(cluster, operation, (1, 3)) < 0.03
    operation, asked = begin_page(cluster)
    assert asked == [3]
    assert finish_page(cluster, operation, (1, 3)) == 0
    assert begin_page(cluster, limit=10)[1] == [2, 3]


def test_a_long_page_does_not_wait_for_a_disconnected_peer() -> None:
    cluster = Cluster()
    cluster.run(1, put(b"k"))
    finish_page(cluster, begin_page(cluster)[0], (1, 2))
    cluster.crash(2)
    assert finish_page(cluster, begin_page(cluster)[0], (1, 3)) == 0


def test_lost_pages_are_requested_again() -> None:
    cluster = Cluster()
    cluster.run(1, put(b"k"))
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    for packet in [packet for packet in cluster.packets if isinstance(packet.message, Pages | Page)]:
        cluster.packets.remove(packet)
    cluster.settle()
    assert [item.key for item in operation.items] == [b"k"]


@pytest.mark.parametrize("seed", range(12))
def test_stable_keys_appear_in_every_scan(seed: int) -> None:
    """Meanwhile other keys are written, deleted, saved and evicted, and messages are lost."""
    rng = random.Random(seed)
    cluster = Cluster(seed=seed, cache_bytes=4_000)
    cluster.scan_records = 2
    stable = sorted(rng.sample([b"%03d" % number for number in range(300)], 25))
    for name in stable:
        cluster.run(rng.randint(1, 3), put(name, name))
    found: list[Item] = []
    start: bytes | None = b""
    while start is not None:
        operation = ScanOperation(start, None, deadline=cluster.now + 1_000)
        cluster.scan(rng.randint(1, 3), operation)
        for _ in range(rng.randint(0, 12)):
            name = b"%03d" % rng.randrange(300)
            if name in stable:
                cluster.submit(rng.randint(1, 3), put(name, name))
            else:
                kind = rng.choice([operations.PUT, operations.DELETE])
                argument = b"other" if kind == operations.PUT else None
                cluster.submit(rng.randint(1, 3), Operation(kind, name, argument, deadline=cluster.now + 1_000))
            node = rng.randint(1, 3)
            for step in rng.sample([cluster.commit, cluster.load, cluster.step_checkpoint], 2):
                step(node)
            if cluster.packets and rng.random() < 0.7:
                cluster.deliver(rng.choice(cluster.packets))
            if cluster.packets and rng.random() < 0.1:
                lost = rng.choice(cluster.packets)
                if not isinstance(lost.message, Proposals):
                    cluster.packets.remove(lost)
        cluster.settle(300)
        assert cluster.result(operation) is not None
        found += operation.items
        start = operation.following
    names = [item.key for item in found]
    assert names == sorted(set(names))
    assert set(stable) <= set(names)
    assert all(item.value == item.key for item in found if item.key in stable)


def test_a_read_completed_by_the_local_vote_returns_to_its_scan() -> None:
    """The local acceptor confirms the write-back immediately, inside `take_effects`."""
    cluster = Cluster()
    cluster.run(2, put(b"k", b"old"))
    cluster.crash(3)
    cluster.submit(2, put(b"k", b"new"))
    cluster.commit(2)
    [proposals] = [packet for packet in cluster.packets if packet.target == 1]
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    cluster.load(1)
    deliver_all(cluster, Pages)
    cluster.load(2)
    deliver_all(cluster, Page)
    [read] = [packet for packet in cluster.packets if packet.target == 2]
    cluster.deliver(proposals)
    cluster.commit(1)
    cluster.deliver(read)
    cluster.settle()
    result = cluster.result(operation)
    assert result is not None
    assert [item.value for item in operation.items] == [b"new"]


def test_a_key_evicted_during_a_scan_gets_a_normal_read() -> None:
    """It is in neither the storage result nor the cache."""
    cluster = Cluster(cache_bytes=1)
    cluster.submit(3, put(b"k", b"value"))
    for _ in range(2):
        for source, target in ((3, 1), (1, 3)):
            for packet in cluster.of(source, target):
                cluster.deliver(packet)
            cluster.commit(source)
            cluster.commit(target)
    assert cluster.answers
    cluster.crash(3)
    cluster.packets.clear()
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    [asked] = cluster.nodes[1].scans
    cluster.nodes[1].scans.clear()
    cluster.checkpoint(1)
    cluster.end_iteration(1)
    assert b"k" not in cluster.engine(1).records.resident
    cluster.engine(1).scanned(asked.number, [], None, cluster.now)
    cluster.end_iteration(1)
    cluster.settle()
    assert [(item.key, item.value) for item in operation.items] == [(b"k", b"value")]


def test_a_key_evicted_during_a_scan_does_not_use_the_stale_stored_record() -> None:
    cluster = Cluster(nodes=1, cache_bytes=1)
    cluster.run(1, put(b"k", b"old"))
    cluster.checkpoint(1)
    cluster.run(1, put(b"k", b"new"))
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    [asked] = cluster.nodes[1].scans
    cluster.nodes[1].scans.clear()
    read = list(cluster.nodes[1].disk.records.items())
    cluster.checkpoint(1)
    cluster.end_iteration(1)
    assert b"k" not in cluster.engine(1).records.resident
    cluster.engine(1).scanned(asked.number, read, None, cluster.now)
    cluster.end_iteration(1)
    cluster.settle()
    assert [(item.key, item.value) for item in operation.items] == [(b"k", b"new")]


def test_a_page_requested_by_a_former_incarnation_is_not_sent() -> None:
    """The new incarnation reuses scan numbers, and would get a stale page (B9)."""
    cluster = Cluster()
    cluster.run(2, put(b"k"))
    cluster.scan(1, ScanOperation(b"", None, deadline=cluster.now + 10))
    deliver_all(cluster, Pages)
    cluster.crash(1)
    cluster.restart(1)
    cluster.load(2)
    assert not [packet for packet in cluster.packets if isinstance(packet.message, Page)]
    assert [item.key for item in scan(cluster, 1)] == [b"k"]


def deliver_all(cluster: Cluster, kind: type) -> None:
    for packet in [packet for packet in cluster.packets if isinstance(packet.message, kind)]:
        cluster.deliver(packet)


def test_a_replica_that_only_votes_frees_its_sorted_scan_keys_at_a_checkpoint() -> None:
    """Such a replica requests no tick, so a timer cannot free them."""
    cluster = Cluster()
    scan(cluster, 1)
    cluster.submit(1, *[put(b"%05d" % number) for number in range(17_000)])
    cluster.exchange(1, 2, 3)
    assert cluster.engine(2).records.order is not None
    cluster.checkpoint(2)
    assert cluster.engine(2).records.order is None


def delete_without_node_1(cluster: Cluster) -> int:
    """Write and delete a key on nodes 2 and 3, stop node 3, and return the version that the key had."""
    cluster.crash(1)
    version = cluster.run(2, put(b"k")).version
    cluster.run(2, Operation(operations.DELETE, b"k"))
    cluster.crash(3)
    cluster.crash(2)
    cluster.restart(2)
    cluster.restart(1)
    return version


def test_a_page_bounds_the_version_of_a_tombstone_that_only_a_peer_has() -> None:
    cluster = Cluster()
    version = delete_without_node_1(cluster)
    operation = page(cluster, 1, b"", None)
    assert not operation.items
    assert version < operation.version_bound < UNBOUNDED


def test_a_page_bounds_the_versions_of_the_tombstones_that_its_node_has_collected() -> None:
    cluster = Cluster()
    cluster.engine(1).acceptor.raise_floor(1 << 40)
    assert page(cluster, 1, b"", b"\0", limit=1).version_bound == 1 << 40


def test_a_page_of_floors_bounds_the_tombstones_that_only_peers_have_collected() -> None:
    cluster = Cluster()
    for peer in (2, 3):
        cluster.engine(peer).acceptor.raise_floor(1 << 40)
    operation = ScanOperation.of_floors()
    cluster.scan(1, operation)
    cluster.settle()
    assert operation.version_bound == 1 << 40


def test_a_page_has_no_bound_if_a_tombstone_is_evicted_while_it_is_read() -> None:
    cluster = Cluster(nodes=1, cache_bytes=1)
    version = cluster.run(1, put(b"k")).version
    cluster.run(1, Operation(operations.DELETE, b"k"))
    operation = ScanOperation(b"", None, deadline=cluster.now + 10)
    cluster.scan(1, operation)
    asked = cluster.nodes[1].scans.pop()
    cluster.checkpoint(1)
    cluster.end_iteration(1)
    cluster.engine(1).scanned(asked.number, [], None, cluster.now)
    cluster.end_iteration(1)
    cluster.settle()
    assert operation.version_bound == UNBOUNDED
    assert version < page(cluster, 1, b"", None).version_bound < UNBOUNDED


@pytest.mark.parametrize(
    ("schedule", "where", "old", "new"),
    [
        (
            test_a_page_bounds_the_version_of_a_tombstone_that_only_a_peer_has,
            "paxos.read.scanner:Scanner._proceed",
            "default=0) for versions in pages]",
            "default=0) for versions in [scan.answers[context.node][0]]]",
        ),
        (
            test_a_page_bounds_the_versions_of_the_tombstones_that_its_node_has_collected,
            "paxos.read.scanner:Scanner._proceed",
            "self._acceptor.floor",
            "0",
        ),
        (
            test_a_page_of_floors_bounds_the_tombstones_that_only_peers_have_collected,
            "paxos.read.scanner:Scanner._proceed",
            "scan.floor",
            "0",
        ),
        (
            test_a_page_has_no_bound_if_a_tombstone_is_evicted_while_it_is_read,
            "core.scan:PageBuilder._answered",
            " or UNBOUNDED",
            "",
        ),
    ],
)
def test_a_bound_that_is_too_low_is_caught(schedule: Callable[[], None], where: str, old: str, new: str) -> None:
    with planted(Mutant("low version bound", "section 4", f"paxoskv.{where}", old, new)), pytest.raises(AssertionError):
        schedule()


def test_a_late_page_is_not_requested_twice_from_one_node():
    cluster = Cluster()
    cluster.scan(1, ScanOperation(b"", None))
    cluster.exchange(1, 2, 3)
    cluster.scan(1, ScanOperation(b"", None))
    assert [len(cluster.of(1, node, Pages)) for node in (2, 3)] == [1, 0]
    for _ in range(3):
        cluster.tick(0.01)
    assert [len(cluster.of(1, node, Pages)) for node in (2, 3)] == [1, 1]
