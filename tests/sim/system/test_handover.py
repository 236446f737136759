"""A move never trades a live copy for a dead one (M15 in sharding.md, L19 in raft.md)."""

import asyncio
import json

import pytest
from harness.manual import example
from harness.mutants import MethodMutant, Mutant, planted

from paxoskv.cli.cluster.member import _Progress, _show_members
from paxoskv.client.admin import members
from paxoskv.core.errors import Unavailable
from paxoskv.server.monitoring.health import judge
from paxoskv.sim.system.disk import CHANNELS
from paxoskv.wire.members import Remove, Replace, SetReplicas
from sim.system.scripted import run
from sim.system.test_lagging import ask

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
VALUES = {b"k%d" % number: bytes(100_000) for number in range(3)}
# Longer than a move waits for a node that is unreachable, or reachable, if it drops no live replica.
UNREACHABLE_S, STUCK_S = 15, 70


async def begin_replacement(stage, kv, old=3):
    """Return the successor, whose thin link keeps it from syncing within the next second."""
    await kv.put_many(VALUES)
    successor = stage.cluster.add_joiner(standby=True)
    await asyncio.sleep(1)
    stage.limit_bandwidth(1e6, successor.host)
    await members.begin_change(kv, Replace(old, successor.peer_address))
    await stage.until(lambda: successor.node and not stage.cluster.map.is_staged)
    return successor


async def check_waits(stage, nodes, seconds=UNREACHABLE_S, through=1):
    """Check that the move goes on waiting, and return the reason that a node gives."""
    epoch = stage.cluster.map.epoch
    await asyncio.sleep(seconds)
    assert (stage.cluster.map.epoch, stage.cluster.map.move is not None) == (epoch, True), "the move has finished"
    async with stage.through(through) as kv:
        found = await members.list_members(kv)
    assert found.waiting_for == nodes
    assert "member abort" in found.waiting_reason
    assert found.waiting_reason in stage.log(through)
    return found.waiting_reason


async def check_ends_with(stage, ids, within_s=20):
    await stage.until(lambda: stage.cluster.map.move is None, within_s)
    assert stage.cluster.map.ids == ids


async def check_aborts(stage, kv, ids):
    assert (await members.abort_move(kv))[0]
    await check_ends_with(stage, ids)
    assert not (await members.list_members(kv)).waiting_for
    await kv.put("after", "abort")


def fail_at_joint_entry(stage, successor, fail):
    """Raft mode: call `fail` when the leader has appended the entry that makes the successor a voter."""

    def intercept(server):
        membership = server.node.driver.engine.membership
        refresh = membership.refresh

        def refresh_and_fail():
            refresh()
            if membership._active.is_joint and successor.is_running:
                stage.world.scheduler.at(stage.now, fail)

        membership.refresh = refresh_and_fail

    for server in stage.cluster.servers[:3]:
        intercept(server)


@MODES
@pytest.mark.parametrize("cuts_power", [False, True])
def test_a_replacement_waits_for_a_dead_successor_and_can_be_aborted(mode, cuts_power):
    async def script(stage, kv):
        (await begin_replacement(stage, kv)).kill(cuts_power)
        reason = await check_waits(stage, (4,))
        assert reason == example("docs/guides/scale.md", "the move waits because").strip()
        await kv.put("during", "the wait")
        with pytest.raises(Unavailable, match="node 4 is unreachable"):
            await members.begin_change(kv, Remove((1,)), dry_run=True)
        await check_aborts(stage, kv, (1, 2, 3))
        assert stage.server(3).is_running

    run(script, mode)


@MODES
def test_health_names_the_node_that_a_move_waits_for(mode):
    async def awaited_nodes(stage):
        return [each.node for each in judge(await ask(stage)).findings if each.kind == "move-waiting"]

    async def script(stage, kv):
        successor = await begin_replacement(stage, kv)
        assert await awaited_nodes(stage) == []
        successor.kill()
        await check_waits(stage, (4,))
        assert await awaited_nodes(stage) == [4]
        await check_aborts(stage, kv, (1, 2, 3))
        assert await awaited_nodes(stage) == []

    run(script, mode)


@MODES
@pytest.mark.parametrize(("isolated", "awaited"), [(3, []), (4, [4])])
def test_health_blames_a_running_successor_only_if_it_is_the_node_that_is_cut_off(mode, isolated, awaited):
    async def script(stage, kv):
        await kv.put_many({f"large/{number}": bytes(100_000) for number in range(12)})
        await begin_replacement(stage, kv)
        with stage.cut_link(isolated, 1), stage.cut_link(isolated, 2), stage.cut_link(3, 4):
            await asyncio.sleep(8)
            assert stage.cluster.map.move
            assert [each.node for each in judge(await ask(stage)).findings if each.kind == "move-waiting"] == awaited

    run(script, mode)


@MODES
def test_a_waiting_move_finishes_when_the_successor_returns(mode):
    async def script(stage, kv):
        successor = await begin_replacement(stage, kv)
        with stage.killed(successor):
            await check_waits(stage, (4,))
        await check_ends_with(stage, (1, 2, 4))
        assert "move continues" in stage.log(1)
        assert successor.node.driver.engine.records.resident.keys() >= VALUES.keys()

    run(script, mode)


@MODES
def test_a_dead_successor_can_be_replaced_in_one_step(mode):
    async def script(stage, kv):
        stage.cluster.lose(await begin_replacement(stage, kv), cuts_power=False)
        await check_waits(stage, (4,))
        stage.cluster.add_joiner(replaces=4)
        await stage.until(lambda: stage.cluster.map.ids == (1, 2, 5), 20)

    run(script, mode)


@MODES
@pytest.mark.parametrize("fault", ["full", "hangs"])
def test_a_move_waits_for_a_successor_whose_disk_takes_no_writes(mode, fault):
    async def script(stage, kv):
        drive = (await begin_replacement(stage, kv)).drive
        if fault == "full":
            drive.fill(True)
        else:
            drive.hung_until = dict.fromkeys(CHANNELS, stage.now + 500)
        assert "unreachable" not in await check_waits(stage, (4,), STUCK_S)
        await check_aborts(stage, kv, (1, 2, 3))

    run(script, mode)


@MODES
def test_a_node_that_reaches_neither_replica_does_not_finish_the_move(mode):
    """In Raft mode that node is the leader, and the move removes a node while another is down."""

    async def script(stage, kv):
        hint = stage.server(1).node.driver.engine.leader_hint or 1
        leaving, down, *_ = [node for node in range(1, 6) if node != hint]
        with stage.killed(down), stage.cut_link(hint, leaving):
            await asyncio.sleep(5)
            async with stage.through(hint) as near:
                await members.begin_change(near, Remove((leaving,)))
            assert f"copies on node {leaving}" in await check_waits(stage, (down,), through=hint)
        await check_ends_with(stage, tuple(node for node in range(1, 6) if node != leaving))

    run(script, mode, nodes=5)


@MODES
def test_a_node_that_is_cut_off_from_the_successor_does_not_hold_up_or_hurry_the_move(mode):
    async def script(stage, kv):
        node = 2 if stage.server(1).node.driver.engine.leader_hint == 1 else 1
        successor = await begin_replacement(stage, kv)
        stage.limit_bandwidth(200e3, successor.host)
        with stage.cut_link(node, successor.host):
            await check_ends_with(stage, (1, 2, 4), 120)
        assert successor.node.driver.engine.records.resident.keys() >= VALUES.keys()

    run(script, mode)


@MODES
@pytest.mark.parametrize("restarted", [(3,), (1, 2, 3)])
def test_a_leaving_node_that_reboots_is_not_taken_for_dead(mode, restarted):
    async def script(stage, kv):
        (await begin_replacement(stage, kv)).kill()
        with stage.killed(3):
            with stage.killed(*restarted[:-1]):
                await asyncio.sleep(1)
            await check_waits(stage, (4,), 40)
        await asyncio.sleep(3)
        await check_aborts(stage, kv, (1, 2, 3))

    run(script, mode)


def test_the_replacement_of_a_dead_node_finishes_without_its_successor():
    async def script(stage, kv):
        stage.server(3).kill()
        (await begin_replacement(stage, kv)).kill()
        await check_ends_with(stage, (1, 2, 4), UNREACHABLE_S)

    run(script)


@MODES
def test_the_removal_of_a_dead_node_finishes_while_another_is_down(mode):
    async def script(stage, kv):
        with stage.killed(4, 5):
            await asyncio.sleep(2)
            await members.begin_change(kv, Remove((5,)))
            await check_ends_with(stage, (1, 2, 3, 4), UNREACHABLE_S)

    run(script, mode, nodes=5)


@MODES
def test_a_replacement_does_not_wait_for_a_replica_that_stays(mode):
    async def script(stage, kv):
        with stage.killed(2):
            await asyncio.sleep(2)
            await begin_replacement(stage, kv)
            await check_ends_with(stage, (1, 2, 4), 9)

    run(script, mode)


@pytest.mark.parametrize(
    ("mode", "replicas", "change"),
    [("paxos", 0, Remove((5,))), ("raft", 0, Remove((5,))), ("paxos", 3, Remove((5,))), ("paxos", 0, SetReplicas(3))],
    ids=str,
)
def test_a_move_keeps_a_live_copy_while_a_remaining_member_is_down(mode, replicas, change):
    async def script(stage, kv):
        with stage.killed(2):
            await asyncio.sleep(2)
            await members.begin_change(kv, change)
            assert "replace or remove node 2" in await check_waits(stage, (2,))
            await check_aborts(stage, kv, (1, 2, 3, 4, 5))

    run(script, mode, nodes=5, replicas=replicas)


@MODES
def test_a_removal_that_costs_no_fault_tolerance_does_not_wait_for_a_replica_that_stays(mode):
    async def script(stage, kv):
        with stage.killed(2):
            await asyncio.sleep(2)
            await members.begin_change(kv, Remove((4,)))
            await check_ends_with(stage, (1, 2, 3), 3)

    run(script, mode, nodes=4)


def test_fewer_replicas_are_not_made_up_of_a_member_that_is_down():
    async def script(stage, kv):
        with stage.killed(2):
            await asyncio.sleep(2)
            await members.begin_change(kv, SetReplicas(3))
            await check_waits(stage, (2,))
        await check_ends_with(stage, (1, 2, 3, 4))

    run(script, nodes=4)


def test_the_commands_print_whom_a_move_waits_for(capsys):
    async def script(stage, kv):
        (await begin_replacement(stage, kv)).kill()
        await asyncio.sleep(4)
        found.append(await members.list_members(kv))

    found = []
    run(script)
    _Progress().moving(found[0])
    _show_members(found[0], as_json=False)
    _show_members(found[0], as_json=True)
    printed = capsys.readouterr()
    *_, last_line, as_json = printed.out.splitlines()
    assert "waits because node 4 is unreachable" in last_line
    assert last_line in printed.err
    assert (json.loads(as_json)["waiting_for"], json.loads(as_json)["waiting_reason"]) == ([4], last_line)


def test_a_join_that_shifts_slots_waits_for_the_new_node():
    async def script(stage, kv):
        await kv.put_many({b"k%d" % number: bytes(100_000) for number in range(12)})
        joiner = stage.cluster.add_joiner()
        stage.limit_bandwidth(1e6, joiner.host)
        await stage.until(lambda: joiner.node and not stage.cluster.map.is_staged)
        joiner.kill()
        await check_waits(stage, (4,))
        await members.begin_change(kv, Remove((4,)))
        await check_ends_with(stage, (1, 2, 3))

    run(script, replicas=3)


async def begin_two_replacements(stage, kv):
    """Replace nodes 4 and 5 through cluster.toml. Return once node 6 has synced, while node 7 is paused."""
    cluster = stage.cluster
    await kv.put_many(VALUES)
    first, second = cluster.add_server(), cluster.add_server()
    cluster.file = cluster.write_file({**dict(enumerate(cluster.servers[:3], 1)), 6: first, 7: second}, epoch=2)
    stage.limit_bandwidth(1e6, second.host)
    first.start()
    second.start()
    await asyncio.sleep(1)
    await members.begin_change(kv, cluster.file.as_change())
    await stage.until(lambda: second.node and second.node.context.cluster_map.move and not cluster.map.is_staged)
    second.process.loop.pause(500)
    await stage.until(lambda: first.node and first.node.context.cluster_map.move and has_synced(first))
    await asyncio.sleep(1)
    stage.limit_bandwidth(None, second.host)
    return first, second


def has_synced(server):
    return server.node.driver.engine.move_progress().synced


@MODES
@pytest.mark.parametrize("fault", ["power cut", "full disk"])
def test_a_move_waits_for_a_successor_that_fails_after_its_sync(mode, fault):
    async def script(stage, kv):
        first, second = await begin_two_replacements(stage, kv)
        if fault == "power cut":
            first.kill(cuts_power=True)  # The others still take it for reachable when the second one has synced.
        else:
            first.drive.fill(True)
            await kv.put("k", "v")
            await asyncio.sleep(6)
        second.process.loop.pause(0)
        assert "copies on nodes 4 and 5" in await check_waits(stage, (6,))
        await check_aborts(stage, kv, (1, 2, 3, 4, 5))

    run(script, mode, nodes=5)


def test_a_raft_move_that_loses_its_successor_after_the_joint_entry_still_tolerates_a_failure():
    async def script(stage, kv):
        successor = await begin_replacement(stage, kv)
        fail_at_joint_entry(stage, successor, successor.kill)
        await stage.until(lambda: not successor.is_running, 20)
        await check_waits(stage, (4,))
        with stage.killed(2):
            await asyncio.sleep(2)
            assert stage.server(1).node.driver.engine.leader_hint in (1, 3), "the old voters have no leader"
            await check_aborts(stage, kv, (1, 2, 3))

    run(script, "raft")


def test_a_raft_move_whose_successor_hangs_at_the_joint_entry_still_tolerates_a_failure():
    async def script(stage, kv):
        successor = await begin_replacement(stage, kv)
        fail_at_joint_entry(stage, successor, lambda: successor.drive.hung_until.update(dict.fromkeys(CHANNELS, 500)))
        await check_waits(stage, (4,), 25)
        with stage.killed(2):
            await asyncio.sleep(2)
            assert stage.server(1).node.driver.engine.leader_hint in (1, 3), "the old voters have no leader"
            await kv.put("during", "the wait")
            await check_aborts(stage, kv, (1, 2, 3))
        successor.drive.hung_until.update(dict.fromkeys(CHANNELS, 0))

    run(script, "raft")


def test_two_lost_members_that_wait_for_each_other_can_be_removed_together():
    async def script(stage, kv):
        stage.server(1).kill()
        stage.server(4).kill()
        await asyncio.sleep(3)
        await members.begin_change(kv, Remove((1,)))
        assert "`paxoskv member remove 1 4`" in await check_waits(stage, (4,), through=2)
        await check_aborts(stage, kv, (1, 2, 3, 4, 5, 6, 7))
        await members.begin_change(kv, Remove((1, 4)))
        await check_ends_with(stage, (2, 3, 5, 6, 7))

    run(script, "paxos", nodes=7, replicas=3)


HANDOVER = "paxoskv.core.cluster.handover:Handover."
COORDINATOR = "paxoskv.paxos.move.coordinator:MoveCoordinator."
MEMBERSHIP = "paxoskv.raft.membership:Membership."
MUTANTS = {
    MethodMutant("a majority is enough", "M15", COORDINATOR + "_drops_live_copy", lambda self, ready: False): lambda: (
        test_a_replacement_waits_for_a_dead_successor_and_can_be_aborted("paxos", False)
    ),
    Mutant("an old report counts", "M15", COORDINATOR + "_finish", "copy(self._confirmed)", "copy(self._synced)"): (
        lambda: test_a_move_waits_for_a_successor_that_fails_after_its_sync("paxos", "power cut")
    ),
    MethodMutant(
        "a full disk is ready", "M15", "paxoskv.paxos.move.sync:Sync.is_ready", lambda self: self.is_complete
    ): lambda: test_a_move_waits_for_a_successor_that_fails_after_its_sync("paxos", "full disk"),
    MethodMutant(
        "only a node's own links count",
        "M15",
        "paxoskv.server.membership.move_watch:MoveWatch._reached_by_anyone",
        lambda self: set(self._peers.reachable()),
    ): lambda: test_a_node_that_reaches_neither_replica_does_not_finish_the_move("paxos"),
    Mutant("a reboot is a death", "M15", HANDOVER + "record_reachable", "_REBOOT_FACTOR", "1"): lambda: (
        test_a_leaving_node_that_reboots_is_not_taken_for_dead("paxos", (3,))
    ),
    Mutant("a connected node can vote", "L19", MEMBERSHIP + "next_configuration", "is_overdue or ", ""): (
        test_a_raft_move_whose_successor_hangs_at_the_joint_entry_still_tolerates_a_failure
    ),
    MethodMutant("a new majority is enough", "L19", MEMBERSHIP + "_awaited_nodes", lambda self, ready: []): (
        test_a_raft_move_that_loses_its_successor_after_the_joint_entry_still_tolerates_a_failure
    ),
    Mutant(
        "the move waits while joint", "L19", MEMBERSHIP + "next_configuration", "and has_lost_joiner", "and False"
    ): (test_a_raft_move_that_loses_its_successor_after_the_joint_entry_still_tolerates_a_failure),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_mutant_is_caught(mutant):
    with planted(mutant), pytest.raises(AssertionError, match=r"the move has finished|have no leader|OutcomeUnknown"):
        MUTANTS[mutant]()


def test_an_abort_does_not_depend_on_a_joiner_that_only_clients_reach():
    async def script(stage, kv):
        successor = await begin_replacement(stage, kv, old=1)
        with stage.cut_link(1, successor.host):
            await asyncio.sleep(5)
            was_moving, found = await asyncio.wait_for(members.abort_move(kv), 20)
        assert (was_moving, [each.id for each in found.members]) == (True, [1])

    run(script, nodes=1)
