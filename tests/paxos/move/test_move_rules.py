"""A schedule for each safety rule of a move (sharding.md). Each passes as it is, and fails with each of its mutants."""

import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.mutants import Mutant, planted
from msgspec.structs import replace

from paxoskv.core.cluster.map import Member
from paxoskv.core.errors import StorageError
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, GET, INCR, OK, PUT, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.paxos import register as registers
from paxoskv.paxos.ballot import STEP_BITS, ballot_of, make_ballot
from paxoskv.paxos.messages import Accepted, Forwards, MapStatus, Proposals, SyncPage, SyncRequest
from paxoskv.paxos.move.merge import merge_pages

ABC, BCD = (1, 2, 3), (2, 3, 4)
COORDINATOR = "paxos.move.coordinator:MoveCoordinator."
SYNC = "paxos.move.sync:Sync."
STORE = "paxos.move.store:MapStore."
MERGE = "paxos.move.merge:merge_pages"
COLUMNS = "paxos.move.merge:_columns"
INSTALL = "paxos.engine:PaxosEngine._install_map"
FENCE = "paxos.move.epoch_check:EpochCheck.admits"
IMPORTERS = {
    MERGE: ("paxoskv.paxos.move.sync",),
    "core.cluster.quorum:is_quorum": ("paxoskv.paxos.read.reader",),
}
MUTANTS = []


def catches(rule, where, old, new):
    def register(schedule):
        mutant = Mutant(schedule.__name__, rule, f"paxoskv.{where}", old, new, IMPORTERS.get(where, ()))
        MUTANTS.append(pytest.param(schedule, mutant, id=f"{rule}-{mutant.name}"))
        return schedule

    return register


def promise(cluster, nodes, round_):
    """Deliver the Prepare of a proposer that then fails."""
    inject(cluster, nodes, Proposals(0, (KEY,), (make_ballot(round_, 9),), (0,), (), (), ()))


def vote(cluster, nodes, round_, value):
    """Deliver the Accept of a proposer that then fails."""
    register = registers.decode(registers.EMPTY)
    register.value, register.modified = value, make_ballot(round_, 9) << STEP_BITS | 1
    inject(cluster, nodes, Proposals(0, (), (), (), (KEY,), (register.modified,), (registers.encode(register),)))


def inject(cluster, nodes, message):
    for node in nodes:
        cluster.engine(node).receive(9, [replace(message, epoch=cluster.map(node).epoch, encoded=b"")], cluster.now)
        cluster.end_iteration(node)
        while cluster.commit(node):
            pass


def request_page(cluster, source, receiver, start=b""):
    """Return the source's reply to a request, without delivering it."""
    cluster.packets.clear()
    cluster.engine(source).receive(receiver, [SyncRequest(1, start, cluster.map(source).epoch)], cluster.now)
    cluster.end_iteration(source)
    while cluster.commit(source) or cluster.load(source):
        pass
    page = cluster.of(source, receiver, SyncPage)[-1].message
    cluster.packets.clear()
    return page


@catches("M1", COORDINATOR + "_on_result", " and result.status == operations.OK", "")
@catches(
    "M1", COORDINATOR + "propose", "latest = self._store.latest", "latest = self._store.latest; self.offer(successor)"
)
def test_concurrent_proposals_choose_one_map():
    cluster = MovingCluster()
    for node, members in ((1, (1, 2)), (3, (2, 3))):
        cluster.engine(node).propose_map(cluster.map(node).begin_move(map(Member, members), 0), cluster.now)
        cluster.end_iteration(node)
    cluster.run_among(drop=(SyncRequest, MapStatus))
    assert cluster.map(1) == cluster.map(3)
    assert cluster.map(1).epoch == 1


def moved_without_node_1():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.begin_move((2, 3), BCD)
    cluster.finish_move(BCD)
    return cluster


@catches("M2", FENCE, "request.epoch == context.epoch and ", "")
def test_a_node_with_an_old_map_cannot_write():
    assert moved_without_node_1().call((1, 2), PUT, b"lost", drop=MapStatus).status != OK


@catches("M2", FENCE, " and not request.keys", "")
def test_a_node_with_an_old_map_cannot_read():
    cluster = moved_without_node_1()
    cluster.put((3, 4), b"new")
    assert cluster.call((1, 2), GET, drop=MapStatus).status != OK
    assert cluster.get((1, 2, 3)) == b"new"


@catches("M2", STORE + "_update_serving", "self.durable.epoch == self._context.epoch and ", "")
def test_a_page_includes_votes_that_were_not_durable_when_the_map_arrived():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.submit(1, Operation(PUT, KEY, b"new"))
    engine = cluster.engine(1)
    engine.offer_map(engine.cluster_map.begin_move(map(Member, (2,)), 0), cluster.now)
    engine.receive(2, [SyncRequest(1, b"", 1)], cluster.now)
    cluster.end_iteration(1)
    while cluster.load(1) or cluster.commit(1):
        pass
    [packet] = cluster.of(1, 2, SyncPage)
    assert registers.user_view(packet.message.registers[0])[0] == b"new"


@catches("M3", INSTALL, "component.map_changed()", "component is self.reader or component.map_changed()")
def test_a_read_is_not_resent_to_the_old_replicas():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.begin_move((2, 3), BCD)
    cluster.finish_move(BCD)
    cluster.put((3, 4), b"new")
    assert cluster.call((1, 2), GET).status != OK


@catches("M3", INSTALL, "component.map_changed()", "component is self.proposer or component.map_changed()")
def test_a_write_in_doubt_is_resolved_once_by_an_origin_that_has_left():
    cluster = MovingCluster()
    cluster.put(ABC, b"0")
    increment = Operation(INCR, KEY, 1)
    cluster.submit(1, increment)
    cluster.run_among(ABC, 0.05, drop=Accepted)
    cluster.begin_move((2, 3), BCD)
    cluster.finish_move(BCD)
    assert cluster.call(BCD, INCR, 1).value == 2
    cluster.run_among(seconds=3.0)
    assert increment.done
    assert cluster.result(increment).value == 1
    assert cluster.get(BCD) == b"2"


@catches("M3", "paxos.propose.fast_path:FastPath.propose", "not is_serving", "False")
def test_a_step_that_an_idle_owner_sends_before_its_map_is_durable_does_not_outlive_the_key():
    assert value_after_an_owner_crashes_back_to_its_old_map(writes=1) is None


@catches("M3", "paxos.propose.proposer:Proposer.open", " and self._context.serving", "")
def test_the_same_holds_for_writes_that_share_a_step():
    assert value_after_an_owner_crashes_back_to_its_old_map(writes=2) is None


@catches("M3", "paxos.forward.receiver:ForwardReceiver.on_forwards", " and self._context.serving", "")
def test_an_owner_whose_map_is_not_durable_refuses_a_forwarded_write_and_keeps_no_state():
    cluster = MovingCluster(6, 3)
    joint = cluster.map(1).begin_move(map(Member, (1, 2, 3, 4, 5, 7)), 3)
    key = key_where(joint, lambda nodes, _: 7 in nodes)
    cluster.put((4, 5, 6), b"a", key)
    cluster.submit(1, Operation(APPEND, key, b"b"))
    cluster.run_among(until=lambda: cluster.of(1, 4, Forwards))
    [forwarded] = cluster.of(1, 4, Forwards)
    cluster.engine(4).offer_map(joint, cluster.now)
    cluster.deliver(forwarded)
    assert not cluster.record(4, key).busy


def value_after_an_owner_crashes_back_to_its_old_map(writes):
    """The key moves from nodes 4, 5 and 6 to 4, 5 and 7. The other shard has the map's register."""
    cluster, old = MovingCluster(6, 3, capacity=Capacity(tombstones=1)), (4, 5, 6)
    joint = cluster.map(1).begin_move(map(Member, (1, 2, 3, 4, 5, 7)), 3)
    key = key_where(joint, lambda nodes, _: 7 in nodes)
    cluster.put(old, b"deleted", key)
    cluster.propose(ABC, joint)
    cluster.start_members(joint)
    cluster.run_among((*ABC, 7), 0.05, drop=SyncRequest)
    cluster.engine(4).offer_map(joint, cluster.now)
    cluster.submit(4, *[Operation(APPEND, key, b"!") for _ in range(writes)])
    cluster.deliver(*cluster.of(4, 7, Proposals))
    cluster.commit(7)
    cluster.packets.clear()
    cluster.crash(4)
    cluster.restart(4)
    cluster.call(old, DELETE, key=key)
    cluster.collect(old, key)
    if not cluster.record(4, key).is_void:
        raise RuntimeError("the schedule has not collected the key")
    cluster.finish_move(cluster.up)
    return cluster.get((7, 4), key)


@catches("M3", SYNC + "on_sync_page", "page.epoch == context.epoch and ", "")
def test_a_page_of_an_earlier_move_is_ignored():
    cluster = MovingCluster()
    cluster.begin_move(ABC, (3,))
    cluster.run_among(until=lambda: cluster.of(1, 3, SyncPage))
    [late] = cluster.of(1, 3, SyncPage)
    cluster.packets.remove(late)
    cluster.propose(ABC, cluster.map(1).abort_move(), drop=SyncPage)
    cluster.put((1, 2), b"x")
    cluster.begin_move(ABC, (3,))
    cluster.run_among((3,), 0.05)
    cluster.deliver(late, keep=True)
    cluster.run_among((3,), 0.05)
    cluster.finish_move(ABC)
    assert cluster.get((3,)) == b"x"


@catches("M4", "core.cluster.quorum:is_quorum", "not group.is_joint", "True")
@catches("M4", "core.cluster.quorum:is_quorum", "is_majority(group.old, nodes) and ", "")
@catches("M4", "core.cluster.quorum:Tally.add", "if group.is_joint", "if False")
def test_neither_replica_set_serves_alone_during_a_move():
    cluster = MovingCluster()
    cluster.put(ABC, b"x")
    cluster.begin_move(ABC, (3, 4, 5))
    for nodes in ((1, 2), (4, 5)):
        assert cluster.call(nodes, GET).status != OK
        assert cluster.call(nodes, PUT, b"y").status != OK


@catches("M5", SYNC + "on_sync_page", "is_majority(group.old, self._received)", "3 in self._received")
@catches("M5", MERGE, "disputed.append(key)", "pass")
@catches("M5", "paxos.move.merge:_differing_keys", "symmetric_difference", "intersection")
@catches("M6", COORDINATOR + "tick", " and self._is_synced()", "")
def test_a_write_on_a_bare_majority_survives_a_move():
    cluster = MovingCluster()
    cluster.put((1, 2), b"x")
    cluster.begin_move((2, 3), (3, 4, 5))
    cluster.run_among((2, 3, 4, 5), drop=SyncRequest)
    cluster.run_among((3, 4, 5))
    cluster.finish_move((2, 3, 4, 5))
    assert cluster.get((4, 5)) == b"x"


@catches("M5", MERGE, "[row for row in", "[(row[0], row[2] >> 20, *row[2:]) for row in")
def test_new_replicas_keep_the_promises_of_the_old():
    cluster = MovingCluster()
    cluster.put(ABC, b"0")
    promise(cluster, ABC, 9)
    vote(cluster, (3,), 9, b"unchosen")
    cluster.begin_move((1, 2), (3, 4, 5))
    cluster.finish_move((1, 2, 4, 5))
    cluster.put((4, 5), b"acknowledged")
    assert cluster.get((3, 4)) == b"acknowledged"


@catches("M5", MERGE, "rows.append((key, promised,", "rows.append((key, version >> 20,")
@catches("M5", COLUMNS, " page.promised[:count],", "")
def test_a_promise_that_only_one_source_reports_is_kept():
    cluster = MovingCluster()
    cluster.put(ABC, b"0")
    promise(cluster, (2, 3), 9)
    vote(cluster, (3,), 9, b"unchosen")
    cluster.begin_move((1, 2), (3, 4, 5))
    cluster.finish_move((1, 2, 4, 5))
    assert min(cluster.record(node).promised for node in (4, 5)) >= make_ballot(9, 9)


@catches("M5", COLUMNS, ", page.versions[:count]", "")
def test_pages_that_differ_only_in_a_version_are_disputed():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.put((1, 3), b"new")
    cluster.begin_move(ABC, (4,))
    pages = {node: request_page(cluster, node, 4) for node in (2, 1)}
    merged, disputed = merge_pages(cluster.engine(4).context.placement, 4, pages)
    assert KEY in disputed
    assert merged.versions[merged.keys.index(KEY)] == 0


@catches("M5", "paxos.move.source:PageSource._build", "self._acceptor.floor,", "0,")
def test_versions_increase_across_a_collected_tombstone_and_a_move():
    cluster = MovingCluster(capacity=Capacity(tombstones=1))
    promise(cluster, ABC, 99)
    before = cluster.put(ABC, b"x")
    cluster.call(ABC, DELETE)
    cluster.collect(ABC)
    assert cluster.record(1).is_void
    cluster.begin_move(ABC, (4, 5, 6))
    cluster.finish_move(cluster.up)
    for node in (4, 5):
        cluster.crash(node)
        cluster.restart(node)
    assert cluster.put((4, 5), b"y") > before


@catches("M5", "paxos.acceptor:Acceptor.adopt", "if version > record.accepted:", "if version > self.floor:")
def test_a_high_floor_does_not_discard_a_copied_key():
    cluster = MovingCluster()
    cluster.put(ABC, b"x")
    cluster.begin_move(ABC, (4,))
    cluster.engine(4).acceptor.raise_floor(make_ballot(99, 1) << STEP_BITS)
    cluster.finish_move(cluster.up)
    assert cluster.get((4,)) == b"x"


def two_unchosen_votes(nodes, new):
    """Node 3 has accepted x, and the last node has accepted y at a higher ballot that node 3 has not seen."""
    cluster = MovingCluster(nodes)
    cluster.put(cluster.up, b"0")
    promise(cluster, cluster.up, 5)
    vote(cluster, (3,), 5, b"x")
    promise(cluster, [node for node in cluster.up if node != 3], 6)
    vote(cluster, (nodes,), 6, b"y")
    cluster.begin_move(cluster.up, new)
    return cluster


@catches("M5", MERGE, "votes < majority(placement.replicas(key).old)", "False")
def test_an_unchosen_vote_is_not_copied():
    cluster = two_unchosen_votes(5, (3, 5, 6))
    cluster.finish_move((1, 2, 3, 6))
    assert cluster.get((3, 6)) == cluster.get((5, 6))


@catches("M5", SYNC + "_keys_with_later_vote", ".accepted > version", ".accepted < 0")
def test_a_replica_disputes_its_own_vote_if_the_sources_lack_it():
    cluster = two_unchosen_votes(5, (5, 6, 7))
    vote(cluster, (6, 7), 5, b"x")  # Read repair reaches the new replicas before they have any promise.
    cluster.finish_move((1, 2, 4, 6, 7))
    assert cluster.get((6, 7)) == cluster.get((5, 6))


@catches("M5", SYNC + "_resolve", "needs_accept=True", "needs_accept=False")
def test_a_preempted_identity_write_is_repeated_and_not_replaced_by_a_read():
    cluster = MovingCluster()
    cluster.put((1, 2), b"x")
    cluster.begin_move((2, 3), (4,))
    cluster.run_among(BCD, until=lambda: cluster.record(4).accepted)
    preempted = cluster.record(4).accepted
    for packet in cluster.of(4, 2, Proposals) + cluster.of(4, 3, Proposals):
        cluster.deliver(packet)
    cluster.run_among(BCD, 0.02, drop=Accepted)
    promise(cluster, (1,), 50)
    cluster.run_among((1, 4), 0.3)
    cluster.finish_move((1, 2, 3, 4))
    assert ballot_of(cluster.record(4).accepted) > ballot_of(preempted)


@catches("M6", COORDINATOR + "on_status", "if status.epoch == self._context.epoch:", "if True:")
def test_a_report_from_another_epoch_does_not_finish_a_move():
    cluster = MovingCluster()
    cluster.begin_move(ABC, (3,))
    cluster.engine(1).receive(3, [MapStatus(0, b"", True, 1)], cluster.now)
    cluster.run_among(drop=(SyncRequest, MapStatus))
    assert cluster.map(1).move is not None


@catches("M7", "paxos.maintain.tombstone_gc:TombstoneCollector.tick", "not group.is_joint and ", "")
def test_a_delayed_page_does_not_restore_a_deleted_key():
    cluster = MovingCluster(1, capacity=Capacity(tombstones=1))
    cluster.put((1,), b"x")
    cluster.begin_move((1,), (2,))
    cluster.run_among(until=lambda: cluster.of(1, 2, SyncPage))
    [late] = cluster.of(1, 2, SyncPage)
    cluster.call((1, 2), DELETE, drop=SyncPage)
    cluster.collect((1, 2), drop=SyncPage)
    cluster.deliver(late, keep=True)
    cluster.finish_move((1, 2))
    assert cluster.get((2,)) is None


def slept_through_a_round_trip():
    """Node 1 sleeps while a key's slot leaves it, the key is deleted and collected, and the slot returns."""
    cluster = MovingCluster(4, capacity=Capacity(tombstones=1))
    members = cluster.map(1).members
    key = key_where(cluster.map(1).begin_move(members, 3).finish_move(), lambda nodes, _: 1 not in nodes)
    cluster.put(cluster.up, b"deleted", key)
    cluster.run_among()
    cluster.begin_move(BCD, cluster.up, 3)
    cluster.finish_move(BCD)
    cluster.call(BCD, DELETE, key=key)
    cluster.collect(BCD, key)
    assert cluster.record(2, key).is_void
    cluster.begin_move(BCD, cluster.up, 0)
    cluster.finish_move(BCD)
    cluster.engine(1).offer_map(cluster.map(2), cluster.now)
    cluster.end_iteration(1)
    cluster.commit(1)
    return cluster, key


@catches("M8", "paxos.move.store:slots_held", " and entered <= since", "")
@catches("M8", STORE + "holds_stale_slots", "bool(held &", "bool(0 &")
def test_a_slot_that_returns_is_purged_before_it_is_served():
    cluster, key = slept_through_a_round_trip()
    assert cluster.get(ABC, key) is None


@catches("M8", "paxos.recovery:Recovery._replay_next", "acceptor.purge(message.keys)", "pass")
def test_a_purge_survives_a_restart():
    cluster, key = slept_through_a_round_trip()
    cluster.run_among()
    cluster.crash(1)
    cluster.restart(1)
    assert cluster.get(ABC, key) is None


@catches("M8", "paxos.recovery:Recovery._replay_next", "self._is_checkpointed(message)", "False")
def test_replaying_a_purge_over_a_later_checkpoint_loses_no_vote():
    cluster, key = slept_through_a_round_trip()
    cluster.run_among()
    version = cluster.put(cluster.up, b"again", key)
    promise(cluster, cluster.up, 99)
    cluster.call(cluster.up, DELETE)
    cluster.collect(cluster.up)
    disk = cluster.nodes[1].disk
    rows = list(disk.rows)
    cluster.checkpoint(1)
    disk.rows = rows  # The node crashes before it trims the journal.
    cluster.crash(1)
    cluster.restart(1)
    assert cluster.record(1, key).accepted == version


@catches("M8", "paxos.move.purge:Purge.deadline", " and self._store.durable.epoch == self._context.epoch", "")
def test_nothing_is_purged_before_the_map_is_durable():
    cluster = MovingCluster(4)
    final = cluster.map(1).begin_move(cluster.map(1).members, 3).finish_move()
    key = key_where(final, lambda nodes, _: 1 not in nodes)
    version = cluster.put(ABC, b"x", key)
    cluster.checkpoint(1)
    cluster.engine(1).offer_map(final, cluster.now)
    cluster.tick(0.1, 1)
    cluster.load(1)
    assert cluster.record(1, key).accepted == version
    cluster.checkpoint(1)
    cluster.crash(1)
    cluster.restart(1)
    assert (cluster.map(1).epoch, cluster.record(1, key).accepted) == (0, version)


@catches("M10", "paxos.context:Context.is_local", "not self.is_partial or", "True or")
def test_a_former_owner_does_not_write_from_its_stale_record():
    cluster = MovingCluster()
    cluster.put(ABC, b"0")
    cluster.begin_move(ABC, (4,))
    cluster.finish_move(cluster.up)
    assert cluster.call((1, 4), INCR, 1).value == 1
    assert cluster.call((1, 4), INCR, 1).value == 2
    assert cluster.record(4).owned
    assert cluster.record(1).owned, "the stale record is never touched"


@catches("M11", "paxos.propose.ballot_history:BallotHistory.last_round", ", self._context.round_min", "")
@catches("M11", INSTALL, "raises_versions or ", "")
def test_all_versions_exceed_a_raised_floor():
    cluster = MovingCluster()
    cluster.put(ABC, b"x")
    cluster.propose(ABC, replace(cluster.map(1).begin_move(cluster.map(1).members, 0), version_floor=2**45))
    cluster.finish_move(ABC)
    assert min(cluster.put(ABC, b"y"), cluster.put(ABC, b"y", b"other")) > 2**45


@catches(
    "M12", "paxos.read.scanner:Scanner._proceed", "is_quorum(group, scan.answers)", "{*group.nodes} & {*scan.answers}"
)
def test_a_scan_fails_rather_than_omit_a_replica_set():
    cluster = MovingCluster(6, 3)
    scan = ScanOperation(b"", None, deadline=1.0)
    cluster.scan(1, scan)
    cluster.run_among((1, 2, 3, 4))
    assert cluster.result(scan).status != OK


@pytest.mark.parametrize(("schedule", "mutant"), MUTANTS)
def test_the_schedule_catches_its_mutant(schedule, mutant):
    with planted(mutant), pytest.raises((AssertionError, StorageError)):
        schedule()
