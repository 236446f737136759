"""What a node does otherwise while it has very many operations in flight. Here one is many."""

import pytest
from harness.cluster import Cluster

from paxoskv.core import errors, operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Timing
from paxoskv.paxos.forward.outbox import MESSAGE_BYTES_MAX
from paxoskv.paxos.messages import Proposals, PutAnswers, PutRelays, RelayAnswers
from paxoskv.paxos.solo_relays import STEPS_MAX

KEY = b"k"
LATER = 60.0


def put(value: bytes, key: bytes = KEY, deadline: float = LATER) -> Operation:
    return Operation(operations.PUT, key, value, deadline=deadline)


def done(cluster: Cluster, node: int, operation: Operation) -> None:
    """Without any time passing."""
    cluster.submit(node, operation)
    cluster.exchange(*cluster.up)
    assert is_ok(cluster, operation)


def is_ok(cluster: Cluster, operation: Operation) -> bool:
    result = cluster.result(operation)
    return result is not None and result.status == operations.OK


def shared(crowd: int = 0) -> Cluster:
    """Node 1 has just taken the key, and another one."""
    cluster = Cluster(3, watched=True, capacity=Capacity(crowd=crowd))
    for key in (KEY, b"other"):
        for node in (3, 1):
            done(cluster, node, Operation(operations.APPEND, key, b"", deadline=LATER))
    return cluster


def sent(cluster: Cluster, node: int) -> set[type]:
    return {type(packet.message) for packet in cluster.packets if packet.source == node}


def holder(cluster: Cluster) -> int:
    return ballots.node_of(cluster.engine(3).records.resident[KEY].promised)


def value(cluster: Cluster) -> object:
    return cluster.run(3, Operation(operations.GET, KEY, deadline=LATER)).value


def test_a_put_goes_to_the_holder_and_takes_no_chain_at_either_end() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    assert sent(cluster, 2) == {PutRelays}
    cluster.exchange(1, 2, 3)
    record = cluster.engine(1).records.resident[KEY]
    result = cluster.result(operation)
    assert result is not None
    assert (result.status, result.version, record.held) == (operations.OK, record.accepted, True)
    assert [cluster.engine(node).proposer.counters["solos_given_chains"] for node in (1, 2)] == [0, 0]
    assert not cluster.engine(2).records.resident[KEY].busy
    assert value(cluster) == b"a"


def test_each_put_of_a_message_is_answered_with_its_own_version() -> None:
    cluster = shared()
    done(cluster, 1, put(b"a step ahead of the other key"))
    both = [put(b"a"), put(b"b", b"other")]
    cluster.submit(2, *both)
    assert len(cluster.of(2, 1, PutRelays)) == 1
    cluster.exchange(1, 2, 3)
    resident = cluster.engine(1).records.resident
    assert [result and result.version for result in map(cluster.result, both)] == [
        resident[operation.key].accepted for operation in both
    ]


@pytest.mark.parametrize("node", [1, 2], ids=["at the holder", "at the origin"])
def test_a_put_that_gets_a_chain_at_one_end_alone_is_answered_without_a_takeover(node: int) -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    cluster.deliver(*cluster.of(2, 1))
    cluster.submit(node, *[Operation(operations.APPEND, KEY, text, deadline=LATER) for text in (b"b", b"c")])
    cluster.exchange(1, 2, 3)
    assert is_ok(cluster, operation)
    assert cluster.engine(node).proposer.counters["solos_given_chains"] == 1
    assert cluster.engine(3 - node).proposer.counters["solos_given_chains"] == 0
    assert (holder(cluster), value(cluster)) == (1, b"abc")


def test_what_one_message_has_no_room_for_takes_its_key() -> None:
    cluster = shared()
    cluster.submit(2, *[put(bytes(MESSAGE_BYTES_MAX // 2), key) for key in (KEY, b"other")])
    assert sent(cluster, 2) == {PutRelays, Proposals}


def test_only_who_was_asked_answers() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    [relay] = cluster.of(2, 1)
    assert isinstance(relay.message, PutRelays)
    cluster.engine(2).receive(3, [PutAnswers(relay.message.numbers, (1,))], cluster.now)
    assert not operation.done


def test_who_is_not_crowded_depends_on_nobody() -> None:
    cluster = shared(crowd=1)
    cluster.submit(2, put(b"a"))
    assert sent(cluster, 2) == {Proposals}


def test_what_the_lineage_does_not_tell_all_of_takes_its_key() -> None:
    cluster = shared()
    cluster.submit(2, Operation(operations.SWAP, KEY, b"a", deadline=LATER))
    assert sent(cluster, 2) == {Proposals}


def test_keys_are_taken_from_who_wants_none_of_others() -> None:
    """Its clients may have moved here."""
    cluster = shared()
    cluster.tick(2 * Timing().hint_s)
    done(cluster, 1, put(b"a"))
    cluster.submit(2, put(b"b"))
    assert sent(cluster, 2) == {Proposals}


def test_a_key_comes_to_who_goes_on_writing_it() -> None:
    cluster = shared()
    for _ in range(STEPS_MAX - 1):
        done(cluster, 2, put(b"a"))
    assert holder(cluster) == 1
    done(cluster, 2, put(b"a"))
    assert holder(cluster) == 2


def test_a_holder_that_falls_silent_is_waited_for_briefly_and_once() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    cluster.tick(Timing().silence_s + 0.001, 2)
    cluster.exchange(2, 3)
    assert is_ok(cluster, operation)
    cluster.engine(2).record_peer_activity(1, cluster.now)
    cluster.turn(2)
    cluster.packets.clear()
    cluster.submit(2, put(b"a", b"other"))
    assert sent(cluster, 2) == {Proposals}


def test_so_is_one_that_is_heard_and_does_not_answer() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    for _ in range(2):
        cluster.tick(0.6 * Timing().silence_s, 2)
        cluster.engine(2).record_peer_activity(1, cluster.now)
    cluster.exchange(2, 3)
    assert is_ok(cluster, operation)


def test_a_relay_is_given_up_though_every_turn_comes_late() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    cluster.packets.clear()
    cluster.tick(0.11)
    cluster.exchange(1, 2, 3)
    assert is_ok(cluster, operation)


def test_a_relay_for_another_nodes_ballot_is_refused_at_once() -> None:
    cluster = shared()
    for node in (2, 3):
        cluster.submit(node, put(b"a"))
    [relay] = cluster.of(3, 1)
    cluster.engine(2).receive(3, [relay.message], cluster.now)
    cluster.turn(2)
    assert cluster.of(2, 3, RelayAnswers)


def test_one_that_is_lost_is_not_waited_for_at_all() -> None:
    cluster = shared()
    cluster.submit(2, put(b"a"))
    cluster.crash(1)
    assert cluster.engine(2).proposer.counters["takeovers"] == 1


def test_nothing_more_goes_to_who_does_not_know_that_it_holds_its_keys() -> None:
    cluster = shared()
    cluster.engine(1).records.resident[KEY].held = False
    cluster.submit(2, put(b"a"))
    cluster.deliver(*cluster.of(2, 1))
    cluster.deliver(*cluster.of(1, 2))
    cluster.submit(2, put(b"a", b"other"))
    assert PutRelays not in sent(cluster, 2)


def test_a_relay_that_comes_twice_takes_effect_once() -> None:
    cluster = shared()
    cluster.submit(2, put(b"a"))
    [relay] = cluster.of(2, 1)
    cluster.exchange(1, 2, 3)
    done(cluster, 1, put(b"b"))
    cluster.packets.append(relay)
    cluster.exchange(1, 2, 3)
    assert value(cluster) == b"b"


def test_a_put_that_its_holder_has_done_is_not_done_again_by_who_takes_the_key() -> None:
    cluster = shared()
    operation = put(b"a")
    cluster.submit(2, operation)
    cluster.deliver(*cluster.of(2, 1))
    cluster.exchange(1, 3)
    cluster.submit(1, put(b"b"))
    cluster.exchange(1, 3)
    cluster.packets.clear()
    cluster.settle(1.0)
    assert is_ok(cluster, operation)
    assert value(cluster) == b"b"


@pytest.mark.parametrize("follows", [False, True])
def test_what_a_former_incarnation_has_relayed_is_not_answered(follows: bool) -> None:
    cluster = shared()
    if follows:
        cluster.submit(1, put(b"first"))
    cluster.submit(2, put(b"a"))
    cluster.deliver(*cluster.of(2, 1))
    cluster.crash(2)
    cluster.restart(2)
    cluster.exchange(1, 3)
    assert not cluster.of(1, 2, RelayAnswers) + cluster.of(1, 2, PutAnswers)


def test_a_second_operation_waits_for_the_first_and_a_third_makes_a_chain_of_all() -> None:
    cluster = shared()
    appends = [Operation(operations.APPEND, KEY, text, deadline=LATER) for text in (b"a", b"b", b"c", b"d", b"e")]
    counters = cluster.engine(1).proposer.counters
    cluster.submit(1, *appends[:2])
    cluster.exchange(1, 2, 3)
    assert (counters["followers"], counters["solos_given_chains"]) == (1, 0)
    cluster.submit(1, *appends[2:])
    assert len(cluster.of(1, 2)) == 1
    cluster.exchange(1, 2, 3)
    assert value(cluster) == b"abcde"


def test_who_has_less_time_than_the_first_does_not_wait_for_it() -> None:
    cluster = shared()
    hurried = put(b"b", deadline=cluster.now + 0.05)
    cluster.submit(1, put(b"a"))
    cluster.submit(1, hurried)
    cluster.tick(0.06, 1)
    assert hurried.done


def test_a_follower_whose_time_is_over_has_certainly_not_happened() -> None:
    cluster = shared()
    both = [put(text, deadline=cluster.now + 0.05) for text in (b"a", b"b")]
    cluster.submit(1, *both)
    cluster.tick(0.06, 1)
    statuses = [result and result.status for result in map(cluster.result, both)]
    assert statuses == [errors.OutcomeUnknown.status, errors.Unavailable.status]
