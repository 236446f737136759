"""A new node counts in no quorum before it can vote (M16 in sharding.md)."""

import asyncio
from unittest.mock import Mock

import pytest
from harness.rules import Rules
from msgspec import msgpack
from msgspec.structs import replace

from paxoskv.client.admin import members
from paxoskv.core import features
from paxoskv.core.cluster.handover import Handover
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos.move.store import slots_held
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.http import NodeSource
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.monitoring.survey import view_of
from paxoskv.wire import peer
from paxoskv.wire.members import Abort
from sim.system.changes import KEPT, admit_without_starting, lose_joiner, read_kept, settled, write_kept
from sim.system.faults import probe
from sim.system.scripted import run
from sim.system.test_planned_changes import prompt_writes, slow_starts

rules = Rules()
COORDINATOR = "paxos.move.coordinator:MoveCoordinator."
ACTIVATE = COORDINATOR + "_activate_if_ready"
MEMBERS = "server.membership.members:Members."
MAP = "core.cluster.map:ClusterMap."


async def check_stays_staged(stage, seconds=0.8):
    await asyncio.sleep(seconds)
    assert stage.cluster.map.is_staged


@rules.catches("M16", "no move is staged", MEMBERS + "preview", "joint.stage_move()", "joint")
@rules.catches("M16", "staged replicas vote", "core.cluster.placement:Placement.__init__", ".in_force()", "")
@rules.catches("M16", "a staged move finishes", COORDINATOR + "tick", "context.placement.map.is_staged", "False")
def test_a_single_node_serves_until_its_new_node_has_started_and_then_copies_its_keys():
    async def script(stage, kv):
        async with prompt_writes(stage, kv):
            joiner = stage.cluster.add_joiner()
            await settled(kv, 1, 2)
        assert [each.is_staged for each in stage.cluster.maps_since(1) if each.move] == [True, False]
        assert joiner.node.driver.engine.records.resident.keys() >= KEPT.keys()

    with slow_starts({2: 0.3}):
        run(script, nodes=1)


@rules.catches("M16", "a majority is enough", COORDINATOR + "_can_vote", "ready.issuperset(self._joining())", "True")
def test_a_cluster_tolerates_a_failure_however_long_its_new_node_takes_to_start():
    async def script(stage, kv):
        joiner = await admit_without_starting(stage)
        await check_stays_staged(stage, 11)
        found = await members.list_members(kv)
        assert (found.waiting_for, found.tolerated_failures) == ((4,), 1)
        assert [each.state for each in found.members] == ["active", "active", "active", "joining"]
        async with prompt_writes(stage, kv):
            stage.server(3).kill()
        assert await read_kept(kv) == KEPT
        joiner.start()
        await settled(kv, 1, 2, 4)

    run(script)


@rules.catches("M16", "repair waits", "paxos.maintain.walk:Walk.can_compare", "map.is_joint", "map.move")
def test_a_replica_catches_up_while_a_move_waits_for_its_new_node():
    async def script(stage, kv):
        await lose_joiner(stage)
        with stage.killed(3):
            await write_kept(kv)
            # Restarts empty the handoff queues, so only a comparison can find the missed writes.
            await stage.restart(1)
            await stage.restart(2)
        await check_stays_staged(stage, 10)
        assert stage.server(3).node.driver.engine.records.resident.keys() >= KEPT.keys()
        assert check_stop(view_of(await kv.status(timeout=1)), [1]).safe

    run(script)


@rules.catches("M16", "only present quorums count", MAP + "staged_replica_sets", "if self.is_staged", "if False")
def test_it_is_not_safe_to_stop_a_node_that_a_staged_move_is_about_to_need():
    async def script(stage, kv):
        await admit_without_starting(stage)
        await check_stays_staged(stage)
        node = stage.server(1).node
        for view in (view_of(await kv.status(timeout=1)), own_view(node.context, node.peers, node.driver)):
            verdict = check_stop(view, [2])
            assert not verdict.safe
            assert "move" in verdict.summary

    run(script, nodes=1)


@rules.catches("M16", "one member's links are enough", ACTIVATE, "context.now < self._links_due", "False")
@rules.catches("M16", "a new node activates", ACTIVATE, "context.node in self._joining()", "False")
def test_a_move_waits_some_time_for_every_member_to_reach_the_new_node():
    async def script(stage, kv):
        joiner = await admit_without_starting(stage)
        with stage.cut_link(1, joiner.host):
            joiner.start()
            await check_stays_staged(stage, 2)
            await stage.until(lambda: not stage.cluster.map.is_staged)

    run(script)


@rules.catches("M16", "the new nodes are enough", COORDINATOR + "_can_vote", "is_majority(each.new, ready)", "True")
def test_a_move_stays_staged_while_its_new_replicas_have_no_majority():
    async def script(stage, kv):
        new = stage.cluster.add_server()
        file = stage.cluster.write_file({1: stage.server(1), 2: stage.server(2), 3: stage.server(3), 4: new}, epoch=2)
        new.start()
        # Two replicas of each key, so that some new sets need node 3.
        await members.begin_change(kv, replace(file.as_change(), replicas=2))
        with stage.killed(3):
            await check_stays_staged(stage, 3.5)
            assert (await members.list_members(kv)).waiting_for == (3,)
        await settled(kv, 1, 2, 3, 4)

    run(script)


def test_a_node_that_serves_its_old_slots_reports_them_as_available_while_a_move_is_staged():
    async def script(stage, kv):
        new = stage.cluster.add_server()
        file = stage.cluster.write_file({1: stage.server(1), 2: stage.server(2), 3: new}, epoch=2)
        new.start()
        await members.begin_change(kv, replace(file.as_change(), replicas=3))
        new.kill()
        await check_stays_staged(stage)
        [lost] = stage.cluster.map.range_of(key_slot(MAP_KEY)).old
        [other] = {1, 2} - {lost}
        with stage.killed(lost):
            await asyncio.sleep(1)
            assert await probe(stage, other, probes.check_node) is None
            ranges = NodeSource(stage.server(other).node, storage=Mock()).overview()["ranges"]
            assert {(each["old"], each["available"]) for each in ranges} == {((other,), True), ((lost,), False)}

    run(script, nodes=2, replicas=1)


@rules.catches("M16", "an abort ends with its epoch", MAP + "has_move_of", "self.move.staged_at or ", "")
def test_an_abort_that_names_the_staged_epoch_ends_the_joint_move():
    async def script(stage, kv):
        await lose_joiner(stage, is_joint=True)
        await members.begin_change(kv, Abort(0))
        assert stage.cluster.map.move
        await members.begin_change(kv, Abort(1))
        assert stage.cluster.map.ids == (1,)

    run(script, nodes=1)


@rules.catches("M16", "an abort is tried once", MEMBERS + "abort", "while not dry_run", "if not dry_run")
def test_an_abort_that_loses_its_epoch_to_the_joint_map_is_repeated():
    async def script(stage, kv):
        await lose_joiner(stage)
        node = stage.server(1).node
        propose = node.members._propose
        node.members._propose = lambda abort: propose(stage.cluster.map.activate_move() if abort.epoch == 2 else abort)
        await members.begin_change(kv, Abort(1))
        assert (stage.cluster.map.epoch, stage.cluster.map.ids) == (3, (1,))

    run(script, nodes=1)


@rules.catches("M16", "no feature gate", MEMBERS + "preview", "features.STAGED_MOVES in self._cluster.features", "True")
def test_no_move_is_staged_without_the_feature():
    async def script(stage, kv):
        stage.cluster.add_joiner()
        assert (await settled(kv, 1, 2)).epoch == 2

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(peer, "CAPABILITIES", tuple(each for each in peer.CAPABILITIES if each != features.STAGED_MOVES))
        run(script, nodes=1)


@rules.catches("M16", "staged replicas hold slots", MAP + "stage_move", " + (epoch == self.epoch)", "")
def test_a_staged_move_leads_to_the_joint_map_that_could_have_begun_an_epoch_later():
    stable, wanted = ClusterMap.of([1, 2, 3], 3), [Member(node) for node in range(1, 7)]
    staged = stable.begin_move(wanted, 3).stage_move()
    assert ClusterMap.decode(staged.encode()) == staged
    assert (staged.in_force().ranges, slots_held(staged, 4, staged.epoch)) == (stable.ranges, 0)
    assert staged.activate_move().ranges == replace(stable, epoch=1).begin_move(wanted, 3).ranges


def test_a_move_that_was_not_staged_is_encoded_as_by_earlier_releases():
    joint = ClusterMap.of([1]).begin_move([Member(1), Member(2)], 0)
    assert msgpack.decode(joint.encode())[5] == [[2], [], 0]


@rules.catches("M15", "activation forgets", "core.cluster.handover:Handover._reset", "joint_epoch", "epoch")
def test_a_replica_that_was_reached_while_the_move_was_staged_stays_live():
    staged, handover = ClusterMap.of([1, 2, 3]).begin_move(map(Member, (1, 2, 4)), 0).stage_move(), Handover(10)
    handover.record_reachable(staged, (1, 2, 3), 0)
    handover.begin(staged.activate_move(), (1, 2, 4), 1)
    assert 3 in handover.live_nodes(60)


test_mutant = rules.mutant_test()
