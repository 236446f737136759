"""Proposer cases that random schedules rarely reach."""

import random

import pytest

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import (
    Accepted,
    ForwardedOperation,
    ForwardItem,
    ForwardReplies,
    ForwardReply,
    Forwards,
    Promised,
    Proposals,
    Refusal,
    Refused,
)
from paxoskv.paxos.register import Register, encode


def test_a_request_for_an_unknown_ballot_is_rejected() -> None:
    """The promise can be lost in a crash, and a reply with ballot 0 would mean success."""
    engine = PaxosEngine(2, 2, ClusterMap.of((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(1, 1, 0.0)
    ballot = ballots.make_ballot(3, 2)
    operation = ForwardedOperation(1, ballot, operations.INCR, 1, None)
    engine.receive(1, [Forwards((ForwardItem(7, b"k", ballot, (operation,)),))], 0.0)
    [answers] = engine.take_effects().sends[1]
    assert isinstance(answers, ForwardReplies)
    assert answers.items[0].promised == ballot


def test_a_forwarded_result_of_the_wrong_type_is_ignored() -> None:
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(2, 1, 0.0)
    operation = Operation(operations.INCR, b"k", 1, deadline=9.0)
    engine.submit([operation], 0.0)
    [proposals] = engine.take_effects().sends[2]
    assert isinstance(proposals, Proposals)
    held = ballots.make_ballot(3, 2)
    engine.receive(2, [Refused(proposals.number, (Refusal(b"k", held, False),))], 0.0)
    [relays] = engine.take_effects().sends[2]
    assert isinstance(relays, Forwards)
    [relay] = relays.items
    for nonsense in (b"1", None):
        # Check both a timely reply and a late one to an abandoned request.
        answer = ForwardReply(relay.number, 0, 0, (Result(operations.OK, nonsense, 8, 0),))
        engine.receive(2, [ForwardReplies((answer,))], 0.0)
        assert engine.take_effects().answers == []
        engine.proposer.forwarder._given_up[9] = (held, [operation])
        engine.receive(2, [ForwardReplies((ForwardReply(9, 0, 0, answer.results),))], 0.0)
        assert operation.evaluations is None
    # One result more than there are operations changes nothing.
    results = (Result(operations.OK, 1, 8, 0), Result(operations.OK, 2, 9, 0))
    engine.receive(2, [ForwardReplies((ForwardReply(relay.number, 0, 0, results),))], 0.0)
    assert engine.take_effects().answers == [(operation, Result(operations.OK, 1, 8))]


def test_a_timeout_does_not_shift_the_other_forwarded_results() -> None:
    """Results are matched by position."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0))
    engine.loaded({b"k": None}, 0.0)
    engine.peer_up(2, 1, 0.0)
    short_deadline, long_deadline = (
        Operation(operations.INCR, b"k", 1, deadline=deadline) for deadline in (0.005, 9.0)
    )
    engine.submit([short_deadline, long_deadline], 0.0)
    [proposals] = engine.take_effects().sends[2]
    assert isinstance(proposals, Proposals)
    engine.receive(2, [Refused(proposals.number, (Refusal(b"k", ballots.make_ballot(3, 2), False),))], 0.0)
    [relays] = engine.take_effects().sends[2]
    assert isinstance(relays, Forwards)
    [relay] = relays.items
    assert len(relay.operations) == 2
    engine.tick(0.006)
    assert [operation for operation, _ in engine.take_effects().answers] == [short_deadline]
    results = (Result(operations.OK, 1, 8, 0), Result(operations.OK, 2, 9, 0))
    engine.receive(2, [ForwardReplies((ForwardReply(relay.number, 0, 0, results),))], 0.006)
    assert engine.take_effects().answers == [(long_deadline, Result(operations.OK, 2, 9))]


class Owner:
    """Node 1 prepares a key for a local operation, and node 2 forwards it another."""

    def __init__(self, deadline: float) -> None:
        placement = Placement(ClusterMap.of((1, 2, 3)))
        key = next(key for key in (b"%d" % number for number in range(20)) if placement.home(key) != 1)
        self.engine = PaxosEngine(1, 1, placement.map, random.Random(0), stored=0)
        for peer in (2, 3):
            self.engine.peer_up(peer, 1, 0.0)
        self.own = Operation(operations.INCR, key, 1, deadline=deadline)
        self.engine.submit([self.own], 0.0)
        self.asked = self.proposed()
        [ballot] = self.asked.prepare_ballots
        relayed = ForwardedOperation(1, ballot, operations.INCR, 1, None)
        self.engine.receive(2, [Forwards((ForwardItem(7, key, ballot, (relayed,)),))], 0.0)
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
        """Let node 3 accept. Return the local results, and whether node 2 gets a reply."""
        self.engine.committed(2, now)
        self.engine.receive(3, [Accepted(self.asked.number, ())], now)
        effects = self.engine.take_effects()
        return [operation for operation, _ in effects.answers], ForwardReplies in map(type, effects.sends.get(2, []))


@pytest.mark.parametrize("is_proposed", [False, True])
def test_a_restarted_node_gets_no_reply_to_its_earlier_requests(is_proposed: bool) -> None:
    """It reuses request numbers."""
    holder = Owner(deadline=9.0)
    if is_proposed:
        holder.hold()
    holder.engine.peer_up(2, 2, 0.0)
    if not is_proposed:
        holder.engine.take_effects()
        holder.hold()
    assert holder.end(0.0) == ([holder.own], False)


def test_a_forwarded_request_is_answered_after_the_local_operation_times_out() -> None:
    holder = Owner(deadline=0.05)
    holder.hold()
    holder.engine.tick(0.06)
    assert [operation for operation, _ in holder.engine.take_effects().answers] == [holder.own]
    assert holder.end(0.06) == ([], True)


def test_a_prepare_is_resent_at_the_same_ballot_until_its_promise_is_known_to_be_lost() -> None:
    """Only the known version is cleared, since the local record may have changed."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0))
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
    assert not engine.take_effects().sends, "node 2 has promised, but the promise is not durable yet"
    engine.receive(2, [Promised(again.number, 0, (0,), (None,), (refusal,), 0)], 0.2)
    [higher] = engine.take_effects().sends[2]
    assert isinstance(higher, Proposals)
    assert higher.prepare_ballots > first.prepare_ballots
