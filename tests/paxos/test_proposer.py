"""The proposer, where no random schedule goes often enough."""

import random

import pytest

from paxoskv.cluster.placement import FullReplication
from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import (
    Accepted,
    Promised,
    Proposals,
    Refusal,
    Refused,
    RelayAnswer,
    RelayAnswers,
    RelayedOperation,
    RelayItem,
    Relays,
)
from paxoskv.paxos.register import Register, encode


def test_who_never_heard_of_a_relays_ballot_is_no_holder_all_the_same() -> None:
    """Its promise can be lost in a crash. An answer that names no ballot would say that the list was taken."""
    engine = PaxosEngine(2, 2, FullReplication((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(1, 1, 0.0)
    ballot = ballots.make_ballot(3, 2)
    operation = RelayedOperation(1, ballot, operations.INCR, 1, None)
    engine.receive(1, [Relays((RelayItem(7, b"k", ballot, (operation,)),))], 0.0)
    [answers] = engine.take_effects().sends[1]
    assert isinstance(answers, RelayAnswers)
    assert answers.items[0].promised == ballot


def test_an_answer_of_a_type_that_the_operation_never_has_is_as_none() -> None:
    """It went to the client: a text for an increment, which the Redis door then failed over."""
    engine = PaxosEngine(1, 1, FullReplication((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(2, 1, 0.0)
    operation = Operation(operations.INCR, b"k", 1, deadline=9.0)
    engine.submit([operation], 0.0)
    [proposals] = engine.take_effects().sends[2]
    assert isinstance(proposals, Proposals)
    held = ballots.make_ballot(3, 2)
    engine.receive(2, [Refused(proposals.number, (Refusal(b"k", held, False),))], 0.0)
    [relays] = engine.take_effects().sends[2]
    assert isinstance(relays, Relays)
    [relay] = relays.items
    for nonsense in (b"1", None):
        # In time; and of a relay that was taken back, whose results are only remembered.
        answer = RelayAnswer(relay.number, 0, 0, (Result(operations.OK, nonsense, 8, 0),))
        engine.receive(2, [RelayAnswers((answer,))], 0.0)
        assert engine.take_effects().answers == []
        engine.proposer.forwarder._given_up[9] = (held, [operation])
        engine.receive(2, [RelayAnswers((RelayAnswer(9, 0, 0, answer.results),))], 0.0)
        assert operation.evaluations is None
    # One result more than there are operations changes nothing.
    results = (Result(operations.OK, 1, 8, 0), Result(operations.OK, 2, 9, 0))
    engine.receive(2, [RelayAnswers((RelayAnswer(relay.number, 0, 0, results),))], 0.0)
    assert engine.take_effects().answers == [(operation, Result(operations.OK, 1, 8))]


def test_who_gives_up_waiting_leaves_the_others_of_its_relay_their_own_results() -> None:
    """Results come in the order in which the operations were relayed, without their names."""
    engine = PaxosEngine(1, 1, FullReplication((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(2, 1, 0.0)
    hasty, patient = (Operation(operations.INCR, b"k", 1, deadline=deadline) for deadline in (0.005, 9.0))
    engine.submit([hasty, patient], 0.0)
    [proposals] = engine.take_effects().sends[2]
    assert isinstance(proposals, Proposals)
    engine.receive(2, [Refused(proposals.number, (Refusal(b"k", ballots.make_ballot(3, 2), False),))], 0.0)
    [relays] = engine.take_effects().sends[2]
    assert isinstance(relays, Relays)
    [relay] = relays.items
    assert len(relay.operations) == 2
    engine.tick(0.006)
    assert [operation for operation, _ in engine.take_effects().answers] == [hasty]
    results = (Result(operations.OK, 1, 8, 0), Result(operations.OK, 2, 9, 0))
    engine.receive(2, [RelayAnswers((RelayAnswer(relay.number, 0, 0, results),))], 0.006)
    assert engine.take_effects().answers == [(patient, Result(operations.OK, 2, 9))]


class ForwardReceiver:
    """Node 1 prepares a key for an operation of its own, and node 2 relays it another one."""

    def __init__(self, deadline: float) -> None:
        placement = FullReplication((1, 2, 3))
        key = next(key for key in (b"%d" % number for number in range(20)) if placement.home(key) != 1)
        self.engine = PaxosEngine(1, 1, placement, random.Random(0), stored=0)
        for peer in (2, 3):
            self.engine.peer_up(peer, 1, 0.0)
        self.own = Operation(operations.INCR, key, 1, deadline=deadline)
        self.engine.submit([self.own], 0.0)
        self.asked = self.proposed()
        [ballot] = self.asked.prepare_ballots
        relayed = RelayedOperation(1, ballot, operations.INCR, 1, None)
        self.engine.receive(2, [Relays((RelayItem(7, key, ballot, (relayed,)),))], 0.0)
        self.engine.take_effects()

    def proposed(self) -> Proposals:
        message = self.engine.take_effects().sends[3][-1]
        assert isinstance(message, Proposals)
        return message

    def hold(self) -> None:
        """Node 3 promises, and is asked to accept both operations."""
        self.engine.committed(1, 0.0)
        self.engine.receive(3, [Promised(self.asked.number, 0, (0,), (None,), (), 0)], 0.0)
        self.asked = self.proposed()

    def end(self, now: float) -> tuple[list[Operation], bool]:
        """Node 3 accepts. Which operations are answered here, and whether node 2 hears of its own."""
        self.engine.committed(2, now)
        self.engine.receive(3, [Accepted(self.asked.number, ())], now)
        effects = self.engine.take_effects()
        return [operation for operation, _ in effects.answers], RelayAnswers in map(type, effects.sends.get(2, []))


@pytest.mark.parametrize("is_proposed", [False, True])
def test_a_node_that_was_restarted_is_not_answered_what_it_had_relayed(is_proposed: bool) -> None:
    """It counts its relays anew, and would take that for the answer to another one."""
    holder = ForwardReceiver(deadline=9.0)
    if is_proposed:
        holder.hold()
    holder.engine.peer_up(2, 2, 0.0)
    if not is_proposed:
        holder.engine.take_effects()
        holder.hold()
    assert holder.end(0.0) == ([holder.own], False)


def test_what_was_relayed_is_answered_though_the_own_operations_time_is_over() -> None:
    holder = ForwardReceiver(deadline=0.05)
    holder.hold()
    holder.engine.tick(0.06)
    assert [operation for operation, _ in holder.engine.take_effects().answers] == [holder.own]
    assert holder.end(0.06) == ([], True)


def test_a_prepare_is_sent_again_as_it_was_until_its_promise_is_known_to_be_lost() -> None:
    """But for what is known: the own record may have changed, and its register be taken for that of another version."""
    engine = PaxosEngine(1, 1, FullReplication((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(2, 1, 0.0)
    version = ballots.make_ballot(3, 2) << ballots.STEP_BITS | 1
    engine.receive(2, [Proposals(1, (), (), (), (b"k",), (version,), (encode(Register()),))], 0.0)
    engine.submit([Operation(operations.INCR, b"k", 1, deadline=9.0)], 0.0)
    first = engine.take_effects().sends[2][-1]
    engine.tick(0.15)
    [again] = engine.take_effects().sends[2]
    assert isinstance(first, Proposals)
    assert isinstance(again, Proposals)
    assert first.prepare_ballots == again.prepare_ballots
    assert (first.prepare_known, again.prepare_known) == ((version,), (0,))
    refusal = Refusal(b"k", first.prepare_ballots[0], False)
    engine.receive(2, [Refused(again.number, (refusal,))], 0.2)
    assert not engine.take_effects().sends, "it has promised, and its disk has that not yet"
    engine.receive(2, [Promised(again.number, 0, (0,), (None,), (refusal,), 0)], 0.2)
    [higher] = engine.take_effects().sends[2]
    assert isinstance(higher, Proposals)
    assert higher.prepare_ballots > first.prepare_ballots
