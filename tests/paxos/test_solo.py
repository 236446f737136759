"""Operations that are alone on their key do without a chain, and nobody can tell."""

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


def held() -> Cluster:
    """Node 1 holds the key, and nothing is under way."""
    cluster = Cluster(3, watched=True)
    cluster.submit(1, put(b"1"))
    cluster.settle(0.1)
    cluster.answers.clear()
    return cluster


def fast_writes(cluster: Cluster) -> int:
    """How many operations node 1 has under way without a chain."""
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


@settings(max_examples=60, deadline=None)
@given(st.lists(REQUESTS, min_size=1, max_size=8))
def test_what_is_proposed_and_answered_is_what_a_chain_would_have(
    requests: list[tuple[int, int, int | None, int | None]],
) -> None:
    """Versions, registers with their lineage and all, and results."""
    without, chained = held(), held()
    for number, request in enumerate(requests):
        alone, other = build(request), build(request)
        for cluster in (without, chained):
            cluster.engine(1).wall(1000 + 100 * number)
        without.submit(1, alone)
        assert fast_writes(without) == 1
        engine = chained.engine(1)
        engine.context.in_flight += 1
        engine.proposer.submit(other, engine.records.resident[KEY])
        chained.turn(1)
        assert fast_writes(chained) == 0
        proposed = [[packet.frame for packet in cluster.packets] for cluster in (without, chained)]
        assert proposed[0] == proposed[1]
        assert proposed[0]
        for cluster in (without, chained):
            cluster.settle(0.1)
        assert without.result(alone) == chained.result(other) is not None
        assert without.engine(1).records.resident[KEY].held


def course(seed: int, chained: bool) -> Iterator[object]:
    """What is on its way and what is answered, after each of some accidents to one key, which nobody has at first."""
    rng = random.Random(seed)
    cluster = Cluster(rng.choice((3, 3, 5)), watched=True)
    if rng.random() < 0.3:
        for number in cluster.up:
            # With a promise that is older than the floor, the floor forbids nothing.
            record = cluster.engine(number).records.get(KEY)
            assert record is not None
            record.promised = rng.choice((0, 1, 1))
            cluster.engine(number).acceptor.restore_floor(rng.randrange(4) << 28)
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
            cluster.turn(number)
        elif draw < 0.12:
            cluster.tick(rng.choice((0.02, 0.04, 0.2)))
        elif draw < 0.5:
            cluster.commit(number)
        else:
            # Several in one turn.
            for packet in [packet for packet in cluster.packets if packet.target == number]:
                if rng.random() < loss:
                    cluster.packets.remove(packet)
                elif rng.random() < 0.7:
                    cluster.receive(packet, keep=rng.random() < 0.1)
            cluster.turn(number)
        yield [(packet.target, packet.message) for packet in cluster.packets], [result for _, result in cluster.answers]


def test_whatever_happens_to_it_every_message_is_what_a_chain_would_have_sent() -> None:
    for seed in range(300):
        for without, chained in zip(course(seed, False), course(seed, True), strict=True):
            assert without == chained, f"seed {seed}"


def test_keys_are_begun_and_taken_without_chains_but_for_one_of_which_others_know_more() -> None:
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
    # The first key twice, so that a chain's Prepare is in the same batch.
    increments = [Operation(operations.INCR, key, 1, deadline=LATER) for key in (*keys, keys[0])]
    cluster.submit(3, *increments)
    cluster.settle(0.05)
    values = [result and result.value for result in map(cluster.result, increments)]
    assert values == [3] * 5 + [4] + [3] * 6 + [4]
    assert cluster.engine(3).proposer.counters["solo_operations"] == len(keys) - 2


def test_a_later_part_of_promises_says_nothing_of_the_first_keys() -> None:
    cluster = held()
    cluster.run(1, Operation(operations.PUT, b"l", b"1", deadline=LATER))
    cluster.submit(2, put(b"2"), *[Operation(operations.INCR, b"l", 1, deadline=LATER) for _ in range(2)])
    cluster.commit(2)
    asked = cluster.of(2, 3)[0].message
    assert isinstance(asked, Proposals)
    cluster.engine(2).receive(3, [Promised(asked.number, 1, asked.prepare_known[:1], (None,), (), 0)], cluster.now)
    [proposed] = cluster.engine(2).take_effects().sends[3]
    assert isinstance(proposed, Proposals)
    assert proposed.accept_keys == (b"l",)


def test_promises_are_asked_for_again_though_all_have_acknowledged_their_batch() -> None:
    cluster = held()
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


def test_an_operation_that_comes_while_one_is_on_its_way_follows_it() -> None:
    cluster = held()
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


def test_two_that_come_in_one_turn_take_one_accept() -> None:
    cluster = held()
    operations_ = [put(b"a"), put(b"b")]
    cluster.submit(1, *operations_)
    assert [len(packet.message.accept_keys) for packet in cluster.packets] == [1, 1]  # type: ignore[union-attr]
    cluster.settle(0.1)
    assert None not in [cluster.result(operation) for operation in operations_]


def test_a_get_of_the_same_turn_goes_along() -> None:
    cluster = held()
    get = Operation(operations.GET, KEY, deadline=LATER)
    cluster.submit(1, put(b"a"), get)
    assert {type(packet.message) for packet in cluster.packets} == {Proposals}
    cluster.settle(0.1)
    result = cluster.result(get)
    assert result is not None
    assert result.value == b"a"


def test_a_key_that_was_taken_without_a_promise_of_its_holder_is_not_held_any_more() -> None:
    """The holder accepts what the next one has proposed, and must not go on from there at that one's ballot."""
    cluster = held()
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


def test_what_is_chosen_after_its_key_was_promised_to_another_node_leaves_nobody_holding_it() -> None:
    """Of a chain as of an operation alone. The next one would go on at the other node's ballot."""
    cluster = held()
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
    assert not record.held


def hanging() -> Cluster:
    """Node 1 takes no votes any more, not even its own, since its disk owes too much."""
    cluster = Cluster(3, watched=True, capacity=Capacity(backlog_bytes=1000))
    cluster.run(1, put(b""))
    cluster.submit(1, Operation(operations.PUT, b"other", bytes(2000), deadline=LATER))
    go_on_without_it(cluster)
    assert cluster.engine(1).durability.is_stalled
    return cluster


def go_on_without_it(cluster: Cluster) -> None:
    while cluster.packets:
        cluster.deliver(cluster.packets[0])
        cluster.commit(2)
        cluster.commit(3)


def test_what_was_chosen_without_the_own_acceptor_is_no_base_for_the_next_one() -> None:
    """Its record stays behind."""
    cluster = hanging()
    for texts in ((b"a", b"b"), (b"c", b"d")):
        cluster.submit(1, *[Operation(operations.APPEND, KEY, text, deadline=LATER) for text in texts])
        go_on_without_it(cluster)
        assert not cluster.engine(1).records.resident[KEY].held
    cluster.settle(1.0)
    assert cluster.run(1, Operation(operations.GET, KEY, deadline=LATER)).value == b"abcd"


def test_a_ballot_that_the_own_acceptor_did_not_hear_of_is_not_used_again() -> None:
    """It would be refused by all who have promised it, and those refusals mean nothing."""
    cluster = hanging()
    asked = []
    for _ in range(2):
        operation = Operation(operations.PUT, b"new", b"1", deadline=LATER)
        cluster.submit(1, operation)
        [packet] = cluster.of(1, 2, Proposals)
        asked += packet.message.prepare_ballots  # type: ignore[union-attr]
        go_on_without_it(cluster)
        assert cluster.result(operation) is not None
    assert asked[0] < asked[1]


def test_what_was_lost_on_its_way_is_sent_again() -> None:
    """As it was: where nobody answers any more, thousands would be given a chain at once."""
    cluster = held()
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
def test_without_a_majority_it_is_unknown_when_its_time_is_over(arrives: bool) -> None:
    """Not definite: it was sent. And what becomes of it is found out all the same, before the next one."""
    cluster = held()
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


def test_only_what_is_overdue_is_given_a_chain() -> None:
    cluster = held()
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
    assert later.done, "its time is over as well"


def test_a_key_that_was_promised_since_the_operation_came_is_asked_for_again() -> None:
    cluster = held()
    other, operation = put(b"2"), put(b"1")
    cluster.submit(2, other)
    [prepare] = cluster.of(2, 1, Proposals)
    cluster.engine(1).submit([operation], cluster.now)
    cluster.deliver(prepare)
    assert [packet.message.accept_keys for packet in cluster.of(1, 3, Proposals)] in ([], [()])  # type: ignore[union-attr]
    cluster.settle()
    assert None not in [cluster.result(each) for each in (other, operation)]


def test_a_read_of_this_very_turn_can_give_an_operation_its_chain_before_the_batch_leaves() -> None:
    """A node alone completes a read at once, when there are many; one of an expired key takes a step of its own."""
    cluster = Cluster(1)
    expiring = b"x" * 1000
    cluster.engine(1).wall(1000)
    cluster.submit(1, Operation(operations.PUT, expiring, b"v", deadline=LATER, expiry=2000), put(b"v"))
    cluster.settle(0.1)
    for _ in range(8):
        cluster.submit(1, put(b"v"))  # As many as a chain has on its way.
    late, get = put(b"v", deadline=cluster.now + 0.05), Operation(operations.GET, KEY, deadline=LATER)
    cluster.submit(1, late, get)
    cluster.tick(0.06)
    assert late.done
    assert not get.done
    cluster.engine(1).wall(3000)
    # Almost a batch of reads; the one that waits in the chain completes it, in the middle of the turn's end.
    reads = [Operation(operations.GET, (b"%04d" % n) * 250, deadline=LATER) for n in range(257)]
    written = Operation(operations.PUT, expiring, b"new", deadline=LATER)
    engine = cluster.engine(1)
    engine.submit([Operation(operations.GET, expiring, deadline=LATER), *reads, written], cluster.now)
    cluster.commit(1)
    cluster.settle(1.0)
    result = cluster.result(written)
    assert result is not None
    assert result.status == operations.OK
