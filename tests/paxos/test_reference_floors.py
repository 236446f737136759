"""Part 2 of the reference: tombstone collection, its floors, P6 and P7.

Each counterexample in its docstrings is a schedule that fails once the rule is removed. A random search then mixes
collection with crashes, resent writes and requests that arrive several lives of the key too late.
"""

import itertools
import random
from collections import Counter, defaultdict
from contextlib import suppress

import pytest
from harness.rules import Rules

from paxoskv.paxos import reference
from paxoskv.paxos.reference import (
    NO_BALLOT,
    NO_VOTE,
    UNKNOWN,
    Ballot,
    CollectingAcceptor,
    CollectingProposer,
    Confirm,
    Drop,
    Floors,
    Refusal,
    TakeOver,
    Version,
    highest_floors,
    is_chosen,
)

ABC = (1, 2, 3)
OUTSIDER = 4
"""A node that coordinates writes, but is not a replica."""
ACCEPTOR = "paxos.reference:CollectingAcceptor."
PROPOSER = "paxos.reference:CollectingProposer."
P6 = ACCEPTOR + "may_have_dropped_unseen"
rules = Rules()
catches = rules.catches


def append(token):
    return lambda value, version: ((value or "") + token,) * 2


def delete(value, version):
    return None, None


class Call:
    """An exchange in progress. The caller decides which acceptors each of its requests reaches."""

    def __init__(self, cluster, exchange):
        self.cluster, self.exchange = cluster, exchange
        self.request, self.result = next(exchange), None

    def step(self, nodes):
        replies = {node: self.cluster.deliver(node, self.request) for node in nodes}
        if isinstance(self.request, Confirm | Drop):
            replies = [node for node in nodes if replies[node]]
        try:
            self.request = self.exchange.send(replies)
        except StopIteration as done:
            self.request, self.result = None, done.value

    def finish(self, nodes=ABC):
        for _ in range(10):
            self.step(nodes)
            if self.request is None:
                return self.result
        raise TimeoutError


class Cluster:
    def __init__(self):
        self.acceptors = {node: CollectingAcceptor() for node in ABC}
        self.proposers = {node: CollectingProposer(node, ABC, 0, self.acceptors.get(node)) for node in (*ABC, OUTSIDER)}
        self.stored_promises = dict.fromkeys(ABC, NO_BALLOT)
        """A promise to the node's own take-over is stored only with the acceptor's next change."""

    def deliver(self, node, request):
        acceptor = self.acceptors[node]
        before = acceptor.promised, acceptor.vote
        if isinstance(request, Confirm):
            reply = acceptor.confirm(request.version)
        else:
            reply = acceptor.drop(request.tombstone) if isinstance(request, Drop) else acceptor.receive(request)
        if (acceptor.promised, acceptor.vote) != before:
            self.stored_promises[node] = acceptor.promised
        return reply

    def restart(self, node):
        if own := self.acceptors.get(node):
            own.promised = max(self.stored_promises[node], own.vote.version.ballot)
            own.recover()
        self.proposers[node] = CollectingProposer(node, ABC, self.proposers[node].last_number, own)

    def write(self, node, change, timestamp=0):
        return Call(self, self.proposers[node].write(change, timestamp))

    def read(self, node):
        return Call(self, self.proposers[node].read())

    def collection(self, node):
        return Call(self, reference.collect(self.acceptors[node].vote, ABC))

    def collect_another_key(self, nodes, round_, time=0):
        for node in nodes:
            acceptor = self.acceptors[node]
            acceptor.floors = highest_floors(acceptor.floors, Floors(Version(Ballot(round_, 3), 9), time))

    def has_no_vote(self, *nodes):
        return all(self.acceptors[node].vote == NO_VOTE for node in nodes)


# Collection.


def test_a_collected_key_leaves_only_floors_and_can_be_written_again_in_one_round():
    cluster = Cluster()
    cluster.write(1, append("a"), timestamp=7).finish()
    cluster.write(1, delete).finish()
    cluster.collection(1).finish()
    for acceptor in cluster.acceptors.values():
        assert (acceptor.promised, acceptor.vote) == (NO_BALLOT, NO_VOTE)
        assert acceptor.floors == Floors(Version(Ballot(1, 1), 2), 7)
    write = cluster.write(2, append("b"), timestamp=8)
    write.step(ABC)
    assert write.result == "b"


@catches(
    "section 6", "a majority confirms", "paxos.reference:collect", "all(node in confirmed", "any(node in confirmed"
)
def test_a_replica_that_missed_the_delete_does_not_bring_the_value_back():
    cluster = Cluster()
    cluster.write(1, append("a")).finish()
    cluster.write(1, delete).finish((1, 2))
    cluster.collection(1).finish()
    assert cluster.read(3).finish((2, 3)) is None


@catches("section 6", "no floor", ACCEPTOR + "is_below_floors", "version <= self.floors.version", "False")
def test_a_delayed_accept_does_not_bring_the_value_back():
    cluster = Cluster()
    cluster.write(1, append("a")).finish()
    write = cluster.write(1, append("b"))
    delayed = write.request
    write.finish()
    cluster.write(1, delete).finish()
    cluster.collection(1).finish()
    cluster.deliver(3, delayed)
    assert cluster.read(3).finish() is None


@catches("A1", "a later promise is dropped", ACCEPTOR + "_can_drop", "self.promised == version.ballot", "True")
def test_a_promise_that_follows_the_confirmation_is_kept():
    cluster = Cluster()
    cluster.write(1, delete).finish()
    collection = cluster.collection(1)
    collection.step(ABC)
    write = cluster.write(OUTSIDER, append("b"))
    write.step(ABC)
    collection.finish()
    cluster.write(1, append("a")).finish()
    write.finish()
    assert cluster.read(2).finish() == "ab"


@catches("section 4", "floors ignored in a read", PROPOSER + "_is_outdated", "< highest <=", "> highest <=")
def test_a_read_does_not_write_back_a_value_that_a_collected_tombstone_has_replaced():
    cluster = Cluster()
    cluster.write(1, append("a")).finish()
    cluster.write(1, delete).finish((1, 2))
    read = cluster.read(3)
    stale = cluster.deliver(3, read.request)
    cluster.read(1).finish((1, 3))  # This brings the tombstone to node 3.
    collection = cluster.collection(1)
    collection.step(ABC)
    collection.step((2,))
    read.request = read.exchange.send({3: stale, 2: cluster.deliver(2, read.request)})
    assert read.finish() is None


def retry_after_a_collection(node):
    """The node's write takes effect without its knowledge. Node 2 deletes the key, and tries to collect it."""
    cluster = Cluster()
    write = cluster.write(node, append("a"))
    if node == OUTSIDER:
        write.step(ABC)
    cluster.deliver(2, write.request)
    assert cluster.write(2, append("b")).finish() == "ab"
    cluster.write(2, delete).finish()
    cluster.collection(2).finish()
    write.step(())
    return write.finish(), cluster.read(2).finish()


@catches("B6", "no horizon", PROPOSER + "write", "first_sent <= parent.horizon.version.ballot", "False")
@catches("P7", "applied to every write", PROPOSER + "write", "first_sent is None or own is not None", "True")
def test_a_write_whose_lineage_entry_was_collected_is_not_applied_again():
    assert retry_after_a_collection(OUTSIDER) == (UNKNOWN, None)


@catches("R10", "no time floor", "paxos.reference:apply_copy", "timestamp <= register.horizon.time", "False")
def test_a_second_copy_of_a_collected_write_is_not_applied():
    cluster = Cluster()
    cluster.write(1, append("a"), timestamp=7).finish()
    cluster.write(1, delete).finish()
    cluster.collection(1).finish()
    assert cluster.write(2, append("a"), timestamp=7).finish() is UNKNOWN
    assert cluster.read(2).finish() is None


# P6 and P7.


def overtake_a_take_over(cluster):
    """Node 3 sends a take-over and crashes. Its write is resent, deleted and collected before the request arrives."""
    write = cluster.write(3, append("a"), timestamp=7)
    late = write.request
    write.exchange.close()
    cluster.restart(3)
    assert cluster.write(2, append("a"), timestamp=7).finish((1, 2)) == "a"
    cluster.write(2, delete).finish((1, 2))
    cluster.collect_another_key((3,), round_=5)
    cluster.collection(2).finish()
    if not cluster.has_no_vote(*ABC) or late.proposal.version <= cluster.acceptors[2].floors.version:
        pytest.fail("the schedule does not reach P6")
    cluster.deliver(2, late)
    return cluster.read(2).finish()


@catches("P6", "floor above the base", P6, "self.floors.version > base", "False")
def test_a_late_take_over_of_a_tombstone_does_not_repeat_a_collected_write():
    cluster = Cluster()
    cluster.write(1, delete).finish()
    collection = cluster.collection(1)
    collection.step(ABC)
    cluster.collect_another_key((3,), round_=5)
    write = cluster.write(3, append("a"), timestamp=7)
    late = write.request
    write.exchange.close()
    cluster.restart(3)
    collection.finish()
    assert cluster.write(2, append("a"), timestamp=7).finish((1, 2)) == "a"
    cluster.write(2, delete).finish((1, 2))
    cluster.collection(2).finish()
    cluster.deliver(2, late)
    assert cluster.read(2).finish() is None


@catches("P6", "time floor", P6, "self.floors.time > horizon.time", "False")
def test_a_late_take_over_of_a_new_key_does_not_repeat_a_collected_write():
    cluster = Cluster()
    cluster.collect_another_key((3,), round_=5)
    assert overtake_a_take_over(cluster) is None


@catches("P6", "floor above the horizon", P6, "self.floors.version > horizon.version", "False")
def test_a_late_take_over_does_not_hide_a_collection_from_a_retry():
    cluster = Cluster()
    cluster.proposers[3].round = 4
    write = cluster.write(3, append("b"))
    late = write.request
    write.exchange.close()
    cluster.restart(3)
    write = cluster.write(OUTSIDER, append("a"))
    write.step((1, 2))
    cluster.deliver(2, write.request)
    assert cluster.write(2, append("c")).finish((1, 2)) == "ac"
    cluster.write(2, delete).finish((1, 2))
    cluster.collect_another_key((3,), round_=2)
    cluster.collection(2).finish()
    cluster.deliver(2, late)
    write.step(())
    assert write.finish() is UNKNOWN
    assert cluster.read(2).finish() is None


@catches("P7", "first ballot kept", PROPOSER + "write", "first_sent is None or own is not None", "first_sent is None")
def test_a_take_over_that_a_floor_refuses_has_a_known_outcome():
    cluster = Cluster()
    cluster.collect_another_key((2, 3), round_=5)
    assert cluster.write(1, append("a")).finish() == "a"


@catches("P7", "confirmed while busy", ACCEPTOR + "_can_drop", "not self.is_busy", "True")
def test_the_sender_of_a_take_over_keeps_its_lineage_entry_from_being_collected():
    assert retry_after_a_collection(1) == ("a", None)


test_mutant = rules.mutant_test()


# Random search.


class RandomCluster(Cluster):
    """A value lists its appends since the last delete, each as its token and the version that applied it."""

    def __init__(self, seed):
        super().__init__()
        self.rng = rng = random.Random(seed)
        self.reach, self.haste, self.resends = rng.choice((0.7, 0.95)), rng.choice((0.5, 0.9)), rng.choice((0, 0.6))
        self.calls = {}
        """By node: a call, and the function that checks its result. Collections are under negative numbers."""
        self.delayed = []
        self.shunned = None
        """A restarted node that takes part only in collections, so that the others stay below its promise floor."""
        self.tokens = itertools.count(1)
        self.unanswered = []
        self.deletes = []
        """The versions at which a delete was evaluated."""
        self.applied = {}
        self.votes = defaultdict(dict)
        self.chosen = {NO_VOTE.version: ()}
        self.counts = Counter()

    def run(self):
        actions = (self.proceed, self.start_collection, self.deliver_late, self.crash, self.raise_floors)
        for action in self.rng.choices(actions, (20, 15, 3, 1, 1), k=120):
            action(self.rng.choice(ABC))
        self.check_chain()
        return self.counts

    def proceed(self, _):
        node = self.rng.choice([node for node in self.proposers if node != self.shunned])
        if node not in self.calls:
            if node != OUTSIDER and self.rng.random() < 0.2:
                self.raise_floors(node)
            self.calls[node] = self.start_call(node)
        if self.shunned is None and self.rng.random() < 0.3:
            self.delayed.append(self.calls[node][0].request)
            self.crash(node)
        else:
            self.advance(node)

    def start_call(self, node):
        rng, oldest = self.rng, max(self.chosen)

        def check_read(value):
            recent = [each for version, each in self.chosen.items() if version >= oldest]
            assert (value or ()) in recent, "a read is stale"

        def check_append(value):
            self.counts["unknown" if value is UNKNOWN else "appends"] += 1
            if value is not UNKNOWN:
                assert oldest < value[-1][1] <= max(self.chosen), "a write is stale"
                self.check_applied_once(value)

        def remove(value, version):
            self.deletes.append(version)
            return None, None

        kind = rng.random()
        if kind < 0.2:
            return self.read(node), check_read
        if kind < 0.6:
            return self.write(node, remove), lambda _: None
        token = self.unanswered.pop() if self.unanswered and rng.random() < self.resends else next(self.tokens)
        self.unanswered.append(token)

        def add(value, version):
            return ((*(value or ()), (token, version)),) * 2

        return self.write(node, add, token if self.resends else 0), check_append

    def start_collection(self, node):
        if -node not in self.calls:
            vote = self.acceptors[node].vote
            if vote == NO_VOTE or vote.register.value is not None:
                return
            self.calls[-node] = self.collection(node), lambda _: None
        self.advance(-node)

    def advance(self, number):
        call, check = self.calls[number]
        while call.request is not None:
            self.delayed.append(call.request)
            nodes = [node for node in ABC if node != self.shunned or number < 0]
            call.step([node for node in nodes if self.rng.random() < self.reach])
            self.count_votes()
            if call.request is not None and self.rng.random() > self.haste:
                return
        del self.calls[number]
        check(call.result)

    def deliver(self, node, request):
        reply = super().deliver(node, request)
        self.counts["dropped"] += isinstance(request, Drop) and reply
        self.count_votes()
        return reply

    def deliver_late(self, node):
        requests = self.delayed[-40:]
        if self.rng.random() < 0.5:
            requests = [request for request in self.delayed if isinstance(request, TakeOver)][-10:]
        if self.rng.random() < 0.3:
            self.shunned = None
        for request in self.rng.sample(requests, min(6, len(requests))):
            if isinstance(request, TakeOver) and self.has_no_vote(node):
                is_refused = isinstance(self.deliver(node, request), Refusal)
                self.counts["late take-overs refused" if is_refused else "late take-overs granted"] += 1
            else:
                self.deliver(node, request)

    def crash(self, node):
        """Abandon the node's call, and usually restart the node."""
        with suppress(KeyError):
            self.calls.pop(node)[0].exchange.close()
        if self.rng.random() < 0.8:
            self.restart(node)
            if self.shunned is None and node != OUTSIDER:
                self.shunned = node

    def raise_floors(self, node):
        self.collect_another_key((node,), max(self.chosen).ballot.round + self.rng.randrange(8))

    def count_votes(self):
        for node, acceptor in self.acceptors.items():
            version = acceptor.vote.version
            votes = self.votes[version.ballot]
            if version != NO_VOTE.version and votes.get(node) != acceptor.vote:
                votes[node] = acceptor.vote
                for version, register in votes.values():
                    if is_chosen(version, votes, ABC):
                        value = register.value or ()
                        assert self.chosen.setdefault(version, value) == value, "a version has two registers"

    def check_applied_once(self, value):
        for token, version in value:
            assert self.applied.setdefault(token, version) == version, "a write took effect twice"

    def check_chain(self):
        for (low, before), (high, after) in itertools.pairwise(sorted(self.chosen.items())):
            self.check_applied_once(after)
            kept = tuple(entry for entry in after if entry[1] <= low)
            is_deleted = not kept and any(low < version <= high for version in self.deletes)
            assert kept == before or is_deleted, "the history has forked"


@pytest.mark.extended
def test_collection_is_safe_with_crashes_and_late_take_overs():
    counts = Counter()
    for seed in range(400):
        counts += RandomCluster(seed).run()
    for name in ("appends", "unknown", "dropped", "late take-overs refused", "late take-overs granted"):
        assert counts[name] > 50, counts
