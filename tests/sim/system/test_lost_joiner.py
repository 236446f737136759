"""A node that is lost while it joins: docs/guides/scale.md."""

from dataclasses import replace

import pytest

from paxoskv.client.admin import members
from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.survey import assess
from paxoskv.wire.members import Remove, Replace
from sim.system.changes import KEPT, apply, lose_joiner, read_kept, settled, write_kept
from sim.system.faults import probe
from sim.system.scripted import run

pytestmark = pytest.mark.parametrize(
    ("mode", "is_joint"), [("paxos", False), ("paxos", True), ("raft", False)], ids=["staged-paxos", "paxos", "raft"]
)


def test_a_single_node_aborts_the_join_of_a_lost_node(mode, is_joint):
    async def script(stage, kv):
        await write_kept(kv)
        await lose_joiner(stage, is_joint)
        await members.abort_move(kv)
        await settled(kv, 1)
        assert await read_kept(kv) == KEPT

    run(script, mode, nodes=1)


def test_health_shows_whether_a_single_node_serves_without_its_lost_joiner(mode, is_joint):
    async def script(stage, kv):
        await lose_joiner(stage, is_joint)
        serves = not is_joint
        assert assess(await kv.status()).quorum == serves
        assert (await members.list_members(kv)).tolerated_failures == (0 if serves else -1)
        assert (await probe(stage, 1, probes.check_cluster) is None) == serves

    run(script, mode, nodes=1)


def test_a_lost_joiner_is_removed_or_replaced(mode, is_joint):
    async def script(stage, kv):
        await write_kept(kv)
        await lose_joiner(stage, is_joint)
        await apply(kv, Remove((2,)))
        await settled(kv, 1)

        lost = await lose_joiner(stage, is_joint)
        standby = stage.cluster.add_joiner(standby=True, host=lost.host)
        await stage.until_logged(standby, "paxoskv member replace")
        await apply(kv, Replace(3))
        await settled(kv, 1, 4)
        await apply(kv, Remove((4,)))

        await lose_joiner(stage, is_joint)
        stage.cluster.add_joiner(replaces=5)
        await settled(kv, 1, 6)
        assert await read_kept(kv) == KEPT

    run(script, mode, nodes=1)


def test_a_degraded_cluster_aborts_a_join_and_then_admits_only_a_replacement(mode, is_joint):
    async def script(stage, kv):
        await write_kept(kv)
        await lose_joiner(stage, is_joint)
        stage.server(3).kill()
        await apply(kv, Remove((4,)))
        await settled(kv, 1, 2)
        assert await read_kept(kv) == KEPT

        joiner = stage.cluster.add_joiner()
        await stage.until_logged(joiner, "--replace 3")
        with stage.killed(joiner):
            joiner.startup = replace(joiner.startup, replaces=3)
        await settled(kv, 1, 2, 5)
        stage.server(1).kill()
        assert await read_kept(kv) == KEPT

    run(script, mode)
