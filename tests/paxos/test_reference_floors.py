"""Part 2 of the reference: tombstone collection, its floors, P6 and P7.

Each counterexample in its docstrings is a schedule that fails once the rule is removed. A random search then mixes
collection with crashes, resent writes and requests that arrive several lives of the key too late.
"""

import itertools
import random
from collections import Counter, defaultdict

import pytest
from harness.mutants import Mutant, planted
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
    Prepare,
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
@catches("P7", "applied to every write", PROPOSER + "write", "= own is None and", "= False and")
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


def send_take_over_and_crash(cluster, change, timestamp=0):
    """Return a request of node 3 that is still in flight after its restart."""
    write = cluster.write(3, change, timestamp)
    write.exchange.close()
    cluster.restart(3)
    return write.request


@catches("P6", "floor above the base", P6, "self.floors.version > base", "False", True)
@catches("P6", "time floor", P6, "self.floors.time > horizon.time", "False", False)
@pytest.mark.parametrize("has_base", [True, False])
def test_a_late_take_over_does_not_repeat_a_collected_write(has_base):
    cluster = Cluster()
    if has_base:
        cluster.write(1, delete).finish()
    cluster.collect_another_key((3,), round_=5)  # So node 3 will confirm a tombstone that it has never had.
    late = send_take_over_and_crash(cluster, append("a"), timestamp=7)
    if has_base:
        cluster.collection(1).finish()
    assert cluster.write(2, append("a"), timestamp=7).finish((1, 2)) == "a"
    cluster.write(2, delete).finish((1, 2))
    cluster.collection(2).finish()
    cluster.deliver(2, late)
    assert cluster.read(2).finish() is None


@catches("P6", "floor above the horizon", P6, "self.floors.version > horizon.version", "False")
def test_a_late_take_over_does_not_hide_a_collection_from_a_retry():
    cluster = Cluster()
    cluster.proposers[3].round = 4
    late = send_take_over_and_crash(cluster, append("b"))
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


@catches("P7", "no exemption", PROPOSER + "write", "= own is None and", "=")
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
    """A value lists its appends since the last delete, each as its token and the version that applied it.

    A late take-over needs many steps to do harm. So most calls run to their end at once, and every request can be
    delivered again at any later time.
    """

    def __init__(self, seed):
        super().__init__()
        self.rng = rng = random.Random(seed)
        self.reach, self.haste = rng.choice((0.7, 1, 1)), rng.choice((0.5, 1, 1))
        self.has_timestamps = rng.random() < 0.5
        self.calls = {}
        """By node: a call, and the function that checks its result. Collections are under negative numbers."""
        self.sent, self.lost_take_overs = [], []
        self.shunned = None
        """A restarted node that takes part only in collections, so that the others stay below its promise floor."""
        self.tokens = itertools.count(1)
        self.unanswered = []
        self.deletes = []
        """The versions at which a delete was evaluated."""
        self.votes = defaultdict(dict)
        self.values = {}
        """The value of every version that has had a vote."""
        self.chosen = {NO_VOTE.version: ()}
        self.counts = Counter()

    def run(self):
        weights = {
            self.call: 6,
            self.stall: 2,
            self.collect: 6,
            self.crash_in_a_call: 2,
            self.deliver_late: 2,
            self.raise_floors: 0.5,
            self.restart_any: 0.2,
        }
        for action in self.rng.choices(list(weights), list(weights.values()), k=60):
            action(self.rng.choice([node for node in self.proposers if node != self.shunned]))
        self.check_invariant()
        return self.counts

    # Actions.

    def call(self, node):
        if node not in self.calls:
            self.calls[node] = self.start_call(node, self.rng.choice(("read", "append", "delete", "delete")))
        self.advance(node)

    def stall(self, node):
        """Start an append that reaches one replica, whose reply is lost. A later `call` continues it."""
        if node not in self.calls:
            call, _ = self.calls[node] = self.start_call(node, "append")
            if isinstance(call.request, Prepare):
                call.step(self.reached())
            for target in self.reached()[:1]:
                self.deliver(target, call.request)

    def collect(self, node):
        if -node not in self.calls:
            if node == OUTSIDER or self.has_no_vote(node) or self.acceptors[node].vote.register.value is not None:
                return
            self.calls[-node] = self.collection(node), lambda _: None
        self.advance(-node)

    def crash_in_a_call(self, node):
        if self.shunned is None and node != OUTSIDER and node not in self.calls:
            self.raise_floors(node)
            call, _ = self.calls[node] = self.start_call(node, "append")
            if isinstance(call.request, TakeOver):
                self.lost_take_overs.append(call.request)
            self.restart_any(node)
            self.shunned = node
            if self.rng.random() < 0.5:
                self.raise_floors(node)

    def deliver_late(self, _):
        rng = self.rng
        for request in rng.sample(self.sent[-30:], min(3, len(self.sent))):
            self.deliver(rng.choice(ABC), request)
        for request in self.lost_take_overs[-2:]:
            if self.has_no_vote(node := rng.choice(ABC)) and request.proposal.version > self.acceptors[node].floors[0]:
                is_refused = isinstance(self.deliver(node, request), Refusal)
                self.counts["late take-overs refused" if is_refused else "late take-overs granted"] += 1
        if rng.random() < 0.2:
            self.shunned = None

    def raise_floors(self, node):
        if node != OUTSIDER:
            self.collect_another_key((node,), max(self.chosen).ballot.round + self.rng.randrange(12))

    def restart_any(self, node):
        if node in self.calls:
            self.calls.pop(node)[0].exchange.close()
        self.restart(node)

    # Calls.

    def start_call(self, node, kind):
        oldest = max(self.chosen)

        def check_read(value):
            recent = [each for version, each in self.chosen.items() if version >= oldest]
            assert (value or ()) in recent, "a read is stale"

        def check_append(value):
            self.counts["unknown" if value is UNKNOWN else "appends"] += 1
            assert value is UNKNOWN or oldest < value[-1][1] <= max(self.chosen), "a write is stale"

        def remove(value, version):
            self.deletes.append(version)
            return None, None

        def add(value, version):
            return ((*(value or ()), (token, version)),) * 2

        if kind != "append":
            return (self.read(node), check_read) if kind == "read" else (self.write(node, remove), lambda _: None)
        is_resend = self.has_timestamps and self.unanswered and self.rng.random() < 0.7
        token = self.unanswered.pop() if is_resend else next(self.tokens)
        if not is_resend:
            self.unanswered.append(token)
        return self.write(node, add, token if self.has_timestamps else 0), check_append

    def reached(self, is_collection=False):
        nodes = [node for node in self.rng.sample(ABC, 3) if is_collection or node != self.shunned]
        return [node for node in nodes if self.rng.random() < self.reach]

    def advance(self, number):
        call, check = self.calls[number]
        for _ in range(8):
            self.sent.append(call.request)
            call.step(self.reached(number < 0))
            self.count_votes()
            if call.request is None:
                del self.calls[number]
                check(call.result)
                return
            if self.rng.random() > self.haste:
                return

    def deliver(self, node, request):
        reply = super().deliver(node, request)
        self.counts["dropped"] += isinstance(request, Drop) and reply
        self.count_votes()
        return reply

    # Checks.

    def count_votes(self):
        for node, acceptor in self.acceptors.items():
            version, register = acceptor.vote
            votes = self.votes[version.ballot]
            if version != NO_VOTE.version and votes.get(node) is not acceptor.vote:
                votes[node], value = acceptor.vote, register.value or ()
                assert self.values.setdefault(version, value) == value, "a version has two registers"
                self.chosen |= {each: self.values[each] for each, _ in votes.values() if is_chosen(each, votes, ABC)}

    def check_invariant(self):
        """Every vote must descend from the chosen versions below it, and repeat none of their appends."""
        applied, low = {}, NO_VOTE.version
        for high, value in sorted(self.values.items()):
            assert len(dict(value)) == len(value), "a write took effect twice"
            assert all(applied.get(token, version) == version for token, version in value), "a write took effect twice"
            kept = tuple(entry for entry in value if entry[1] <= low)
            is_deleted = not kept and any(low < version <= high for version in self.deletes)
            assert kept == self.chosen[low] or is_deleted, "the history has forked"
            if high in self.chosen:
                applied, low = applied | dict(value), high


def test_collection_is_safe_with_crashes_and_late_take_overs():
    counts = Counter()
    for seed in range(1000):
        counts += RandomCluster(seed).run()
    for name in ("appends", "unknown", "dropped", "late take-overs refused", "late take-overs granted"):
        assert counts[name] > 50, counts


@pytest.mark.parametrize(
    ("where", "condition", "replacement"),
    [
        (P6, "self.floors.version > base", "False"),
        (P6, "self.floors.time > horizon.time", "False"),
        (ACCEPTOR + "_can_drop", "not self.is_busy", "True"),
        (PROPOSER + "write", "= own is None and", "= False and"),
    ],
    ids=["P6: base", "P6: time floor", "P7: busy", "P7: every write"],
)
def test_the_random_search_reaches_the_harm_of_a_broken_take_over(where, condition, replacement):
    def search():
        for seed in range(3000):
            RandomCluster(seed).run()

    mutant = Mutant(condition, "", f"paxoskv.{where}", condition, replacement)
    with planted(mutant), pytest.raises(AssertionError, match="took effect twice"):
        search()
