"""After a forwarded request succeeds, a forwarding entry sends the key's next operations straight to the owner."""

import random

import pytest

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Timing
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.forward import sender as relaying
from paxoskv.paxos.messages import ForwardReplies, ForwardReply, Forwards, Message, Proposals, Reads, Refusal, Refused
from paxoskv.paxos.register import Register, encode

PLACEMENT = Placement(ClusterMap.of((1, 2, 3)))
HELD = ballots.make_ballot(3, 2)
# Keys with other homes, so that node 1 prepares them.
KEYS = [key for key in (b"k%d" % number for number in range(20)) if PLACEMENT.home(key) != 1]
KEY = KEYS[0]


def submit_and_capture(engine: PaxosEngine, key: bytes, now: float) -> Message:
    """Submit an operation and return the messages sent to node 2."""
    engine.submit([Operation(operations.INCR, key, 1)], now)
    [message] = engine.take_effects().sends[2]
    return message


def complete_forwarding(engine: PaxosEngine, *keys: bytes, now: float = 0.0) -> None:
    """Let node 2, the owner at HELD, preempt node 1 and complete its forwarded operations."""
    for key in keys:
        message = submit_and_capture(engine, key, now)
        assert type(message) is Proposals
        version = HELD << ballots.STEP_BITS | 1
        accept = Proposals(1, (), (), (), (key,), (version,), (encode(Register()),))
        engine.receive(2, [accept, Refused(message.number, (Refusal(key, HELD, False),))], now)
        relays = engine.take_effects().sends[2][0]
        assert type(relays) is Forwards
        done = ForwardReply(relays.items[0].number, 0, 0, (Result(operations.OK, 1, version, 0),))
        engine.receive(2, [ForwardReplies((done,))], now)
        assert engine.take_effects().answers


@pytest.fixture
def engine() -> PaxosEngine:
    engine = PaxosEngine(1, 1, PLACEMENT.map, random.Random(0), stored=0)
    engine.peer_up(2, 1, 0.0)
    engine.peer_up(3, 1, 0.0)
    engine.take_effects()
    return engine


def test_the_next_operation_is_forwarded_to_the_same_owner(engine: PaxosEngine) -> None:
    complete_forwarding(engine, KEY)
    relays = submit_and_capture(engine, KEY, 0.001)
    assert isinstance(relays, Forwards)
    assert [(item.key, item.ballot) for item in relays.items] == [(KEY, HELD)]
    assert type(submit_and_capture(engine, KEYS[1], 0.001)) is Proposals, "other keys are not forwarded"


def test_a_forwarding_entry_is_used_once(engine: PaxosEngine) -> None:
    """Otherwise an owner that stops answering would be tried repeatedly."""
    complete_forwarding(engine, KEY)
    engine.submit([Operation(operations.INCR, KEY, 1, deadline=0.05)], 0.001)
    assert type(engine.take_effects().sends[2][0]) is Forwards
    engine.receive(2, [], 0.06)  # The owner is responsive.
    engine.tick(0.06)
    assert engine.take_effects().answers
    assert type(submit_and_capture(engine, KEY, 0.06)) is Proposals


def test_a_reply_after_the_timeout_changes_nothing(engine: PaxosEngine) -> None:
    """The key's state is closed by then, and may have been replaced."""
    complete_forwarding(engine, KEY)
    engine.submit([Operation(operations.INCR, KEY, 1, deadline=0.05)], 0.001)
    [relays] = engine.take_effects().sends[2]
    assert isinstance(relays, Forwards)
    engine.receive(2, [], 0.06)  # The owner is responsive.
    engine.tick(0.06)
    assert engine.take_effects().answers
    answer = ForwardReply(relays.items[0].number, 0, 0, (Result(operations.OK, 2, HELD << ballots.STEP_BITS | 2, 0),))
    engine.receive(2, [ForwardReplies((answer,))], 0.06)
    assert engine.take_effects().answers == []


@pytest.mark.parametrize(("after_s", "kind"), [(0.5, Forwards), (1.5, Proposals)])
def test_a_forwarding_entry_expires(engine: PaxosEngine, after_s: float, kind: type) -> None:
    complete_forwarding(engine, KEY)
    now = after_s * Timing().keep_forwarding_s
    engine.receive(2, [], now)  # The owner is responsive.
    assert type(submit_and_capture(engine, KEY, now)) is kind


def test_expired_forwarding_entries_are_dropped_although_their_keys_are_not_written_again(engine: PaxosEngine) -> None:
    for number, key in enumerate(KEYS[:5]):
        now = number * 0.75 * Timing().keep_forwarding_s
        engine.receive(2, [], now)  # The owner is responsive.
        complete_forwarding(engine, key, now=now)
    assert list(engine.proposer.forwarder.forward_until) == KEYS[3:5]


def test_an_expired_forwarding_entry_does_not_prevent_the_fast_path(engine: PaxosEngine) -> None:
    complete_forwarding(engine, KEY)
    assert type(submit_and_capture(engine, KEY, 1.5 * Timing().keep_forwarding_s)) is Proposals
    assert not engine.proposer.states
    assert not engine.proposer.forwarder.forward_until


@pytest.mark.parametrize("kind", [operations.INCR, operations.GET])
def test_an_unresponsive_owner_is_not_forwarded_to(engine: PaxosEngine, kind: int) -> None:
    """A read queued at the proposer is not restarted either."""
    complete_forwarding(engine, KEY)
    now = 2 * Timing().ping_timeout_s
    engine.context.advance(now)
    assert not engine.detector.is_unresponsive(2, False), "no request to the peer is outstanding"
    assert [type(message) for message in engine.take_effects().sends[2]] == [Reads]
    now *= 2
    engine.submit([], now)
    engine._propose_read(Operation(kind, KEY, 1 if kind == operations.INCR else None))
    [message] = engine.take_effects().sends[2]
    assert type(message) is Proposals


def test_a_silent_peer_is_pinged_before_it_is_suspected(engine: PaxosEngine) -> None:
    """It may only be waiting for disks."""
    complete_forwarding(engine, KEY)
    for now in (0.05, 0.1):
        engine.context.advance(now)
        assert not engine.detector.is_unresponsive(2, False)
        [question] = engine.take_effects().sends[2]
        other = PaxosEngine(2, 1, PLACEMENT.map, random.Random(0), stored=0, joining=True)
        other.peer_up(1, 1, now)
        other.receive(1, [question], now)
        engine.receive(2, other.take_effects().sends[1], now)
    assert not engine.detector.is_unresponsive(2, False)
    assert not engine.take_effects().sends


def test_an_evicted_key_is_prepared_if_its_load_times_out(engine: PaxosEngine) -> None:
    """Only the record identifies the owner."""
    complete_forwarding(engine, KEY)
    engine.committed(engine.acceptor.store.sequence - 1, 0.0)
    engine.begin_checkpoint(0)
    engine.flushed([key for key, _ in engine.checkpoint_slice(10)])
    engine.records.cache_bytes = 0
    engine.take_effects()
    engine.take_effects()
    assert not engine.records.resident
    engine.submit([Operation(operations.INCR, KEY, 1)], 0.001)
    assert engine.take_effects().loads == [KEY]
    now = 0.01 + Timing().load_timeout_s
    engine.receive(2, [], now)  # The owner is responsive.
    engine.tick(now)
    [message] = engine.take_effects().sends[2]
    assert type(message) is Proposals


@pytest.mark.parametrize(("other", "kind"), [(3, Forwards), (1, Proposals)])
def test_forwarding_follows_the_latest_promise(engine: PaxosEngine, other: int, kind: type) -> None:
    """The exception is a promise to this node's own abandoned ballot."""
    complete_forwarding(engine, KEY)
    ballot = ballots.make_ballot(9, other)
    engine.receive(3, [Proposals(1, (KEY,), (ballot,), (0,), (), (), ())], 0.001)
    engine.take_effects()
    engine.submit([Operation(operations.INCR, KEY, 1)], 0.001)
    [message] = engine.take_effects().sends[3]
    assert type(message) is kind
    if isinstance(message, Forwards):
        assert message.items[0].ballot == ballot


def test_forwarding_entries_are_bounded_and_the_oldest_is_evicted(
    engine: PaxosEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relaying, "_KEYS_MAX", 3)
    complete_forwarding(engine, *KEYS[:5])
    kinds = [type(submit_and_capture(engine, key, 0.001)) for key in KEYS[:5]]
    assert kinds == [Proposals, Proposals, Forwards, Forwards, Forwards]


@pytest.mark.parametrize(("size", "kind"), [(1, Proposals), (1 << 20, Forwards)])
def test_a_slow_owner_is_replaced_unless_the_queue_is_too_large_to_forward(
    engine: PaxosEngine, size: int, kind: type
) -> None:
    """A coordinator preempted with that much in doubt would starve."""
    engine.context.round_trip_s = 0.001
    complete_forwarding(engine, KEY)
    relays = submit_and_capture(engine, KEY, 0.001)
    assert isinstance(relays, Forwards)
    engine.submit([Operation(operations.PUT, KEY, bytes(size)) for _ in range(4)], 0.002)
    engine.take_effects()
    done = ForwardReply(relays.items[0].number, 0, 0, (Result(operations.OK, 2, HELD << ballots.STEP_BITS | 2, 0),))
    engine.receive(2, [ForwardReplies((done,))], 0.05)
    assert [type(message) for message in engine.take_effects().sends[2]] == [kind]


def test_a_get_that_is_queued_again_while_it_is_handed_to_the_reader_is_not_forwarded(engine, monkeypatch) -> None:
    """The reader does this when it answers at once and finds an expired value."""
    forwarder, state = engine.proposer.forwarder, engine.proposer.open(KEY, None)
    get, reads = Operation(operations.GET, KEY), []

    def read(operation: Operation) -> None:
        reads.append(operation)
        if len(reads) == 1:
            state.enqueue(operation)

    monkeypatch.setattr(forwarder, "_read", read)
    state.enqueue(get)
    forwarder.forward(state, HELD)
    assert reads == [get, get]
    assert not engine.take_effects().sends
