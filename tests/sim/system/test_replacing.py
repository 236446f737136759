"""`member replace` succeeds only if its standby was admitted, and a joined node restarts with the shared file."""

import asyncio
from dataclasses import replace

import pytest

from paxoskv.client.admin import members
from paxoskv.core.errors import BadRequest
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.wire.members import Abort, Remove, Replace
from sim.system.scripted import run

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def apply(kv, change):
    plan = await members.begin_change(kv, change)
    return members.is_applied(change, plan, await members.wait_for_move(kv, plan.epoch))


async def member_ids(kv):
    return [member.id for member in (await members.list_members(kv)).members]


def test_replacing_a_removed_node_fails_but_repeating_a_replacement_succeeds(mode):
    async def script(stage, kv):
        assert await apply(kv, Remove((4,)))
        standby = stage.cluster.add_joiner(standby=True)
        await asyncio.sleep(1)
        with pytest.raises(BadRequest, match=r"no node at .* was admitted"):
            await apply(kv, Replace(4, standby.peer_address))
        for _ in range(2):
            assert await apply(kv, Replace(3, standby.peer_address))
        assert await apply(kv, Replace(3))
        assert await member_ids(kv) == [1, 2, 5]

    run(script, mode, nodes=4)


def test_an_aborted_replacement_of_a_lost_joiner_is_no_success(mode):
    async def script(stage, kv):
        cluster = stage.cluster
        joiner, standby = cluster.add_joiner(), cluster.add_joiner(standby=True)
        assert await stage.world.wait_until(lambda: cluster.map.move, 10, poll_s=0.0001)
        cluster.lose(joiner, cuts_power=False)
        await asyncio.sleep(2)
        change = Replace(4, standby.peer_address)
        beginning = asyncio.ensure_future(members.begin_change(kv, change))
        assert await stage.world.wait_until(lambda: 5 in cluster.map.ids, 10, poll_s=0.0001)
        cluster.lose(standby, cuts_power=False)
        plan = await beginning
        await members.begin_change(kv, Abort(plan.epoch))
        found = await members.wait_for_move(kv, plan.epoch)
        assert [member.id for member in found.members] == [1, 2, 3]
        assert not members.is_applied(change, plan, found)

    run(script, mode)


def test_join_supersedes_the_database_of_a_start_under_the_lost_id(mode):
    async def script(stage, kv):
        cluster, server = stage.cluster, stage.cluster.servers[2]
        await kv.put("k", "v")
        server.kill()
        server.drive.discard_database()
        server.drive.files.clear()
        server.start()
        await asyncio.sleep(3)
        server.kill()
        server.startup = replace(server.startup, join=[cluster.servers[0].client_address], replaces=3)
        server.start()
        assert await stage.world.wait_until(lambda: [*cluster.map.ids] == [1, 2, 4] and not cluster.map.move, 30)
        with stage.killed(1):
            await kv.put("other", "v", timeout=30)
            assert await stage.read("k") == b"v"

    run(script, mode)


def test_joined_nodes_restart_with_the_shared_file_and_vote(mode):
    async def script(stage, kv):
        cluster = stage.cluster
        await kv.put("k", "v")
        cluster.lose(cluster.servers[2], cuts_power=False)
        joined = {}
        for name, replaces, ids in ((3, 3, [1, 2, 4]), (5, 0, [1, 2, 4, 5])):
            joined[name] = cluster.add_joiner(replaces)
            assert await stage.world.wait_until(lambda: [*cluster.map.ids] == ids and not cluster.map.move, 30)  # noqa: B023
        for name, server in joined.items():
            server.kill()
            server.startup = Startup(cluster.file, name, {"data": "data"})
            server.start()
        await asyncio.sleep(3)
        with stage.killed(1):
            await kv.put("other", "v", timeout=30)
            assert await stage.read("k") == b"v"
        assert [server.node.context.id for server in joined.values()] == [4, 5]

    run(script, mode)
