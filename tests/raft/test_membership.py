"""Online membership changes: (L15) to (L19) in `paxoskv.raft.membership`, (L14) in `paxoskv.raft.purge`."""

import msgspec
import pytest
from harness.mutants import MethodMutant, Mutant, planted
from harness.raft import Cluster
from msgspec.structs import replace
from raft.purging import KEY, delete, get, idle_with_checkpoints, purging, put

from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.raft import messages
from paxoskv.raft.configuration import VERSION_FLOOR_MAX, Configuration, decode_configuration
from paxoskv.raft.origin import REMOVED


def await_epoch(cluster, epoch):
    cluster.settle(10, lambda: all(cluster.engine(node).move_progress().durable_epoch >= epoch for node in cluster.up))


def begin(cluster, *ids):
    """Commit the first entry of a move, and start the new nodes."""
    cluster.move(1, *ids)
    cluster.exchange(*cluster.up)
    for node in sorted(set(ids) - set(cluster.nodes)):
        cluster.add(node)


def step_until(cluster, condition):
    """Run one event at a time. Returns False if the cluster reaches epoch 2 and goes idle first."""
    while not condition():
        if cluster.packets:
            cluster.deliver(cluster.packets[0])
        elif not any(cluster.commit(node) or cluster.load(node) for node in cluster.up):
            if cluster.engine(1).cluster_map.epoch == 2:
                return False
            assert cluster.now < 30, "the move is stuck"
            cluster.tick(0.05)
    return True


def joint_cluster(**options):
    """Return a cluster moving from nodes 1-3 to 4-6, whose leader has just appended the joint entry."""
    cluster = Cluster(3, **options)
    cluster.settle(0.01)
    cluster.tick(0.5, 0)  # With leases, nodes do not vote just after startup.
    cluster.elect(1)
    begin(cluster, 4, 5, 6)
    assert step_until(cluster, lambda: cluster.engine(1).context.voters.is_joint)
    return cluster


def test_single_node_grows_to_three_and_can_then_fail():
    cluster = purging(1)
    cluster.run(1, put(b"v"))
    begin(cluster, 1, 2, 3)
    assert not cluster.engine(2).move_progress().synced
    await_epoch(cluster, 2)
    cluster.crash(1)
    assert cluster.run(2, get()).value == b"v"


def test_dead_newcomer_blocks_neither_writes_nor_the_abort():
    cluster = purging(1)
    cluster.engine(1).membership.handover = Handover(0.0)  # (L19) would keep the newcomer a learner too.
    cluster.move(1, 2)
    cluster.settle(1)
    cluster.run(1, put(b"v"))
    cluster.propose(1, cluster.engine(1).cluster_map.abort_move())
    await_epoch(cluster, 2)
    assert cluster.engine(1).cluster_map.ids == (1,)


def joint_with_newcomer(nodes):
    """Return a cluster that adds a node, and whose leader has just appended the joint entry."""
    cluster = purging(nodes)
    cluster.run(1, put(b"v"))
    begin(cluster, *range(1, nodes + 2))
    assert step_until(cluster, lambda: cluster.engine(1).context.voters.is_joint)
    return cluster


def test_newcomer_lost_after_the_joint_entry_blocks_neither_elections_nor_the_abort():
    for survivors, lost in (((1,), (2,)), ((1, 2), (3, 4))):
        cluster = joint_with_newcomer(lost[-1] - 1)
        for node in lost:
            cluster.crash(node)
        cluster.exchange(*survivors)
        for node in survivors:
            cluster.crash(node)
            cluster.restart(node)
        cluster.settle(3)
        assert cluster.leader()
        assert cluster.engine(1).context.voters.is_joint
        cluster.run(1, put(b"w"))
        cluster.propose(1, cluster.engine(1).cluster_map.abort_move())
        await_epoch(cluster, 2)
        assert cluster.engine(1).cluster_map.ids == (*survivors, *lost[:-1])
        assert cluster.run(1, get()).value == b"w"


@pytest.mark.parametrize(
    ("nodes", "new", "joint"),
    [(1, (1, 2), ((1,),)), (3, (1, 2, 3, 4), ((1, 2, 3),)), (3, (1, 2, 4), ((1, 2, 3), (1, 2, 4)))],
)
def test_the_required_majorities_follow_the_steps_of_a_move(nodes, new, joint):
    cluster = purging(nodes)
    begin(cluster, *new)
    leader, old = cluster.engine(1), tuple(range(1, nodes + 1))
    assert leader.required_majorities() == (old,)
    assert cluster.engine(new[-1]).required_majorities() == (old, new)
    assert step_until(cluster, lambda: leader.context.voters.is_joint)
    assert leader.required_majorities() == joint
    assert step_until(cluster, lambda: not leader.context.voters.is_joint)
    assert leader.cluster_map.move is not None
    assert leader.required_majorities() == (new,)


def test_old_voters_cannot_act_if_the_new_ones_could_have_finished_without_them():
    cluster = purging()
    begin(cluster, 1, 2, 4)
    assert step_until(cluster, lambda: cluster.engine(1).context.voters.is_joint)
    committed = cluster.engine(1).log.committed
    cluster.exchange(1, 3)
    assert cluster.engine(1).log.committed == committed


def test_move_accepts_a_map_with_a_field_of_a_later_release():
    cluster = purging()
    joint = cluster.engine(1).cluster_map.begin_move(map(Member, (1, 2)), 0)
    foreign = msgspec.msgpack.encode([*msgspec.msgpack.decode(joint.encode()), joint.routing, "unknown"])
    cluster.inject(2, 1, messages.ProposeMap(cluster.engine(1).election.term, foreign))
    await_epoch(cluster, 2)
    assert cluster.engine(2).cluster_map == joint.finish_move()


def test_removed_leader_hands_over_and_refuses_requests():
    cluster = purging()
    cluster.move(2, 2, 3)
    cluster.exchange(1, 2, 3)
    assert cluster.leader() in (2, 3)
    assert cluster.run(1, put(b"v")) == REMOVED


def test_removing_a_dead_node_unblocks_purging():
    cluster = purging()
    cluster.crash(3)
    cluster.run(1, put(b"v"))
    cluster.run(1, delete())
    idle_with_checkpoints(cluster, 2)
    assert KEY in cluster.nodes[1].disk.records
    begin(cluster, 1, 2)
    idle_with_checkpoints(cluster, 2)
    assert KEY not in cluster.nodes[1].disk.records
    cluster.restart(3)
    await_epoch(cluster, 2)


def test_move_resumes_after_all_nodes_crash_at_any_step():
    for steps in range(200):
        cluster = purging(1)
        cluster.run(1, put(b"v"))
        begin(cluster, 2)
        if not step_until(cluster, iter([False] * steps + [True]).__next__):
            return
        for node in (1, 2):
            if steps % 2:
                while cluster.commit(node):
                    pass
                cluster.checkpoint(node)
            cluster.crash(node)
        cluster.restart(1)
        cluster.restart(2)
        await_epoch(cluster, 2)
        cluster.crash(1)
        assert cluster.run(2, get()).value == b"v"
    pytest.fail("the move never ends")


def test_joint_reads_and_writes_need_both_majorities():
    for reachable in ((1, 2, 3, 4), (1, 4, 5, 6)):
        cluster = joint_cluster(lease_reads=True)
        cluster.packets = [packet for packet in cluster.packets if packet.source == 1]
        cluster.submit(1, put(b"v"), get())
        committed = cluster.engine(1).log.committed
        cluster.exchange(*reachable)
        assert cluster.engine(1).log.committed == committed
        assert not cluster.answers


def test_joint_election_needs_both_majorities():
    cluster = joint_cluster()
    cluster.exchange(1, 2, 3)
    for node in (1, 5, 6):
        cluster.crash(node)
    cluster.settle(2)
    assert list(cluster.leaders) == [1]
    cluster.restart(5)
    cluster.settle(5, lambda: len(cluster.leaders) > 1)
    assert cluster.engine(2).cluster_map.move is not None, "(L19)"
    cluster.restart(6)
    await_epoch(cluster, 2)


def test_truncated_configuration_stops_counting():
    cluster = joint_cluster()
    cluster.exchange(1)
    for node in (1, 4, 5, 6):
        cluster.crash(node)
    cluster.run(2, put(b"v"))
    cluster.restart(1)
    assert cluster.engine(1).context.voters.is_joint
    cluster.run(1, get())
    assert cluster.engine(1).context.voters.nodes == (1, 2, 3)


def test_new_leader_commits_in_its_term_before_it_changes_the_configuration():
    cluster = purging()
    cluster.engine(1).command("raft-transfer", 2, cluster.now)
    step_until(cluster, lambda: cluster.leader() == 2)
    cluster.move(2, 1, 2)
    assert not cluster.engine(2).log.configurations
    await_epoch(cluster, 2)


def test_proposal_cannot_skip_the_joint_configuration():
    cluster = purging()
    cluster.move(1, 4)
    await_epoch(cluster, 1)
    cluster.propose(1, cluster.engine(1).cluster_map.finish_move())
    assert cluster.engine(1).context.voters.nodes == (1, 2, 3)


def test_newcomer_does_not_resurrect_a_purged_key():
    cluster = purging(1, log_bytes=1 << 20)
    context = cluster.engine(1).context
    context.flow = type(context.flow)(append_bytes=1)
    cluster.run(1, put(b"v"))
    cluster.run(1, delete())
    idle_with_checkpoints(cluster, 3)
    begin(cluster, 1, 2)
    # Replaying the log would stop between the put and the delete. After its restart, the leader has neither.
    step_until(cluster, lambda: cluster.engine(2).machine.applied >= 2)
    cluster.packets.clear()
    cluster.crash(1)
    cluster.restart(1)
    await_epoch(cluster, 2)
    assert cluster.run(2, get()).value is None


def test_removed_node_gets_no_snapshot():
    cluster = purging()
    cluster.crash(3)
    begin(cluster, 1, 2)
    cluster.restart(3)
    cluster.settle(1)
    assert not cluster.engine(3).follower.counters["snapshots_taken"]


def test_version_floor_holds_across_snapshots_purges_and_restarts():
    cluster = purging()
    cluster.crash(3)
    versions = {}
    for floor in (2**40 + 5, VERSION_FLOOR_MAX):
        current = cluster.engine(1).cluster_map
        cluster.propose(1, replace(current.begin_move(current.members, 0), version_floor=floor))
        await_epoch(cluster, current.epoch + 2)
        key = b"%d" % floor
        versions[key] = cluster.run(1, put(b"v", key=key)).version
        assert versions[key] > floor
    cluster.run(1, put(b"v"))
    cluster.run(1, delete())
    cluster.restart(3)
    idle_with_checkpoints(cluster)
    assert KEY not in cluster.nodes[3].disk.records
    cluster.crash(3)
    cluster.restart(3)
    assert {key: cluster.run(3, get(key)).version for key in versions} == versions
    assert cluster.run(3, put(b"v")).version == cluster.run(1, get()).version > VERSION_FLOOR_MAX


def test_leader_ignores_acknowledgements_from_an_unknown_node():
    cluster = purging()
    cluster.submit(1, put(b"v"))
    cluster.exchange(1)
    for message in (messages.Appended(1, 2, 0), messages.Stored(1, 1, 1), messages.Checkpointed(1, 2)):
        cluster.inject(9, 1, message)
    assert not cluster.answers


@pytest.mark.parametrize(
    "fields", [{"is_joint": True}, {"offsets": ((1, -1),)}, {"offsets": ((1, 2**43),)}, {"offsets": 1}]
)
def test_malformed_configuration_is_rejected(fields):
    with pytest.raises(ValueError, match="configuration"):
        decode_configuration(Configuration(ClusterMap.of([1]), **fields).encode())


def mutant(name, rule, where, old, new):
    return Mutant(name, rule, "paxoskv.raft." + where, old, new)


def method_mutant(name, rule, where, function):
    return MethodMutant(name, rule, "paxoskv.raft." + where, function)


_VOTES = "configuration:Configuration._joint_votes"
_NEXT = "membership:Membership.next_configuration"
_OLD_ONLY = ("self._context.voters", "type(self._context.voters)(self._context.voters.old)")
CAUGHT_BY = {
    test_newcomer_lost_after_the_joint_entry_blocks_neither_elections_nor_the_abort: [
        method_mutant("joint quorum needs the newcomer", "L16", _VOTES, lambda self, voters: len(voters) // 2 + 1),
        method_mutant("finish without the newcomer", "L18", "membership:Membership._has_new_majority", lambda *_: True),
    ],
    test_old_voters_cannot_act_if_the_new_ones_could_have_finished_without_them: [
        method_mutant("less than half of the new voters", "L16", _VOTES, lambda self, voters: len(voters) // 2)
    ],
    test_joint_reads_and_writes_need_both_majorities: [
        mutant("old voters commit alone", "L16", "leader:Leader.commit", "voters.is_joint", "False"),
        mutant("new voters commit alone", "L16", "leader:Leader.commit", "voters.old", "voters.new"),
        mutant("old voters confirm reads alone", "L16", "leader:Leader._is_confirmed", *_OLD_ONLY),
        mutant("changes overlap", "L17", _NEXT, "max(active_index, leader.first)", "leader.first"),
    ],
    test_joint_election_needs_both_majorities: [
        mutant("old voters elect alone", "L16", "election:Election._count", *_OLD_ONLY)
    ],
    test_truncated_configuration_stops_counting: [
        mutant("truncation keeps voters", "L15", "log:Log.truncate", "each[0] < index", "True")
    ],
    test_new_leader_commits_in_its_term_before_it_changes_the_configuration: [
        mutant("change before first commit", "L17", _NEXT, "leader.first", "0")
    ],
    test_proposal_cannot_skip_the_joint_configuration: [
        mutant("any voters may follow", "L16", "configuration:Configuration.permits", "== [self.voters.old]", "")
    ],
    test_dead_newcomer_blocks_neither_writes_nor_the_abort: [
        mutant("no learners", "4.2.1", _NEXT, "if ready.", "if True or ready.")
    ],
    test_move_resumes_after_all_nodes_crash_at_any_step: [
        mutant(
            "leaving node never campaigns",
            "4.2.2",
            "membership:Membership._update_context",
            "recent[-2:]",
            "recent[-1:]",
        )
    ],
    test_newcomer_does_not_resurrect_a_purged_key: [
        mutant("newcomer replays the log", "L14", "leader:Leader._log_start", "follower.is_founder", "True")
    ],
    test_removed_node_gets_no_snapshot: [
        mutant("snapshots for anyone", "L14", "leader:Leader._may_send_snapshot", "return ", "return True or ")
    ],
    test_version_floor_holds_across_snapshots_purges_and_restarts: [
        mutant("base omits the configuration", "L15", "machine:StateMachine.base", "self.configuration", "None")
    ],
}


@pytest.mark.parametrize(
    ("bug", "test"), [pytest.param(bug, test, id=bug.name) for test, bugs in CAUGHT_BY.items() for bug in bugs]
)
def test_mutant_is_caught(bug, test):
    with planted(bug), pytest.raises(AssertionError):
        test()
