"""The reference protocol by itself, on a network that loses, duplicates and reorders messages.

Every write appends its own token to a tuple and returns the tuple before it. A value thus spells out its history, which
makes linearizability and at-most-once execution simple to check.
"""

import itertools
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import pytest
from harness.mutants import Mutant, planted

from paxoskv.paxos import reference
from paxoskv.paxos.reference import (
    Accept,
    Acceptor,
    Ballot,
    Prepare,
    Proposer,
    Read,
    Refusal,
    Register,
    TakeOver,
    Version,
    Vote,
)

EVENTS = 1500


@dataclass
class Call:
    token: int | None
    """What a write appends, or None for a read."""
    start: int
    finish: int | None = None
    seen: tuple[int, ...] = ()
    """The value as the call left it."""


@dataclass
class Client:
    """A proposer with its operation in progress."""

    proposer: Proposer
    call: Call | None = None
    exchange: Any = None
    request_id: int = -1
    replies: dict[int, Any] = field(default_factory=dict)


def append(token: int):
    return lambda value, version: ((*(value or ()), token), value or ())


class World:
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.replicas = range(1, rng.choice((3, 3, 4, 5)) + 1)
        self.acceptors = {node: Acceptor() for node in self.replicas}
        self.stored_promises = dict.fromkeys(self.replicas, reference.NO_BALLOT)
        """A promise to the node's own take-over is stored only with the acceptor's next change."""
        self.take_overs = rng.random() < 0.6
        self.clients = [Client(self.start_proposer(node, 0)) for node in range(1, rng.choice((2, 3)) + 1)]
        self.loss, self.reads = rng.choice((0.0, 0.1, 0.3)), rng.choice((0.2, 0.7))
        self.impatience = rng.choice((0.01, 0.1))
        self.network: list[tuple[Client, int, int, Any]] = []
        self.calls: list[Call] = []
        self.proposals: dict[Version, Register] = {}
        self.clock = itertools.count()

    def start_proposer(self, node: int, last_number: int) -> Proposer:
        own = self.acceptors[node]
        own.promised = max(self.stored_promises[node], own.vote.version.ballot)
        own.recover()
        return Proposer(node, self.replicas, last_number, own if self.take_overs else None)

    def run(self) -> list[Call]:
        rng = self.rng
        for _ in range(EVENTS):
            client = rng.choice(self.clients)
            if client.call is None and rng.random() < 0.2:
                self.begin(client)
            elif self.network and rng.random() > self.impatience:
                self.deliver()
            elif client.call is not None:
                self.time_out(client)
        return self.calls

    def begin(self, client: Client) -> None:
        token = None if self.rng.random() < self.reads else len(self.calls)
        client.call = Call(token, next(self.clock))
        self.calls.append(client.call)
        client.exchange = client.proposer.read() if token is None else client.proposer.write(append(token))
        self.resume(client, None)

    def time_out(self, client: Client) -> None:
        """Go on with the replies so far, abandon the operation, or restart the node."""
        action = self.rng.random()
        if action < 0.7:
            self.resume(client, client.replies)
            return
        client.call, client.request_id = None, -1
        if action < 0.85:
            client.proposer = self.start_proposer(client.proposer.node, client.proposer.last_number)

    def resume(self, client: Client, replies: dict[int, Any] | None) -> None:
        client.request_id, client.replies = next(self.clock), {}
        try:
            request = client.exchange.send(replies)
        except StopIteration as done:
            call, client.call = client.call, None
            call.finish = next(self.clock)
            call.seen = (done.value or ()) + (() if call.token is None else (call.token,))
            return
        if isinstance(request, Accept):
            version, register = request.proposal
            assert self.proposals.setdefault(version, register) == register, "a version has two registers"
        self.network += [(client, client.request_id, node, request) for node in self.replicas]

    def deliver(self) -> None:
        rng = self.rng
        index = rng.randrange(len(self.network))
        client, request_id, node, message = self.network[index] if rng.random() < 0.1 else self.network.pop(index)
        if rng.random() < self.loss:
            return
        if isinstance(message, Prepare | Accept | TakeOver | Read):
            reply = self.acceptors[node].receive(message)
            if isinstance(message, Prepare) and isinstance(reply, Vote):
                self.stored_promises[node] = message.ballot
            self.network.append((client, request_id, node, reply))
        elif request_id == client.request_id:
            client.replies.setdefault(node, message)
            if 2 * len(client.replies) > len(self.replicas):
                self.resume(client, client.replies)


def check(calls: list[Call]) -> None:
    """Check that the results lie on one history that has no write twice and respects real time."""
    finished = [call for call in calls if call.finish is not None]
    history = max((call.seen for call in finished), key=len, default=())
    assert len(set(history)) == len(history), "a write took effect twice"
    for call in finished:
        assert call.seen == history[: len(call.seen)], "the history has forked"
        assert all(calls[token].start < call.finish for token in call.seen), "a write took effect before it began"
        before = len(call.seen) - (call.token is not None)
        assert all(len(other.seen) <= before for other in finished if other.finish < call.start), "a result is stale"


def test_competing_proposers_are_linearizable_and_apply_each_write_once():
    outcomes = Counter()
    for seed in range(60):
        calls = World(seed).run()
        check(calls)
        applied = {token for call in calls for token in call.seen}
        for call in calls:
            kind = "read" if call.token is None else "write"
            outcomes[kind, call.finish is not None, call.token in applied] += 1
    assert outcomes["read", True, False] > 500
    assert outcomes["write", True, True] > 500
    # Some abandoned writes take effect, and some do not.
    assert outcomes["write", False, True] > 50
    assert outcomes["write", False, False] > 50


def broken(name: str, rule: str, function: str, old: str, new: str) -> Mutant:
    return Mutant(name, rule, f"{reference.__name__}:{function}", old, new)


MUTANTS = (
    broken("half is a quorum", "section 1", "is_quorum", "> len(replicas)", ">= len(replicas)"),
    broken("promise not kept", "A1", "Acceptor.accept", "proposal.version.ballot < self.promised", "False"),
    broken("promise not recorded", "A1", "Acceptor.prepare", "self.promised = ballot", "pass"),
    broken("vote implies no promise", "A2", "Acceptor.accept", "self.promised = proposal.version.ballot", "pass"),
    broken("equal ballot promised", "A3", "Acceptor.prepare", "ballot <= self.promised", "ballot < self.promised"),
    broken(
        "older step overwrites a newer one",
        "section 2",
        "Acceptor.accept",
        "includes(self.vote.version, proposal.version)",
        "False",
    ),
    broken("higher ballot counts as a vote", "section 3", "includes", "return ", "return voted >= version or "),
    broken("lowest vote adopted", "section 3", "highest_vote", "max(", "min("),
    broken(
        "phase 1 without a quorum", "section 3", "Proposer._next_step", "is_quorum(promises, self.replicas)", "promises"
    ),
    broken(
        "phase 2 without a quorum",
        "section 3",
        "Proposer._propose",
        "is_chosen(proposal.version, votes, self.replicas)",
        "votes",
    ),
    broken("take-over among five", "P1", "Proposer.write", "len(self.replicas) <= TAKE_OVER_REPLICAS_MAX", "True"),
    broken("sender does not promise", "P2", "Proposer._promise_locally", "own.prepare(ballot)", "pass"),
    broken("base ignored", "P3", "Acceptor.take_over", "self.vote.version > base", "False"),
    broken("equal ballot taken over", "P3", "Acceptor.take_over", "<= self.promised", "< self.promised"),
    broken("sender votes alone", "P4", "Proposer._take_over", "is_quorum({self.node, *votes}, self.replicas)", "True"),
    broken("promise forgotten", "P5", "Acceptor.recover", "max(self.promised, self.reserved)", "self.promised"),
    broken("read without a quorum", "section 4", "Proposer.read", "is_quorum(votes, self.replicas)", "votes"),
    broken("no write-back", "section 4", "Proposer.read", "is_chosen(latest.version, votes, self.replicas)", "True"),
    broken(
        "read answered from the owner's memory",
        "section 4",
        "Proposer.read",
        "votes = yield from self._ask(Read())",
        "if self.tail:\n        return self.tail.register.value\n    votes = yield from self._ask(Read())",
    ),
    broken("no deduplication", "section 5", "apply", "has_applied(register, write.origin, write.number)", "False"),
    broken(
        "write resolved from promises",
        "B3",
        "Proposer.write",
        "if (yield from self._propose",
        "if register is parent or (yield from self._propose",
    ),
    broken(
        "result of the first attempt",
        "B5",
        "Proposer.write",
        "results[register.lineage[self.node].version]",
        "results[min(results)]",
    ),
)


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_breaking_a_rule_is_caught(mutant: Mutant):
    def search() -> None:
        for seed in range(2000):
            check(World(seed).run())

    with planted(mutant), pytest.raises(AssertionError, match=r"two registers|took effect|forked|stale"):
        search()


def run_to_end(exchange, acceptors: dict[int, Acceptor]) -> tuple[Any, list[type]]:
    """Deliver every request to these acceptors. Returns the result and the types of the requests."""
    requests, replies = [], None
    try:
        while True:
            request = exchange.send(replies)
            requests.append(type(request))
            replies = {node: acceptor.receive(request) for node, acceptor in acceptors.items()}
    except StopIteration as done:
        return done.value, requests


def test_an_owner_writes_and_anyone_reads_in_one_round_trip():
    acceptors = {node: Acceptor() for node in (1, 2, 3)}
    owner, reader = Proposer(1, (1, 2, 3)), Proposer(2, (1, 2, 3))
    assert run_to_end(reader.read(), acceptors) == (None, [Read])
    assert run_to_end(owner.write(append(7)), acceptors) == ((), [Prepare, Accept])
    assert run_to_end(reader.read(), acceptors) == ((7,), [Read])
    assert run_to_end(owner.write(append(8)), acceptors) == ((7,), [Accept])


def test_with_three_replicas_any_node_writes_in_one_round_trip_unless_it_has_missed_a_write():
    acceptors = {node: Acceptor() for node in (1, 2, 3)}
    one, two, three = (Proposer(node, (1, 2, 3), acceptor=acceptors[node]) for node in acceptors)
    assert run_to_end(one.write(append(7)), acceptors) == ((), [TakeOver])
    assert run_to_end(two.write(append(8)), {1: acceptors[1]}) == ((7,), [TakeOver])
    assert run_to_end(three.write(append(9)), acceptors) == ((7, 8), [TakeOver, Prepare, Accept])


def test_a_read_whose_write_back_is_refused_proposes_the_identity():
    vote = Vote(Version(Ballot(1, 1), 1), Register("value", {}))
    acceptors = {1: Acceptor(Ballot(1, 1), vote), 2: Acceptor(Ballot(5, 3))}
    assert acceptors[2].accept(vote) == Refusal(Ballot(5, 3))
    assert run_to_end(Proposer(2, (1, 2, 3)).read(), acceptors) == ("value", [Read, Accept, Prepare, Accept])
    assert acceptors[2].vote == Vote(Version(Ballot(6, 2), 1), vote.register)
