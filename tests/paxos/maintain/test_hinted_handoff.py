"""Hinted handoff and the write-backs that it uses (protocol.md section 9)."""

import random
from dataclasses import dataclass, field

import pytest
from harness.cluster import Cluster
from harness.moves import MovingCluster, key_where

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos.ballot import ballot_of, node_of
from paxoskv.paxos.context import Context, Timing
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.messages import Accepted, Proposals, Refusal
from paxoskv.paxos.read.write_back import WriteBack

TIMING = Timing()


def put(key: bytes, value: bytes = b"v") -> Operation:
    return Operation(operations.PUT, key, value)


def missed(count: int, value: bytes = b"v", capacity: Capacity | None = None) -> Cluster:
    """A cluster whose node 3 missed writes made through node 1."""
    cluster = Cluster(capacity=capacity)
    cluster.crash(3)
    puts = [put(b"%03d" % number, value) for number in range(count)]
    cluster.submit(1, *puts)
    cluster.settle()
    assert all(cluster.result(each) is not None for each in puts)
    return cluster


def repairs(cluster: Cluster) -> list[int]:
    """How many keys each of node 1's frames in flight repairs at node 3."""
    return [len(packet.message.accept_keys) for packet in cluster.of(1, 3, Proposals)]  # type: ignore[union-attr]


def test_handoff_entries_are_bounded_and_reads_repair_the_rest() -> None:
    cluster = missed(10, capacity=Capacity(repairs=4))
    status = cluster.engine(1).handoff.status()
    assert (status["behind"], status["repairs_dropped"]) == ({"3": 4}, 6)
    cluster.restart(3)
    cluster.settle()
    assert cluster.engine(1).handoff.status()["repaired"] == 4
    assert len(cluster.engine(3).records.resident) == 4
    for number in range(10):
        assert cluster.run(3, Operation(operations.GET, b"%03d" % number)).value == b"v"


def test_a_coordinator_repairs_its_own_acceptor() -> None:
    """It misses its own writes while its disk hangs."""
    cluster = Cluster(capacity=Capacity(backlog_bytes=1))
    keys = [b"%d" % number for number in range(5)]
    for key in keys:
        cluster.submit(1, write := put(key))
        while not write.done:
            for packet in cluster.packets[:]:
                cluster.deliver(packet)
            for number in (2, 3):
                cluster.commit(number)
            cluster.tick(0.01)
    assert cluster.engine(1).durability.is_stalled
    cluster.settle()
    assert cluster.engine(1).acceptor.store.read(keys) == cluster.engine(2).acceptor.store.read(keys)


def test_a_repeated_handoff_entry_is_kept() -> None:
    """It is not counted as dropped when the handoff queue is full."""
    cluster = missed(4, capacity=Capacity(repairs=4))
    cluster.run(1, put(b"003", b"again"))
    status = cluster.engine(1).handoff.status()
    assert (status["behind"], status["repairs_dropped"]) == ({"3": 4}, 0)


def test_repair_batches_are_bounded_in_keys_and_sent_one_at_a_time() -> None:
    cluster = missed(1200)
    cluster.restart(3)
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [512]
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [512]
    cluster.exchange(1, 3)
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [512]
    # An unanswered batch may be queued on a thin link, so it is sent again only once a probe has overtaken it.
    cluster.packets.clear()
    cluster.tick(TIMING.repair_delay_s)
    assert repairs(cluster) == []
    cluster.exchange(1, 3)
    cluster.tick(TIMING.repair_delay_s)
    assert repairs(cluster) == [512]
    cluster.settle()
    assert len(cluster.engine(3).records.resident) == 1200


def test_repair_batches_are_bounded_in_bytes() -> None:
    cluster = missed(7, bytes(100_000))
    cluster.restart(3)
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [3]
    cluster.exchange(1, 3)
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [3]


def test_a_reconnected_replica_gets_its_next_repair_batch_immediately() -> None:
    """Replies from before the disconnect will not arrive."""
    cluster = missed(800)
    cluster.restart(3)
    cluster.tick(TIMING.tick_s)
    cluster.cut(1, 3)
    cluster.connect(1, 3)
    cluster.tick(TIMING.tick_s)
    assert repairs(cluster) == [512]
    cluster.settle()
    assert len(cluster.engine(3).records.resident) == 800


@dataclass
class Waiter:
    heard: list[tuple[str, int, bytes]] = field(default_factory=list)

    def on_accepted(self, node: int, key: bytes) -> None:
        self.heard.append(("accepted", node, key))

    def on_refused(self, node: int, refusal: Refusal) -> None:
        self.heard.append(("refused", node, refusal.key))


@pytest.fixture
def write_back() -> WriteBack:
    context = Context(1, 1, Placement(ClusterMap.of((1, 2, 3))), random.Random(0), TIMING, 1000, Capacity())
    return WriteBack(context, FailureDetector(context), lambda message: None)


def sent(write_back: WriteBack, node: int, *keys: bytes, waiter: Waiter, register: bytes = b"") -> list[Proposals]:
    for key in keys:
        write_back.accept(node, key, 1, register, waiter)
    write_back.flush()
    return write_back._context.sends.pop(node)  # type: ignore[return-value]


def test_a_waiter_is_notified_once_per_key_and_only_by_the_addressed_replica(write_back: WriteBack) -> None:
    waiter = Waiter()
    [message] = sent(write_back, 2, b"a", b"b", waiter=waiter)
    answer = Accepted(message.number, (Refusal(b"b", 9, False),))
    write_back.on_accepted(3, answer)
    assert waiter.heard == []
    write_back.on_accepted(2, answer)
    write_back.on_accepted(2, answer)
    assert waiter.heard == [("accepted", 2, b"a"), ("refused", 2, b"b")]
    assert not write_back.waiting


def test_unanswered_write_backs_are_kept_until_their_timeout(write_back: WriteBack) -> None:
    """A connected peer may never reply."""
    waiter = Waiter()
    [first] = sent(write_back, 2, b"first", waiter=waiter)
    write_back._context.advance(1.5)
    write_back.tick()
    [second] = sent(write_back, 2, b"second", waiter=waiter)
    write_back._context.advance(2.5)
    write_back.tick()
    for message in (first, second):
        write_back.on_accepted(2, Accepted(message.number, ()))
    assert waiter.heard == [("accepted", 2, b"second")]
    sent(write_back, 2, b"third", waiter=waiter)
    write_back._context.advance(5.0)
    write_back.tick()
    assert not write_back.waiting


def test_write_backs_to_a_lost_peer_are_dropped(write_back: WriteBack) -> None:
    waiter = Waiter()
    [lost], [other] = sent(write_back, 2, b"a", waiter=waiter), sent(write_back, 3, b"a", waiter=waiter)
    write_back.peer_lost(2)
    write_back.on_accepted(2, Accepted(lost.number, ()))
    write_back.on_accepted(3, Accepted(other.number, ()))
    assert waiter.heard == [("accepted", 3, b"a")]


def test_accepts_for_one_replica_are_split_so_that_each_batch_fits_a_frame(write_back: WriteBack) -> None:
    keys = [b"%d" % number for number in range(5)]
    messages = sent(write_back, 2, *keys, waiter=Waiter(), register=bytes(300_000))
    assert [list(message.accept_keys) for message in messages] == [keys[:2], keys[2:4], keys[4:]]


def missed_by_a_replica_of_another_group(keys: int) -> tuple[MovingCluster, dict[bytes, int], int]:
    """Node 1 writes keys that it does not replicate. Return their versions, and the replica that has missed them."""
    cluster = MovingCluster(6, 3, capacity=Capacity(window_bytes=200))
    tag = key_where(cluster.map(1), lambda nodes, home: 1 not in nodes)
    *others, lagging = cluster.engine(1).context.placement.replicas(tag).nodes
    written = [b"{%s}%d" % (tag, number) for number in range(keys)]
    for key in written:
        cluster.put((lagging, 1, *others), b"old", key)
    # The owner is silent. In so small a window the values count as large, so the other replicas leave them to node 1.
    versions = {key: cluster.put((1, *others), bytes(100), key) for key in written}
    assert all(node_of(ballot_of(version)) == 1 for version in versions.values())
    cluster.run_among((1, *others), 3.0)
    return cluster, versions, lagging


def test_a_coordinator_without_the_record_resends_a_missed_write() -> None:
    cluster, versions, lagging = missed_by_a_replica_of_another_group(1)
    cluster.run_among(seconds=3.0)
    [(key, version)] = versions.items()
    assert cluster.record(lagging, key).accepted == version
    assert not cluster.record(1, key).promised
    assert not cluster.engine(1).handoff.waiting
    assert not cluster.engine(1).handoff._steps_bytes


def test_a_coordinator_without_the_records_keeps_a_bounded_size_of_missed_writes() -> None:
    cluster, versions, lagging = missed_by_a_replica_of_another_group(5)
    cluster.run_among(seconds=3.0)
    assert sum(cluster.record(lagging, key).accepted == version for key, version in versions.items()) == 2
    assert cluster.engine(1).handoff.counters["repairs_dropped"] == 3
