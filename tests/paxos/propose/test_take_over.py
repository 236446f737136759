"""A schedule for each rule of the take-over (protocol.md section 3). Each fails with its mutants."""

import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.mutants import FORWARDS_RAISED_BALLOT
from harness.rules import Rules

from paxoskv.core.errors import OutcomeUnknown, Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, OK, PUT, TAKE, Operation
from paxoskv.core.retry import TIMESTAMP_MAX
from paxoskv.paxos import register as registers
from paxoskv.paxos.ballot import STEP_BITS, make_ballot
from paxoskv.paxos.messages import GcRequest, Promised, Proposals, Reserved, SyncPage, TakeOver
from paxoskv.paxos.propose.evaluate import Draft
from paxoskv.wire import paxos

ABC = (1, 2, 3)
TAKE_OVERS = "paxos.propose.take_over:TakeOvers."
ACCEPTOR = "paxos.acceptor:Acceptor."
REFUSE = ACCEPTOR + "_refuse_take_overs"
ROUNDS = "paxos.propose.rounds:Rounds."
KEY_STATE = "paxos.propose.key_state:KeyState."
RECOVERY = "paxos.recovery:Recovery."
rules = Rules()
catches = rules.catches


def reserve(cluster, nodes):
    """A node's first write prepares, and reserves ballots meanwhile."""
    for node in nodes:
        cluster.put((node, *[other for other in cluster.up if other != node]), b"", b"%d %f" % (node, cluster.now))
        cluster.run_among(seconds=0.02)


def owned_by(node, nodes=3):
    """Return a cluster in which the node has written `a`, and every node can take keys over."""
    cluster = MovingCluster(nodes, take_over=True)
    reserve(cluster, cluster.up)
    cluster.put((node, *[other for other in cluster.up if other != node]), b"a")
    cluster.run_among(seconds=0.02)
    return cluster


def append(cluster, node, value, key=KEY):
    operation = Operation(APPEND, key, value, deadline=cluster.now + 5)
    cluster.submit(node, operation)
    return operation


def append_among(cluster, nodes, value):
    assert cluster.call(nodes, APPEND, value).status == OK


def vote_at(cluster, sender, peer):
    """Let only this peer receive the sender's request. Its reply is lost."""
    cluster.deliver(cluster.of(sender, peer, TakeOver)[0])
    cluster.commit(peer)
    cluster.packets.clear()


def bounce(cluster, node):
    """Restart a node, without any peer learning its reservation."""
    for number in cluster.up:
        cluster.engine(number).proposer.take_overs.peer_reservations.clear()
    cluster.crash(node)
    cluster.restart(node)
    cluster.packets = [packet for packet in cluster.packets if type(packet.message) is not Reserved]


def assert_one_round(cluster, node, key, peers):
    """A write must finish with one request to each peer, and one commit on each node."""
    operation = append(cluster, node, b"x", key)
    for peer in peers:
        [packet] = cluster.of(node, peer)
        assert type(packet.message) is TakeOver
        cluster.deliver(packet)
        assert cluster.commit(peer)
    assert not cluster.nodes[node].disk.queued
    for peer in peers:
        cluster.deliver(*cluster.of(peer, node))
    assert operation.done == (len(peers) > 1)
    assert cluster.commit(node)
    assert cluster.result(operation).status == OK
    assert not cluster.nodes[node].disk.queued
    assert cluster.record(node, key).owned
    cluster.packets.clear()


# What a take-over is for.


@pytest.mark.parametrize("key", [KEY, b"new"])
@pytest.mark.parametrize("node", [2, 3])
def test_any_node_writes_in_one_round_trip(node, key):
    cluster = owned_by(1)
    assert_one_round(cluster, node, key, [peer for peer in ABC if peer != node])
    assert cluster.get(ABC, key) == (b"ax" if key == KEY else b"x")


def test_a_restarted_node_writes_in_one_round_trip():
    cluster = owned_by(1)
    cluster.crash(1)
    cluster.restart(1)
    reserve(cluster, [1])
    assert_one_round(cluster, 1, KEY, (2, 3))


def test_a_survivor_writes_in_one_round_trip():
    cluster = owned_by(1)
    cluster.crash(1)
    reserve(cluster, [2])
    assert_one_round(cluster, 2, KEY, (3,))


def test_a_new_member_writes_in_one_round_trip():
    cluster = owned_by(1)
    cluster.begin_move(ABC, (2, 3, 4))
    cluster.finish_move((2, 3, 4, 1))
    reserve(cluster, [4])
    cluster.packets.clear()
    assert_one_round(cluster, 4, KEY, (2, 3))


def test_a_single_node_writes_a_new_key_with_one_commit():
    cluster = owned_by(1, nodes=1)
    operation = append(cluster, 1, b"x", b"new")
    cluster.commit(1)
    assert cluster.result(operation).status == OK


def test_the_reservation_is_extended_before_it_runs_out():
    cluster = owned_by(1)
    prepares = [cluster.engine(node).proposer.counters["prepares"] for node in ABC]
    for _ in range(50):
        for nodes in ((2, 1, 3), ABC):
            cluster.put(nodes, b"b")
            cluster.run_among(seconds=0.01)
    assert [cluster.engine(node).proposer.counters["prepares"] for node in ABC] == prepares


def test_a_hung_local_disk_does_not_delay_a_take_over():
    cluster = owned_by(1)
    operation = append(cluster, 2, b"x")
    for peer in (1, 3):
        cluster.deliver(*cluster.of(2, peer))
        cluster.commit(peer)
        cluster.deliver(*cluster.of(peer, 2))
    assert cluster.result(operation).status == OK


def test_without_the_feature_a_node_sends_and_stores_only_what_release_0_2_0_knows():
    cluster = MovingCluster()
    reserve(cluster, ABC)
    append(cluster, 1, b"x")
    assert {type(packet.message) for packet in cluster.packets} == {Proposals}
    assert {type(paxos.CODEC.decode(entry)) for row in cluster.nodes[1].disk.rows for entry in row} == {Proposals}
    page = SyncPage(1, b"", (), (), (), (), None, 0)
    assert paxos.CODEC.encode(page)[0] == 0x90 + 12  # The length of its array.
    assert paxos.CODEC.decode(paxos.CODEC.encode(page)) == page


def test_without_a_connected_peer_a_write_fails_definitely():
    cluster = owned_by(1)
    cluster.engine(1).proposer.take_overs.peer_reservations.clear()
    cluster.crash(2)
    cluster.crash(3)
    assert not cluster.engine(1).context.promise_floor, "the reservation is still usable"
    operation = append(cluster, 1, b"x", b"new")
    cluster.run_among((1,), 6.0, until=lambda: operation.done)
    assert cluster.result(operation).status == Unavailable.status


def test_writes_that_a_crashed_node_misses_are_repaired_without_a_new_ballot():
    cluster = owned_by(1)
    cluster.put((2, 1, 3), b"old", b"other")
    cluster.crash(1)
    versions = {key: cluster.put((2, 3), b"new", key) for key in (KEY, b"other")}
    cluster.restart(1)
    cluster.run_among(seconds=2.0)
    assert {key: cluster.record(1, key).accepted for key in versions} == versions


@catches("P7", "no exemption", KEY_STATE + "become_owner", "base, self.taken_over_by)", "base)")
def test_a_node_that_has_missed_the_announcement_of_a_floor_inserts_with_a_known_outcome():
    cluster = MovingCluster(4, 3, take_over=True, sweeps=True, capacity=Capacity(tombstones=1))
    elsewhere = key_where(cluster.map(1), lambda nodes, home: 1 not in nodes)
    shared = key_where(cluster.map(1), lambda nodes, home: 1 in nodes)
    cluster.put((1, 2, 3, 4), b"", b"{%s}warm" % shared)
    for node in cluster.up:
        cluster.engine(node).proposer.take_overs.peer_reservations.clear()
    for peer in (2, 3, 4):
        cluster.cut(1, peer)
    cluster.put((2, 3, 4), b"x", elsewhere)
    cluster.call((2, 3, 4), DELETE, None, elsewhere)
    cluster.run_among((2, 3, 4), 30.0, until=lambda: all(cluster.engine(node).acceptor.floor for node in (2, 3, 4)))
    assert cluster.engine(2).acceptor.floor
    for peer in (2, 3, 4):
        cluster.connect(1, peer)
    cluster.put((1, 2, 3, 4), b"x", shared)


def test_an_owner_learns_a_promise_floor_from_one_refusal():
    cluster = owned_by(1)
    cluster.put(ABC, b"old", b"other")
    bounce(cluster, 2)
    for key in (KEY, b"other"):
        version = cluster.put(ABC, b"new", key)
        cluster.run_among(seconds=0.02)
    assert cluster.engine(1).proposer.counters["preemptions"] == 1
    assert cluster.record(2, b"other").accepted == version


# Why it is safe.


@catches("P1", "five replicas", TAKE_OVERS + "_is_possible", "len(group.nodes) <= _REPLICAS_MAX", "True")
def test_two_of_five_replicas_do_not_take_a_key_over():
    cluster = owned_by(3, nodes=5)
    append_among(cluster, (3, 4, 5), b"b")
    append(cluster, 1, b"c")
    cluster.run_among((1, 2), 0.05)
    cluster.run_among()
    assert cluster.get(ABC) == b"abc"


@catches("P1", "during a move", TAKE_OVERS + "_is_possible", "not group.is_joint", "True")
def test_new_replicas_do_not_take_a_key_over_during_a_move():
    cluster = MovingCluster(1, take_over=True)
    cluster.put((1,), b"a")
    cluster.begin_move((1,), ABC)
    cluster.put((3, 2, 1), b"", b"other", drop=SyncPage)
    append(cluster, 3, b"b")
    cluster.run_among((2, 3), 0.05, drop=SyncPage)
    cluster.run_among()
    assert cluster.get(ABC) == b"ab"


@catches(
    "P1", "a joining peer", "paxos.acceptor_service:AcceptorService._may_vote", "type(message) is not TakeOver", "1"
)
def test_a_joining_peer_does_not_vote_for_a_take_over():
    cluster = owned_by(1)
    cluster.engine(3).context.joining = True
    cluster.engine(3).bootstrap._cursor = None  # It has copied all promises, but not the disputed values.
    append(cluster, 2, b"b")
    cluster.deliver(*cluster.of(2, 3))
    assert not cluster.nodes[3].disk.queued


@catches("P2", "uncommitted base", TAKE_OVERS + "promise_locally", "record.prior is not None", "False")
def test_a_take_over_does_not_reveal_an_uncommitted_vote():
    cluster = owned_by(1)
    append(cluster, 1, b"b")
    cluster.deliver(*cluster.of(1, 2))
    append(cluster, 2, b"c")
    assert not cluster.of(2, 3, TakeOver)


def test_replay_does_not_cast_a_vote_that_the_local_promise_has_refused():
    cluster = owned_by(1)
    cluster.put(ABC, b"", b"other")
    cluster.run_among(seconds=0.02)
    append(cluster, 2, b"c")
    vote_at(cluster, 2, 3)
    cluster.submit(1, *[Operation(APPEND, key, b"b") for key in (KEY, b"other")])
    cluster.deliver(*cluster.of(1, 2))
    cluster.commit(2)
    bounce(cluster, 2)
    assert registers.user_view(cluster.record(2).register)[0] == b"a"


@catches("P2", "promise not journaled", TAKE_OVERS + "promise_locally", "self._durability.journal_later", "id")
def test_a_replay_restores_the_local_promise_once_a_later_row_is_committed():
    cluster = owned_by(1)
    append(cluster, 2, b"c")
    promised = cluster.record(2).promised
    cluster.packets.clear()
    cluster.put((1, 2), b"", b"other")
    bounce(cluster, 2)
    assert cluster.record(2).promised == promised


@catches("P3", "base ignored", REFUSE, "record.accepted > base", "False")
@catches("P4", "own vote first", ROUNDS + "flush", "elif len(outbox.group.nodes) == 1:", "else:")
def test_a_sender_that_has_missed_a_write_does_not_replace_it():
    cluster = owned_by(1)
    append_among(cluster, (1, 3), b"b")
    append_among(cluster, (2, 3), b"c")
    assert cluster.get(ABC) == b"abc"


@catches("P3", "refused vote journaled", "paxos.acceptor:Acceptor.screen", "(request, refusals)", "(request, ())")
def test_a_refused_take_over_stays_refused_after_a_replay():
    cluster = owned_by(1)
    append_among(cluster, (1, 3), b"b")
    cluster.submit(2, *[Operation(APPEND, key, b"c") for key in (KEY, b"other")])
    vote_at(cluster, 2, 3)
    cluster.crash(2)
    bounce(cluster, 3)
    assert cluster.get((3, 1)) == b"ab"


@catches("P3", "equal ballot", REFUSE, "<= record.promised", "< record.promised", False)
@catches("P3", "equal version", REFUSE, " and record.register == registers[index]", "", True)
@pytest.mark.parametrize("has_voted", [False, True])
def test_a_ballot_from_before_the_senders_restart_is_refused(has_voted):
    """Both peers promised it, but the sender's own promise never reached its disk."""
    cluster = owned_by(1)
    ballot = make_ballot(2, 2)
    register = registers.decode(cluster.record(3).register)
    register.value = b"old"
    accept = ((KEY,), (ballot << STEP_BITS | 1,), (registers.encode(register),)) if has_voted else ((), (), ())
    cluster.engine(3).receive(2, [Proposals(0, (KEY,), (ballot,), (0,), *accept)], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    cluster.packets.clear()
    append(cluster, 2, b"new")
    cluster.deliver(*cluster.of(2, 3, TakeOver))
    [reply] = cluster.of(3, 2) or [None]
    assert reply is not None
    assert reply.message.exceptions
    assert not cluster.engine(3).acceptor.conflicts, "this happens without any damage"


def test_a_repeated_take_over_is_acknowledged():
    cluster = owned_by(1)
    operation = append(cluster, 2, b"b")
    vote_at(cluster, 2, 3)
    cluster.run_among((2, 3), until=lambda: operation.done)
    assert cluster.result(operation).version == make_ballot(2, 2) << STEP_BITS | 1


@catches("P4", "second step", "paxos.propose.proposer:Proposer._ensure_capacity", "state.is_unconfirmed", "False", 2)
@catches("P4", "resent as an Accept", "paxos.propose.batch:ProposalBatch.unchosen", "self.unconfirmed)", "None)", 1)
@pytest.mark.parametrize("writes", [0, 1, 2])
def test_an_unanswered_take_over_is_followed_by_nothing_unconditional(writes):
    cluster = owned_by(1)
    append_among(cluster, (1, 3), b"b")
    append(cluster, 2, b"c")
    cluster.packets.clear()
    if writes == 2:
        append(cluster, 2, b"d")
    elif writes == 0:
        cluster.run_among((2,), 0.2)
    cluster.run_among((2, 3))
    assert cluster.get(ABC) == (b"abcd" if writes == 2 else b"abc")


def lose_promise(checkpoint=False):
    """Node 2 takes the key over with node 3's vote, and loses its own promise in a crash."""
    cluster = owned_by(1)
    if checkpoint:
        cluster.checkpoint(2)
    append(cluster, 2, b"c")
    vote_at(cluster, 2, 3)
    bounce(cluster, 2)
    return cluster


@catches("P5", "floor ignored", ACCEPTOR + "screen", "if self.promise_floor and", "if False and", False)
@catches("P5", "not replayed", RECOVERY + "_replay_next", "acceptor.raise_promise_floor(message.ballot)", "0", False)
@catches("P5", "not checkpointed", RECOVERY + "begin_checkpoint", ", self._acceptor.reserved)", ")", True)
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_restarted_sender_keeps_the_promise_that_it_has_lost(checkpoint):
    cluster = lose_promise(checkpoint)
    append_among(cluster, (1, 2), b"b")
    assert cluster.get((3, 2)) == b"ab"


@catches("P5", "uncommitted", TAKE_OVERS + "promise_locally", "self._pending_row <= acceptor.store.durable", "True")
@catches("P5", "unreserved", TAKE_OVERS + "promise_locally", "ballot < self.limit", "True")
def test_a_take_over_waits_for_its_reservation():
    cluster = MovingCluster(take_over=True)
    cluster.put(ABC, b"a")
    cluster.run_among(seconds=0.02)
    append(cluster, 2, b"", b"other")
    append(cluster, 2, b"c")
    assert not cluster.of(2, 3, TakeOver)


@catches("P5", "Prepare below the floor", ACCEPTOR + "prepare", "if ballot <= floor:", "if False:")
@catches(
    "P5",
    "Prepare journaled",
    "paxos.acceptor_service:AcceptorService._apply",
    "without_prepares(message, promises.refusals)",
    "message",
)
def test_a_restarted_sender_promises_no_ballot_that_it_may_have_used():
    cluster = lose_promise()
    low, high = make_ballot(2, 2), make_ballot(1000, 1)
    cluster.engine(2).receive(1, [Proposals(0, (KEY, b"other"), (low, high), (0, 0), (), (), ())], cluster.now)
    cluster.end_iteration(2)
    cluster.commit(2)
    [reply] = cluster.of(2, 1, Promised)
    assert [refusal.key for refusal in reply.message.exceptions] == [KEY]
    bounce(cluster, 2)
    assert (cluster.record(2).promised, cluster.record(2, b"other").promised) == (make_ballot(1, 1), high)


@catches("P5", "not in the page", "paxos.move.source:PageSource._build", "=self._acceptor.promise_floor", "=0", False)
@catches("P5", "not installed", "paxos.move.sync:Sync._install", "acceptor.raise_promise_floor", "id", False)
@catches("P5", "page not replayed", RECOVERY + "_replay_next", "floor(message.promise_floor)", "floor(0)", True)
@pytest.mark.parametrize("restarts", [False, True])
def test_the_successor_of_a_restarted_sender_keeps_its_promise(restarts):
    cluster = lose_promise()
    cluster.take_over = False  # Node 4 gets no promise floor from a reservation of its own.
    cluster.begin_move((2, 1), (1, 3, 4))
    cluster.finish_move((4, 1, 2))
    cluster.engine(3).offer_map(cluster.map(4), cluster.now)
    cluster.end_iteration(3)
    cluster.engine(1).context.promise_floor = 0  # Safety must not depend on what a proposer has heard.
    if restarts:
        bounce(cluster, 4)
    assert cluster.engine(4).acceptor.promise_floor >= cluster.engine(2).acceptor.promise_floor > 0
    append_among(cluster, (1, 4), b"b")
    assert cluster.get((3, 4)) == b"ab"


@catches("P6", "floor", REFUSE, "self.floor > request.floor", "False", "floor")
@catches("P6", "time floor", REFUSE, "self.time_floor > request.time_floor", "False", "time_floor")
@pytest.mark.parametrize("name", ["floor", "time_floor"])
def test_a_new_key_starts_from_the_floors_of_its_voter(name):
    """Otherwise it would not show that it may have lost a deduplication entry (B6) or a result (R10)."""
    cluster = owned_by(1)
    floor = 1 << STEP_BITS | 1  # Below every ballot of round 1.
    setattr(cluster.engine(3).acceptor, name, floor)
    for key in (b"new", b"next"):
        assert cluster.call((2, 3), PUT, b"x", key).status == OK
        register = cluster.record(3, key).register
        assert (
            registers.decode(register).horizon if name == "floor" else registers.highest_timestamp(register)
        ) == floor
    assert cluster.engine(2).proposer.counters["preemptions"] == 1


def collect(cluster, nodes, key):
    """Run until none of the nodes has a record of the key."""
    cluster.run_among(nodes, 60.0, until=lambda: not any(cluster.record(node, key).promised for node in nodes))
    assert not any(cluster.record(node, key).promised for node in nodes)


@catches("P6", "a base hides the floor", REFUSE, "self.floor > base if base", "False if base", False)
@catches(
    "P6", "the request's floor covers a base", REFUSE, "self.floor > base if base", "has_higher_floor if base", True
)
@pytest.mark.parametrize("knows_floors", [False, True])
def test_a_late_take_over_does_not_build_on_a_vote_from_before_a_collected_tombstone(knows_floors):
    """The sender loses its promise, so the key's next life is written, deleted and collected below that ballot."""
    cluster = MovingCluster(take_over=True, sweeps=True, capacity=Capacity(tombstones=1))
    key = key_where(cluster.map(1), lambda nodes, home: home == 1)
    reserve(cluster, ABC)
    cluster.put(ABC, b"", key)
    cluster.call(ABC, DELETE, None, key)
    cluster.run_among(seconds=0.02)
    # Other keys have raised node 3's floors, and with them the ballot of its take-over.
    floor = make_ballot(5, 1) << STEP_BITS
    if knows_floors:
        cluster.engine(3).proposer.take_overs.note_floors(floor, TIMESTAMP_MAX)
    cluster.engine(3).context.note_floor(make_ballot(5, 1))
    append(cluster, 3, b"late", key)
    [late] = cluster.of(3, 2, TakeOver)
    assert late.message.bases != (0,)
    cluster.packets.clear()
    bounce(cluster, 3)
    cluster.packets.clear()
    collect(cluster, ABC, key)
    cluster.engine(3).acceptor.restore_floor(floor)  # So node 3 confirms tombstones that it has never had.
    for node in (1, 2):
        cluster.engine(node).context.promise_floor = 0  # Safety must not depend on what a proposer has heard.
    cluster.put((1, 2), b"", key)
    deleted = cluster.call((1, 2), DELETE, None, key)
    assert deleted.status == OK
    cluster.engine(1).handoff.map_changed()
    cluster.engine(1).proposer.rounds.clear()
    collect(cluster, ABC, key)
    assert late.message.bases[0] < cluster.engine(2).acceptor.floor < late.message.accept_versions[0]
    cluster.engine(2).receive(3, [late.message], cluster.now)
    cluster.end_iteration(2)
    cluster.commit(2)
    assert not cluster.record(2, key).accepted


def test_a_voter_that_has_collected_only_the_base_grants_the_take_over():
    cluster = owned_by(1)
    cluster.call(ABC, DELETE)
    assert cluster.engine(3).acceptor.forget([KEY], [cluster.record(3).accepted])
    append_among(cluster, (2, 3), b"b")
    assert not cluster.engine(2).proposer.counters["preemptions"]


@catches("P7", "after a move", KEY_STATE + "change_replicas", "self.taken_over_by = None", "pass")
def test_a_sender_that_has_left_the_replicas_does_not_repeat_a_collected_write():
    cluster = MovingCluster(take_over=True, sweeps=True, capacity=Capacity(tombstones=1))
    reserve(cluster, ABC)
    operation = Operation(APPEND, KEY, b"once", deadline=cluster.now + 100)
    cluster.submit(1, operation)
    vote_at(cluster, 1, 2)
    cluster.begin_move((2, 3), (2, 3, 4))
    cluster.finish_move((2, 3, 4))
    assert cluster.get((2, 3, 4)) == b"once"
    cluster.call((2, 3, 4), DELETE)
    cluster.run_among((2, 3, 4), 30.0, until=lambda: not any(cluster.record(node).promised for node in (2, 3, 4)))
    cluster.run_among((2, 3, 4), 0.1)
    cluster.engine(1).offer_map(cluster.map(2), cluster.now)
    cluster.end_iteration(1)
    cluster.run_among(seconds=5.0, until=lambda: operation.done)
    assert cluster.result(operation).status == OutcomeUnknown.status
    assert cluster.get((2, 3, 4)) is None


@catches("P7", "every write", "paxos.propose.evaluate:Draft.apply", "operation is not self.pinned", "not self.pinned")
def test_only_the_write_of_the_take_over_is_exempt_from_the_horizon():
    first, horizon, ballot = make_ballot(1, 1), make_ballot(5, 2), make_ballot(9, 1)
    pinned, own, forwarded = writes = [Operation(APPEND, KEY, b"x") for _ in range(3)]
    for number, write in enumerate(writes, 1):
        write.number, write.exposed = number, first
    draft = Draft(ballot << STEP_BITS, registers.beginning(horizon << STEP_BITS | 1), pinned)
    assert draft.apply(2, forwarded, 100, 0).status == OutcomeUnknown.status
    assert draft.apply(1, pinned, 100, 0).status == OK
    assert draft.apply(1, own, 100, 0).status == OutcomeUnknown.status
    assert draft.register.value == b"x"


class Delays:
    """Runs a cluster, but holds back the messages that `is_delayed` selects, and the commits of node `hung`."""

    def __init__(self, cluster):
        self.cluster, self.held, self.hung = cluster, [], None
        self.is_delayed = lambda packet: False

    def run(self, seconds, until=lambda: False):
        cluster, end = self.cluster, self.cluster.now + seconds
        while cluster.now < end and not until():
            if not cluster.packets:
                if not any([cluster.load(node) or (node != self.hung and cluster.commit(node)) for node in ABC]):
                    cluster.tick(0.002)
            elif self.is_delayed(cluster.packets[0]):
                self.held.append(cluster.packets.pop(0))
            else:
                cluster.deliver(cluster.packets[0])

    def call(self, node, kind, key, value=None):
        operation = Operation(kind, key, value, deadline=self.cluster.now + 5)
        self.cluster.submit(node, operation)
        self.run(6, until=lambda: operation.done)
        assert self.cluster.result(operation).status == OK
        return self.cluster.result(operation).value

    def release(self, source, target, kind):
        """Deliver the oldest held message of this kind, if there is one."""
        for packet in self.held:
            if (packet.source, packet.target, type(packet.message)) == (source, target, kind):
                self.held.remove(packet)
                self.cluster.deliver(packet, keep=True)
                return


@rules.catches_mutant(FORWARDS_RAISED_BALLOT)
def test_a_forwarded_take_over_that_outlives_its_origin_is_not_applied_again():
    origin, home, third = ABC
    cluster = MovingCluster(take_over=True, sweeps=True, capacity=Capacity(tombstones=1, backlog_bytes=10_000))
    key = key_where(cluster.map(1), lambda _, its_home: its_home == home)
    other, delays = b"{%s}other" % key, Delays(cluster)
    # These writes reserve ballots, and their tombstone will raise all floors a little.
    for node in (origin, home, origin, home):
        delays.call(node, PUT, other, b"")
        delays.run(0.3)
    delays.call(home, DELETE, other)
    delays.run(2)

    def is_confirmation(packet):
        return type(packet.message) is GcRequest and not packet.message.drop and key in packet.message.keys

    def is_delayed(packet):
        if not isinstance(packet.message, Proposals):
            return is_confirmation(packet) and packet.target == origin
        if key in packet.message.accept_keys:
            return (packet.source, packet.target) != (home, origin)
        return key in packet.message.prepare_keys and packet.source == third

    # Only the home votes for the take-over, and its reply is lost. A client of the home takes the value.
    delays.is_delayed = is_delayed
    write = Operation(APPEND, key, b"job", deadline=cluster.now + 5.6)
    cluster.submit(origin, write)
    delays.run(0.002)
    delays.release(origin, home, TakeOver)
    cluster.commit(home)
    cluster.packets.clear()
    assert delays.call(home, TAKE, key) == b"job"

    # The home begins to collect the tombstone. The origin's disk hangs, until the origin stops voting.
    delays.run(6, until=lambda: any(map(is_confirmation, delays.held)))
    delays.hung = origin
    delays.call(home, PUT, b"large", bytes(20_000))
    delays.run(0.01)
    assert cluster.engine(origin).durability.is_stalled

    # The third node's floor refuses the take-over, so the origin prepares, without a promise of its own. The third node
    # preempts it, and gets the write forwarded.
    delays.held = [packet for packet in delays.held if type(packet.message) is not Proposals]
    delays.release(origin, third, TakeOver)
    delays.run(0.01)
    append(cluster, third, b"", key)
    delays.release(origin, third, Proposals)
    delays.run(2, until=lambda: write.done)
    assert cluster.result(write).status == OutcomeUnknown.status

    # The origin's record is no longer busy, so it confirms and drops the tombstone. Then the third node's Prepare ends.
    delays.hung = None
    delays.run(0.001)
    delays.release(home, origin, GcRequest)
    delays.run(1.1)
    assert cluster.record(origin, key).is_void
    delays.is_delayed = lambda packet: False
    delays.release(third, origin, Proposals)
    delays.run(1)
    assert cluster.get(ABC, key) == b""


test_mutant = rules.mutant_test()
