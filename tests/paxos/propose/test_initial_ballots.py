"""A key's home node skips phase 1 for the first write."""

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import StorageError, Unavailable
from paxoskv.core.operations import Operation
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.propose.initial_ballots import InitialBallots
from paxoskv.paxos.propose.key_state import KeyState
from paxoskv.paxos.records import Record

PLACEMENT = Placement(ClusterMap.of((1, 2, 3)))
GROUP = PLACEMENT.replicas(b"")
TIMING = Timing()


def put(key: bytes, value: bytes) -> Operation:
    return Operation(operations.PUT, key, value, deadline=float("inf"))


def get(key: bytes) -> Operation:
    return Operation(operations.GET, key, deadline=float("inf"))


def names(node: int) -> list[bytes]:
    """Return keys whose home is the node."""
    return [key for key in (b"k%d" % number for number in range(100)) if PLACEMENT.home(key) == node]


@pytest.fixture
def initial() -> InitialBallots:
    engine = Cluster().engine(1)
    engine.context.now = 10.0
    return engine.proposer.initial


def lag(initial: InitialBallots, seconds: float) -> None:
    """Give the disk one uncommitted row of this age."""
    initial._durability._backlog.clear()
    initial._durability._backlog.append((1, 0, initial._context.now - seconds))


def fresh(key: bytes) -> KeyState:
    return KeyState(key, PLACEMENT.replicas(key), Record(key))


def test_all_nodes_agree_on_homes_and_each_has_some_keys() -> None:
    others = Placement(ClusterMap.of((3, 1, 2)))
    assert all(len(names(node)) > 20 for node in (1, 2, 3))
    assert all(others.home(key) == PLACEMENT.home(key) for key in names(2))


def test_only_unused_keys_get_an_initial_ballot() -> None:
    may_begin = Cluster().engine(1).proposer._can_skip_prepare
    key = names(1)[0]
    assert may_begin(fresh(key))
    assert not may_begin(fresh(names(2)[0]))
    assert not may_begin(KeyState(key, PLACEMENT.replicas(key), None))  # The record is not loaded.
    promised, lost, heard = fresh(key), fresh(key), fresh(key)
    assert promised.record is not None
    promised.record.promised = 1 << 8 | 2
    lost.ballot = 1
    heard.round_seen = 1
    assert not any(map(may_begin, (promised, lost, heard)))


def test_a_disk_that_has_not_answered_for_a_while_is_not_waited_for(initial: InitialBallots) -> None:
    lag(initial, TIMING.local_first_lag_s / 2)
    assert initial.can_skip_prepare(GROUP)
    lag(initial, 2 * TIMING.local_first_lag_s)
    assert not initial.can_skip_prepare(GROUP)


def test_a_disk_with_high_average_latency_is_not_waited_for(initial: InitialBallots) -> None:
    """A sequential client never sees a backlog, so the backlog check is not enough."""
    initial.record_commit_latency(initial._context.now - 0.05)
    assert initial.can_skip_prepare(GROUP)  # One slow commit barely moves the average.
    initial.record_commit_latency(initial._context.now - 0.05)
    assert not initial.can_skip_prepare(GROUP)
    context = initial._context
    context.now += TIMING.local_first_pause_s
    assert initial.can_skip_prepare(GROUP)
    for _ in range(100):
        initial.record_commit_latency(context.now - 0.001)
    assert initial.can_skip_prepare(GROUP)


def test_disk_speed_is_ignored_when_the_quorum_needs_the_local_vote(initial: InitialBallots) -> None:
    """Phase 1 would add a second local commit."""
    initial._context.up.discard(3)
    for _ in range(10):
        initial.record_commit_latency(initial._context.now - 0.05)
    lag(initial, 2 * TIMING.local_first_lag_s)
    assert initial.can_skip_prepare(GROUP)
    lag(initial, 2 * TIMING.resend_s)
    assert not initial.can_skip_prepare(GROUP)  # The disk hangs.


def test_a_floor_disables_initial_ballots(initial: InitialBallots) -> None:
    initial._acceptor.restore_floor(5 << 28)
    assert not initial.can_skip_prepare(GROUP)


def test_a_membership_change_disables_initial_ballots(initial: InitialBallots) -> None:
    """A previous home may have used its initial ballot, and a joining node lacks records."""
    context = initial._context
    for context.founding, context.joining in ((False, False), (True, True), (False, True)):
        assert not initial.can_skip_prepare(GROUP)


@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_without_a_quorum_the_initial_ballot_is_not_used(nodes: int) -> None:
    """A write on the local disk alone would have an unknown outcome."""
    cluster = Cluster(nodes, watched=True)
    key = next(
        key
        for key in (b"k%d" % number for number in range(100))
        if Placement(ClusterMap.of(tuple(cluster.nodes))).home(key) == 1
    )
    for other in range(2, nodes + 1):
        cluster.crash(other)
    operation = Operation(operations.PUT, key, b"1", deadline=cluster.now + 0.5)
    cluster.submit(1, operation)
    for _ in range(100):
        cluster.tick(0.01)
        cluster.commit(1)
    found = cluster.result(operation)
    assert found is not None
    assert found.status == Unavailable.status
    for other in range(2, nodes + 1):
        cluster.restart(other)
    assert cluster.run(2, get(key)).value is None


def test_a_first_write_takes_one_round_trip_and_keeps_ownership() -> None:
    cluster = Cluster(watched=True)
    key = names(1)[0]
    for value in (b"1", b"2"):
        cluster.run(1, put(key, value))
    counters = cluster.engine(1).status()["engine"]
    assert counters["initial_ballots"] == 1
    assert counters["prepares"] == 0
    assert counters["proposed_steps"] == 2
    assert cluster.run(3, get(key)).value == b"2"


def test_a_single_node_uses_initial_ballots() -> None:
    cluster = Cluster(1, watched=True)
    assert cluster.run(1, put(b"k", b"1")).status == operations.OK
    assert cluster.engine(1).status()["engine"]["initial_ballots"] == 1
    assert cluster.run(1, get(b"k")).value == b"1"


def test_later_writes_wait_for_the_first_local_commit() -> None:
    """A second batch would need its own commit, and would lose the ballot if that were late."""
    cluster = Cluster(watched=True)
    key = names(1)[0]
    first, second = put(key, b"1"), put(key, b"2")
    cluster.submit(1, first)
    cluster.submit(1, second)
    assert not cluster.packets
    cluster.commit(1)
    assert len(cluster.of(1, 2)) == 2
    cluster.tick(2 * TIMING.local_first_s)
    assert cluster.engine(1).proposer.counters["initial_ballots_given_up"] == 0
    cluster.settle()
    one, other = cluster.result(first), cluster.result(second)
    assert one is not None
    assert other is not None
    assert one.version < other.version
    assert cluster.run(2, get(key)).value == b"2"


def test_a_key_preempted_before_the_local_commit_is_not_sent() -> None:
    """This node has promised the key to node 2 meanwhile, so peers would refuse the Accept."""
    cluster = Cluster(watched=True)
    key = names(1)[0]
    lost = put(key, b"1")
    cluster.submit(1, lost)
    cluster.submit(2, put(key, b"2"))
    for packet in cluster.of(2, 1):
        cluster.deliver(packet)
    cluster.commit(1)
    cluster.commit(1)
    assert not cluster.of(1, 3)
    cluster.settle()
    assert cluster.result(lost) is not None
    assert cluster.engine(1).proposer.counters["initial_ballots"] == 1
    assert not cluster.engine(1).proposer.rounds.batches


@pytest.mark.parametrize("before", [1, 3])
@pytest.mark.parametrize("after", [1, 3])
def test_a_home_detects_that_its_disk_has_lost_a_key(before: int, after: int) -> None:
    """Otherwise it would reuse its initial ballot, and acknowledged writes would be lost."""
    key = names(1)[0]
    cluster = Cluster()
    for number in range(before):
        cluster.submit(1, Operation(operations.PUT, key, b"old %d" % number, deadline=1e6))
    cluster.settle(1)
    cluster.crash(1)
    cluster.nodes[1].disk.rows.clear()
    cluster.restart(1)
    cluster.settle(1)
    cluster.answers.clear()
    cluster.submit(1, *[Operation(operations.PUT, key, b"new %d" % number, deadline=1e6) for number in range(after)])
    with pytest.raises(StorageError, match=f"lost writes to key {key!r}"):
        cluster.settle(1)
    assert cluster.answers == []


def test_a_home_detects_a_lost_key_from_a_readers_write_back() -> None:
    key = names(1)[0]
    cluster = Cluster()
    for value in (b"1", b"2", b"3"):
        cluster.run(1, Operation(operations.PUT, key, value, deadline=1e6))
    cluster.crash(1)
    cluster.nodes[1].disk.rows.clear()
    cluster.nodes[1].disk.records.clear()
    cluster.restart(1)
    cluster.submit(2, Operation(operations.GET, key, deadline=1e6))
    cluster.deliver(cluster.of(2, 1)[-1])
    for packet in cluster.of(1, 2):
        cluster.deliver(packet)
    for _ in range(20):
        if write_backs := cluster.of(2, 1, Proposals):
            break
        cluster.tick(0.005, 2)
    for value in (b"a", b"b"):
        cluster.submit(1, Operation(operations.PUT, key, value, deadline=1e6))
    cluster.deliver(write_backs[0])
    with pytest.raises(StorageError, match=f"lost writes to key {key!r}"):
        cluster.commit(1)
