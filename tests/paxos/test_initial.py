"""Keys that their homes begin without asking."""

import random

import pytest
from harness.cluster import Cluster

from paxoskv.cluster.placement import FullReplication
from paxoskv.core import operations
from paxoskv.core.errors import StorageError, Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos.context import Context, Timing
from paxoskv.paxos.propose.initial_ballots import InitialBallots
from paxoskv.paxos.propose.key_state import KeyState
from paxoskv.paxos.records import Record

PLACEMENT = FullReplication((1, 2, 3))
GROUP = PLACEMENT.replicas(b"")
TIMING = Timing()


def put(key: bytes, value: bytes) -> Operation:
    return Operation(operations.PUT, key, value, deadline=float("inf"))


def get(key: bytes) -> Operation:
    return Operation(operations.GET, key, deadline=float("inf"))


def names(node: int) -> list[bytes]:
    """Keys that have their home there."""
    return [key for key in (b"k%d" % number for number in range(100)) if PLACEMENT.home(key) == node]


@pytest.fixture
def initial() -> InitialBallots:
    context = Context(1, 1, PLACEMENT, random.Random(0), TIMING, 1000, Capacity())
    context.up |= {2, 3}
    context.now = 10.0
    return InitialBallots(context)


def fresh(key: bytes) -> KeyState:
    return KeyState(key, PLACEMENT.replicas(key), Record(key))


def test_every_node_is_home_to_some_keys_and_says_the_same() -> None:
    others = FullReplication((3, 1, 2))
    assert all(len(names(node)) > 20 for node in (1, 2, 3))
    assert all(others.home(key) == PLACEMENT.home(key) for key in names(2))


def test_only_what_was_never_used_is_begun() -> None:
    may_begin = Cluster().engine(1).proposer._can_skip_prepare
    key = names(1)[0]
    assert may_begin(fresh(key))
    assert not may_begin(fresh(names(2)[0]))
    assert not may_begin(KeyState(key, PLACEMENT.replicas(key), None))  # Nobody knows.
    promised, lost, heard = fresh(key), fresh(key), fresh(key)
    assert promised.record is not None
    promised.record.promised = 1 << 8 | 2
    lost.ballot = 1
    heard.round_seen = 1
    assert not any(map(may_begin, (promised, lost, heard)))


def test_a_disk_that_has_not_answered_for_a_while_is_not_waited_for(initial: InitialBallots) -> None:
    initial.journaling_since = 10.0 - TIMING.local_first_lag_s / 2
    assert initial.can_skip_prepare(GROUP)
    initial.journaling_since = 10.0 - 2 * TIMING.local_first_lag_s
    assert not initial.can_skip_prepare(GROUP)


def test_a_disk_that_is_slow_in_the_mean_is_not_waited_for(initial: InitialBallots) -> None:
    """Alone, each Accept would find a disk that owes nothing, and wait for it."""
    initial.record_commit_latency(initial._context.now - 0.05)
    assert initial.can_skip_prepare(GROUP)  # Once is no mean.
    initial.record_commit_latency(initial._context.now - 0.05)
    assert not initial.can_skip_prepare(GROUP)
    context = initial._context
    context.now += TIMING.local_first_pause_s
    assert initial.can_skip_prepare(GROUP)
    for _ in range(100):
        initial.record_commit_latency(context.now - 0.001)
    assert initial.can_skip_prepare(GROUP)


def test_where_every_majority_needs_the_own_disk_its_speed_does_not_matter(initial: InitialBallots) -> None:
    """Asking the others first would need it twice."""
    initial._context.up.discard(3)
    for _ in range(10):
        initial.record_commit_latency(initial._context.now - 0.05)
    initial.journaling_since = 10.0 - 2 * TIMING.local_first_lag_s
    assert initial.can_skip_prepare(GROUP)
    initial.journaling_since = 10.0 - 2 * TIMING.resend_s
    assert not initial.can_skip_prepare(GROUP)  # It hangs.


def test_below_a_floor_nothing_is_begun(initial: InitialBallots) -> None:
    initial.floor = 5 << 28
    assert not initial.can_skip_prepare(GROUP)


def test_where_nodes_were_replaced_nothing_is_begun(initial: InitialBallots) -> None:
    """Keys had other homes, who may have begun them; and who has just joined does not have all that others know."""
    context = initial._context
    for context.founding, context.joining in ((False, False), (True, True), (False, True)):
        assert not initial.can_skip_prepare(GROUP)


@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_without_a_majority_nothing_is_exposed(nodes: int) -> None:
    """On the own disk alone it would be unknown what becomes of it; and it came to light when the others were back."""
    cluster = Cluster(nodes, watched=True)
    key = next(
        key
        for key in (b"k%d" % number for number in range(100))
        if FullReplication(tuple(cluster.nodes)).home(key) == 1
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


def test_a_key_is_begun_in_one_round_trip_and_held_from_then_on() -> None:
    cluster = Cluster(watched=True)
    key = names(1)[0]
    for value in (b"1", b"2"):
        cluster.run(1, put(key, value))
    counters = cluster.engine(1).status()["engine"]
    assert counters["initial_ballots"] == 1
    assert counters["prepares"] == 0
    assert counters["proposed_steps"] == 2
    assert cluster.run(3, get(key)).value == b"2"


def test_a_lone_node_begins_its_keys() -> None:
    cluster = Cluster(1, watched=True)
    assert cluster.run(1, put(b"k", b"1")).status == operations.OK
    assert cluster.engine(1).status()["engine"]["initial_ballots"] == 1
    assert cluster.run(1, get(b"k")).value == b"1"


def test_what_comes_while_the_own_disk_has_not_answered_waits_for_the_first_step() -> None:
    """As a batch of its own it would wait for a commit of its own, and take the key along when that is late."""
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


def test_a_key_that_was_lost_before_the_own_disk_answered_is_not_sent() -> None:
    """Node 2 prepares it, and this node promises: the Accept is overtaken, and would only be refused."""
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
def test_a_home_whose_disk_has_lost_a_key_finds_out(before: int, after: int) -> None:
    """It began the key anew, and the others, who had a later step of the very ballot, acknowledged what they dropped;
    or took it, if it had more steps than theirs."""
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
