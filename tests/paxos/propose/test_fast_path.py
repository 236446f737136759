"""The fast path is indistinguishable from the general path."""

import random
from collections.abc import Iterator

import pytest
from harness.cluster import Cluster
from hypothesis import given, settings
from hypothesis import strategies as st

from paxoskv.core import errors, operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.messages import Promised, Proposals

KEY = b"k"
LATER = 10.0


def put(value: bytes, deadline: float = LATER) -> Operation:
    return Operation(operations.PUT, KEY, value, deadline=deadline)


def owning_cluster() -> Cluster:
    """An idle cluster in which node 1 owns the key."""
    cluster = Cluster(3, watched=True)
    cluster.submit(1, put(b"1"))
    cluster.settle(0.1)
    cluster.answers.clear()
    return cluster


def fast_writes(cluster: Cluster) -> int:
    """Count node 1's fast-path writes."""
    return sum(record.fast_write is not None for record in cluster.engine(1).records.resident.values())


REQUESTS = st.tuples(
    st.sampled_from((operations.PUT, operations.INCR, operations.APPEND, operations.CAS, operations.DELETE)),
    st.integers(0, 3),
    st.sampled_from((None, 0, operations.EXISTS)),
    # In the past, for some time after the first few operations, or not given.
    st.sampled_from((None, 50, 1500)),
)


def build(request: tuple[int, int, int | None, int | None]) -> Operation:
    kind, argument, condition, expiry = request
    if kind == operations.CAS:
        condition = None
    value = None if kind == operations.DELETE else argument if kind == operations.INCR else b"%d" % argument
    expiry = None if kind == operations.DELETE else expiry
    return Operation(kind, KEY, value, condition, LATER, None, expiry)


@settings(max_examples=60)
@given(st.lists(REQUESTS, min_size=1, max_size=8))
def test_proposals_and_results_match_the_general_path(
    requests: list[tuple[int, int, int | None, int | None]],
) -> None:
    without, chained = owning_cluster(), owning_cluster()
    for number, request in enumerate(requests):
        alone, other = build(request), build(request)
        for cluster in (without, chained):
            cluster.engine(1).wall(1000 + 100 * number)
        without.submit(1, alone)
        assert fast_writes(without) == 1
        engine = chained.engine(1)
        engine.context.in_flight += 1
        engine.proposer.submit(other, engine.records.resident[KEY])
        chained.end_iteration(1)
        assert fast_writes(chained) == 0
        proposed = [[packet.frame for packet in cluster.packets] for cluster in (without, chained)]
        assert proposed[0] == proposed[1]
        assert proposed[0]
        for cluster in (without, chained):
            cluster.settle(0.1)
        assert without.result(alone) == chained.result(other) is not None
        assert without.engine(1).records.resident[KEY].owned


def run_schedule(seed: int, chained: bool) -> Iterator[object]:
    """Yield the messages and results after each random event on a new key."""
    rng = random.Random(seed)
    cluster = Cluster(rng.choice((3, 3, 5)), watched=True)
    if rng.random() < 0.3:
        for number in cluster.up:
            # The floor does not apply to a key that already has a promise.
            record = cluster.engine(number).records.get(KEY)
            assert record is not None
            record.promised = rng.choice((0, 1, 1))
            cluster.engine(number).acceptor.restore_floor(rng.randrange(4) * (1 << 28 | 1 << 20))
    loss = rng.choice((0.0, 0.2, 0.5))
    for _ in range(100):
        number, draw = rng.choice(cluster.up), rng.random()
        engine = cluster.engine(number)
        if draw < 0.08:
            operation = build((rng.choice((operations.PUT, operations.INCR)), rng.randrange(9), None, None))
            operation.deadline = cluster.now + rng.choice((0.03, LATER))
            engine.submit([operation], cluster.now)
            if chained:
                engine.proposer.fast_path.demote(engine.proposer.fast_path.arrived)
            cluster.end_iteration(number)
        elif draw < 0.12:
            cluster.tick(rng.choice((0.02, 0.04, 0.2)))
        elif draw < 0.5:
            cluster.commit(number)
        else:
            # Deliver several packets in one iteration.
            for packet in [packet for packet in cluster.packets if packet.target == number]:
                if rng.random() < loss:
                    cluster.packets.remove(packet)
                elif rng.random() < 0.7:
                    cluster.receive(packet, keep=rng.random() < 0.1)
            cluster.end_iteration(number)
        yield [(packet.target, packet.message) for packet in cluster.packets], [result for _, result in cluster.answers]


def test_messages_match_the_general_path_under_faults() -> None:
    for seed in range(300):
        for without, chained in zip(run_schedule(seed, False), run_schedule(seed, True), strict=True):
            assert without == chained, f"seed {seed}"


def test_acquiring_keys_demotes_only_one_with_a_newer_remote_version() -> None:
    cluster = Cluster(3, watched=True)
    keys = [b"%d" % number for number in range(12)]
    for node in (1, 2):
        cluster.submit(node, *[Operation(operations.INCR, key, 1, deadline=LATER) for key in keys])
        cluster.settle(0.1)
        counters = cluster.engine(node).proposer.counters
        assert (counters["solo_operations"], counters["solos_given_chains"]) == (len(keys), 0)
    cluster.submit(2, Operation(operations.INCR, keys[5], 1, deadline=LATER))
    cluster.exchange(1, 2)
    cluster.packets.clear()
    # Writing the first key twice puts a general-path Prepare into the same batch.
    increments = [Operation(operations.INCR, key, 1, deadline=LATER) for key in (*keys, keys[0])]
    cluster.submit(3, *increments)
    cluster.settle(0.05)
    values = [result and result.value for result in map(cluster.result, increments)]
    assert values == [3] * 5 + [4] + [3] * 6 + [4]
    assert cluster.engine(3).proposer.counters["solo_operations"] == len(keys) - 2


def test_a_later_part_of_a_split_reply_promises_only_its_own_keys() -> None:
    cluster = owning_cluster()
    cluster.run(1, Operation(operations.PUT, b"l", b"1", deadline=LATER))
    cluster.submit(2, put(b"2"), *[Operation(operations.INCR, b"l", 1, deadline=LATER) for _ in range(2)])
    cluster.commit(2)
    asked = cluster.of(2, 3)[0].message
    assert isinstance(asked, Proposals)
    cluster.engine(2).receive(3, [Promised(asked.number, 1, asked.prepare_known[:1], (None,), (), 0)], cluster.now)
    [proposed] = cluster.engine(2).take_effects().sends[3]
    assert isinstance(proposed, Proposals)
    assert proposed.accept_keys == (b"l",)


def test_a_prepare_is_resent_although_all_replicas_acknowledged_its_batch() -> None:
    cluster = owning_cluster()
    cluster.run(2, Operation(operations.PUT, b"other", b"1", deadline=LATER))
    taking = Operation(operations.PUT, b"other", b"2", deadline=LATER)
    cluster.submit(1, put(b"2"), taking)
    for number in (2, 3):
        cluster.deliver(*cluster.of(1, number))
        cluster.commit(number)
        cluster.packets.remove(*cluster.of(number, 1, Promised))
    cluster.settle(1.0)
    result = cluster.result(taking)
    assert result is not None
    assert result.status == operations.OK


def test_a_second_write_is_ordered_after_the_one_in_flight() -> None:
    cluster = owning_cluster()
    first, second = put(b"a"), Operation(operations.APPEND, KEY, b"b", deadline=LATER)
    cluster.submit(1, first)
    cluster.submit(1, second)
    assert fast_writes(cluster) == 0
    versions = [
        packet.message.accept_versions[0]
        for packet in cluster.packets
        if packet.target == 2 and isinstance(packet.message, Proposals)
    ]
    assert versions[1] == versions[0] + 1
    cluster.settle(0.1)
    results = [cluster.result(operation) for operation in (first, second)]
    assert [result and result.version for result in results] == versions
    assert [result and result.value for result in results] == [None, 2]


def test_two_writes_in_one_iteration_share_an_accept() -> None:
    cluster = owning_cluster()
    operations_ = [put(b"a"), put(b"b")]
    cluster.submit(1, *operations_)
    assert [len(packet.message.accept_keys) for packet in cluster.packets] == [1, 1]  # type: ignore[union-attr]
    cluster.settle(0.1)
    assert None not in [cluster.result(operation) for operation in operations_]


def test_a_get_in_the_same_iteration_shares_the_accept() -> None:
    cluster = owning_cluster()
    get = Operation(operations.GET, KEY, deadline=LATER)
    cluster.submit(1, put(b"a"), get)
    assert {type(packet.message) for packet in cluster.packets} == {Proposals}
    cluster.settle(0.1)
    result = cluster.result(get)
    assert result is not None
    assert result.value == b"a"


def test_accepting_a_higher_ballot_ends_ownership() -> None:
    """The former owner must not continue at the new owner's ballot."""
    cluster = owning_cluster()
    taken = put(b"2")
    cluster.submit(2, taken)
    cluster.exchange(2, 3)
    assert cluster.result(taken) is not None
    cluster.tick(1.0, 2)
    [accept] = cluster.of(2, 1, Proposals)
    cluster.deliver(accept)
    both = [put(b"3"), put(b"4")]
    for node, operation in enumerate(both, 1):
        cluster.submit(node, operation)
    cluster.settle()
    assert None not in [cluster.result(operation) for operation in both]


def test_a_write_chosen_after_a_higher_promise_does_not_keep_ownership() -> None:
    """On either path, the next write would use the other node's ballot."""
    cluster = owning_cluster()
    both = [put(b"a"), put(b"b")]
    cluster.submit(1, *both)
    for packet in cluster.of(1, 3):
        cluster.deliver(packet)
    cluster.submit(2, put(b"2"))
    for packet in cluster.of(2, 1):
        cluster.deliver(packet)
    for number in (1, 1, 3):
        cluster.commit(number)
    for packet in cluster.of(3, 1):
        cluster.deliver(packet)
    assert None not in [cluster.result(operation) for operation in both]
    record = cluster.engine(1).records.resident[KEY]
    assert ballots.node_of(record.promised) == 2
    assert not record.owned


def stalled_cluster() -> Cluster:
    """A cluster in which node 1 has stopped voting because of its commit backlog."""
    cluster = Cluster(3, watched=True, capacity=Capacity(backlog_bytes=1000))
    cluster.run(1, put(b""))
    cluster.submit(1, Operation(operations.PUT, b"other", bytes(2000), deadline=LATER))
    run_without_local_commits(cluster)
    assert cluster.engine(1).durability.is_stalled
    return cluster


def run_without_local_commits(cluster: Cluster) -> None:
    while cluster.packets:
        cluster.deliver(cluster.packets[0])
        cluster.commit(2)
        cluster.commit(3)


def test_a_write_chosen_without_the_local_vote_does_not_keep_ownership() -> None:
    """The local record is stale."""
    cluster = stalled_cluster()
    for texts in ((b"a", b"b"), (b"c", b"d")):
        cluster.submit(1, *[Operation(operations.APPEND, KEY, text, deadline=LATER) for text in texts])
        run_without_local_commits(cluster)
        assert not cluster.engine(1).records.resident[KEY].owned
    cluster.settle(1.0)
    assert cluster.run(1, Operation(operations.GET, KEY, deadline=LATER)).value == b"abcd"


def test_a_ballot_that_the_local_acceptor_missed_is_not_reused() -> None:
    """Peers would refuse it, and refusals at the current ballot are ignored."""
    cluster = stalled_cluster()
    asked = []
    for _ in range(2):
        operation = Operation(operations.PUT, b"new", b"1", deadline=LATER)
        cluster.submit(1, operation)
        [packet] = cluster.of(1, 2, Proposals)
        asked += packet.message.prepare_ballots  # type: ignore[union-attr]
        run_without_local_commits(cluster)
        assert cluster.result(operation) is not None
    assert asked[0] < asked[1]


def test_a_lost_accept_is_retransmitted() -> None:
    """It stays on the fast path, so an outage does not demote thousands of writes at once."""
    cluster = owning_cluster()
    operation = put(b"a")
    cluster.submit(1, operation)
    cluster.packets.clear()
    while not cluster.packets:
        cluster.tick(0.01)
    assert fast_writes(cluster) == 1
    cluster.settle(1.0)
    result = cluster.result(operation)
    assert result is not None
    assert result.status == operations.OK


@pytest.mark.parametrize("arrives", [False, True])
def test_a_sent_write_times_out_with_an_unknown_outcome(arrives: bool) -> None:
    """The next write still resolves it first."""
    cluster = owning_cluster()
    operation = put(b"a", deadline=cluster.now + 0.5)
    cluster.submit(1, operation)
    if arrives:
        cluster.deliver(next(packet for packet in cluster.packets if packet.target == 2))
        cluster.commit(2)  # Its acknowledgement is lost.
    cluster.cut(1, 2)
    cluster.cut(1, 3)
    cluster.settle(1.0)
    result = cluster.result(operation)
    assert result is not None
    assert result.status == errors.OutcomeUnknown.status
    cluster.connect(1, 2)
    following = Operation(operations.APPEND, KEY, b"b", deadline=cluster.now + LATER)
    cluster.submit(1, following)
    cluster.settle(1.0)
    result = cluster.result(following)
    assert result is not None
    assert result.value == 2


def test_only_overdue_writes_are_demoted() -> None:
    cluster = owning_cluster()
    cluster.submit(1, Operation(operations.PUT, b"other", b"1", deadline=LATER))
    cluster.settle(0.1)
    later = Operation(operations.PUT, b"other", b"2", deadline=cluster.now + 0.8)
    cluster.submit(1, put(b"a", deadline=cluster.now + 0.5), later)
    for peer in (2, 3):
        cluster.cut(1, peer)
    cluster.tick(0.4)
    assert fast_writes(cluster) == 2
    cluster.tick(0.2)
    assert fast_writes(cluster) == 1
    cluster.tick(0.3)
    assert later.done, "the second write has timed out too"


def test_a_key_promised_to_another_node_after_the_write_arrived_is_prepared_again() -> None:
    cluster = owning_cluster()
    other, operation = put(b"2"), put(b"1")
    cluster.submit(2, other)
    [prepare] = cluster.of(2, 1, Proposals)
    cluster.engine(1).submit([operation], cluster.now)
    cluster.deliver(prepare)
    assert [packet.message.accept_keys for packet in cluster.of(1, 3, Proposals)] in ([], [()])  # type: ignore[union-attr]
    cluster.settle()
    assert None not in [cluster.result(each) for each in (other, operation)]


def test_a_read_can_demote_a_write_before_its_batch_is_sent() -> None:
    """On a single node a full read batch completes immediately, and an expired key then needs an Accept."""
    cluster = Cluster(1)
    expiring = b"x" * 1000
    cluster.engine(1).wall(1000)
    cluster.submit(1, Operation(operations.PUT, expiring, b"v", deadline=LATER, expiry=2000), put(b"v"))
    cluster.settle(0.1)
    for _ in range(8):
        cluster.submit(1, put(b"v"))  # The limit of pending Accepts.
    late, get = put(b"v", deadline=cluster.now + 0.05), Operation(operations.GET, KEY, deadline=LATER)
    cluster.submit(1, late, get)
    cluster.tick(0.06)
    assert late.done
    assert not get.done
    cluster.engine(1).wall(3000)
    # One read short of a batch. The read queued at the proposer fills it during the flush.
    reads = [Operation(operations.GET, (b"%04d" % n) * 250, deadline=LATER) for n in range(257)]
    written = Operation(operations.PUT, expiring, b"new", deadline=LATER)
    engine = cluster.engine(1)
    engine.submit([Operation(operations.GET, expiring, deadline=LATER), *reads, written], cluster.now)
    cluster.commit(1)
    cluster.settle(1.0)
    result = cluster.result(written)
    assert result is not None
    assert result.status == operations.OK
