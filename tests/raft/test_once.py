"""Batch numbers make retransmitted operations take effect at most once (dissertation, section 6.3)."""

from harness.raft import Cluster

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.raft import messages


def incr(deadline: float = 1e9) -> Operation:
    return Operation(operations.INCR, b"k", 1, deadline=deadline)


def led_cluster() -> Cluster:
    cluster = Cluster()
    cluster.elect(1)
    cluster.packets.clear()
    return cluster


def value(cluster: Cluster) -> bytes | int | None:
    return cluster.run(1, Operation(operations.GET, b"k", deadline=1e9)).value


def test_a_forwarded_batch_that_arrives_twice_is_appended_once() -> None:
    cluster = led_cluster()
    cluster.submit(2, incr())
    [packet] = cluster.of(2, 1, messages.Forward)
    cluster.deliver(packet, keep=True)
    cluster.deliver(packet)
    cluster.settle()
    assert value(cluster) == b"1"


def test_out_of_order_batch_triggers_a_resend() -> None:
    cluster = led_cluster()
    first, second = incr(), incr()
    cluster.submit(2, first)
    cluster.packets.clear()
    cluster.submit(2, second)
    last = cluster.engine(1).log.last_index
    cluster.deliver_link(2, 1)
    assert cluster.engine(1).log.last_index == last
    [packet] = cluster.of(1, 2, messages.Expected)
    assert isinstance(packet.message, messages.Expected)
    assert packet.message.number == 1
    cluster.settle(until=lambda: None not in (cluster.result(first), cluster.result(second)))
    assert value(cluster) == b"2"


def test_new_leader_does_not_repeat_a_committed_batch() -> None:
    """Node 2 resends a committed batch, and the new leader recognizes its number."""
    cluster = led_cluster()
    operation = incr()
    cluster.submit(2, operation)
    cluster.deliver_link(2, 1)
    cluster.exchange(1, 3)
    assert cluster.result(operation) is None
    cluster.crash(1)
    while cluster.leader() != 3:
        cluster.tick(0.05, 3)
        cluster.exchange(2, 3)
    cluster.settle(until=lambda: cluster.result(operation) is not None)
    cluster.restart(1)
    cluster.settle()
    assert value(cluster) == b"1"


def test_new_leader_appends_a_lost_batch() -> None:
    cluster = led_cluster()
    operation = incr()
    cluster.submit(2, operation)
    cluster.deliver_link(2, 1)
    cluster.commit(1)
    cluster.packets.clear()
    cluster.crash(1)
    cluster.settle(until=lambda: cluster.result(operation) is not None)
    cluster.restart(1)
    cluster.settle()
    assert value(cluster) == b"1"


def test_snapshot_carries_the_sessions() -> None:
    """Without the session table, an already applied batch would be accepted again."""
    cluster = Cluster(log_bytes=0)
    cluster.elect(1)
    cluster.packets.clear()
    operation = incr()
    cluster.submit(2, operation)
    [forwarded] = cluster.of(2, 1, messages.Forward)
    cluster.deliver(forwarded)
    cluster.exchange(1, 2)
    assert cluster.result(operation) is not None
    cluster.settle()
    assert cluster.engine(3).status()["engine"]["snapshots_taken"] == 1
    cluster.crash(1)
    while cluster.leader() != 3:
        cluster.tick(0.05, 3)
        cluster.exchange(2, 3)
    message = forwarded.message
    assert isinstance(message, messages.Forward)
    cluster.inject(2, 3, messages.Forward(cluster.engine(3).election.term, message.batches))
    cluster.settle()
    assert {cluster.engine(number).records.resident[b"k"].value for number in cluster.up} == {b"1"}


def test_batch_of_an_old_incarnation_is_dropped() -> None:
    cluster = led_cluster()
    cluster.submit(2, incr())
    [old] = cluster.of(2, 1, messages.Forward)
    cluster.crash(2)
    cluster.packets.clear()
    cluster.restart(2)
    cluster.run(2, incr())
    message = old.message
    assert isinstance(message, messages.Forward)
    cluster.inject(2, 1, messages.Forward(cluster.engine(1).election.term, message.batches))
    cluster.settle()
    assert value(cluster) == b"1"


def test_batch_is_accepted_only_from_its_origin() -> None:
    cluster = led_cluster()
    cluster.submit(2, incr())
    [packet] = cluster.of(2, 1, messages.Forward)
    last = cluster.engine(1).log.last_index
    assert cluster.inject(3, 1, packet.message) == []
    assert cluster.engine(1).log.last_index == last


def test_write_without_a_leader_fails_definitely_at_its_deadline() -> None:
    cluster = Cluster()
    cluster.crash(2)
    cluster.crash(3)
    operation = incr(0.5)
    cluster.submit(1, operation)
    while cluster.result(operation) is None:
        assert cluster.now < 10
        cluster.tick(0.05, 1)
    result = cluster.result(operation)
    assert result is not None
    assert result.status == 18, "unavailable: definite"


def test_waiting_write_runs_once_a_leader_is_elected() -> None:
    cluster = Cluster()
    operation = incr()
    cluster.submit(2, operation)
    cluster.settle(5.0, until=lambda: cluster.result(operation) is not None)
    result = cluster.result(operation)
    assert result is not None
    assert result.status == operations.OK


def test_batched_write_never_fails_definitely() -> None:
    cluster = led_cluster()
    operation = incr(cluster.now + 0.3)
    cluster.submit(2, operation)
    cluster.packets.clear()
    cluster.crash(1)
    cluster.crash(3)
    while cluster.result(operation) is None:
        assert cluster.now < 10
        cluster.tick(0.05, 2)
    result = cluster.result(operation)
    assert result is not None
    assert result.status == 32, "outcome unknown"


def test_only_one_of_two_concurrent_creates_succeeds() -> None:
    """Conditions are evaluated once, in log order."""
    cluster = led_cluster()
    one = Operation(operations.CAS, b"k", b"1", None, deadline=1e9)
    other = Operation(operations.CAS, b"k", b"2", None, deadline=1e9)
    cluster.submit(2, one)
    cluster.submit(3, other)
    cluster.settle(until=lambda: None not in (cluster.result(one), cluster.result(other)))
    statuses = sorted(result.status for operation in (one, other) if (result := cluster.result(operation)))
    assert statuses == [operations.OK, operations.CONDITION_FAILED]
