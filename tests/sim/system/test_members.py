"""Growing, shrinking and repairing a cluster: docs/guides/scale.md."""

import asyncio
import random
from dataclasses import replace

import pytest

from paxoskv.client.admin import members
from paxoskv.core.errors import Unavailable
from paxoskv.server.lifecycle import node_files
from paxoskv.sim.system.clients import RecordedClient
from paxoskv.sim.workload import Workload
from paxoskv.wire.members import Remove, Replace, SetReplicas
from sim.system.changes import (
    KEPT,
    admit_without_starting,
    apply,
    lose_joiner,
    read_kept,
    replace_disk,
    settled,
    write_kept,
)
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def until_removed(stage, *nodes):
    await stage.until(lambda: not any(stage.server(node).is_running for node in nodes))
    assert {stage.server(node).exit_reason for node in nodes} == {"it was removed"}


@MODES
def test_a_single_node_grows_to_three_and_is_removed(mode):
    async def script(stage, kv):
        await write_kept(kv)
        (await admit_without_starting(stage)).start()
        third = stage.cluster.add_joiner()
        third.startup = replace(third.startup, zone="c")
        assert [member.zone for member in (await settled(kv, 1, 2, 3)).members] == ["", "", "c"]

        third.kill()
        await settled(kv, 1, 2)
        with pytest.raises(Unavailable, match=r"nodes 2, 3 would have no quorum \(unreachable: 3\)"):
            await apply(kv, Remove((1,)))
        third.startup = replace(third.startup, join=(), overrides={"data": "data"})
        await stage.start(third)
        before = await settled(kv, 1, 2, 3)
        first = (await members.begin_change(kv, Remove((1,)), dry_run=True)).transfers[0]
        assert (first.node, first.before, first.gains, first.loses) == (1, 16384, 0, 16384)
        assert (await members.list_members(kv)).epoch == before.epoch

        await apply(kv, Remove((1,)))
        await until_removed(stage, 1)
        stage.server(1).start()
        await stage.until(lambda: "was removed from its cluster" in stage.server(1).exit_reason)
        assert await read_kept(kv) == KEPT

    run(script, mode, nodes=1)


@MODES
def test_a_node_with_rejoin_replaces_each_disk_that_it_loses(mode):
    async def script(stage, kv):
        await write_kept(kv)
        cluster, server = stage.cluster, stage.server(3)
        for new in (4, 5):
            server = replace_disk(stage, server, rejoin=True)
            server.start()
            await settled(kv, 1, 2, new)

        # The operator does not know that id 5 is taken.
        listed = {1: stage.server(1), 2: stage.server(2), 3: server, 5: cluster.add_server()}
        server.startup = replace(server.startup, file=cluster.write_file(listed, epoch=1))
        await stage.restart(server)
        assert "node id in use" in stage.log(server)
        assert server.node.context.id == 5
        await settled(kv, 1, 2, 5)
        stage.server(1).kill()
        assert await read_kept(kv) == KEPT

    run(script, mode)


@MODES
def test_a_joiner_at_the_address_of_a_lost_node_waits_for_the_command_that_replaces_it(mode):
    async def script(stage, kv):
        await write_kept(kv)
        stage.cluster.lose(stage.server(2), cuts_power=False)
        joiner = stage.cluster.add_joiner(host=stage.host(2))
        await stage.until_logged(joiner, "paxoskv member replace 2")
        await apply(kv, Replace(2))
        await settled(kv, 1, 3, 4)
        stage.server(1).kill()
        assert await read_kept(kv) == KEPT

    run(script, mode)


@MODES
def test_an_aborted_join_removes_the_new_node(mode):
    async def script(stage, kv):
        await admit_without_starting(stage)
        was_moving, found = await members.abort_move(kv)
        assert was_moving
        assert [member.id for member in found.members] == [1, 2, 3]

    run(script, mode)


@MODES
def test_a_node_with_rejoin_that_loses_its_disk_right_after_its_admission_ends_that_move_itself(mode):
    async def script(stage, kv):
        replace_disk(stage, await lose_joiner(stage), rejoin=True).start()
        await settled(kv, 1, 2, 3, 5)

    run(script, mode)


@MODES
def test_status_shows_a_new_node_as_joining_until_its_move_ends(mode):
    async def script(stage, kv):
        joiner = await admit_without_starting(stage)
        await stage.until(lambda: all(stage.server(node).node.context.cluster_map.move for node in (1, 2, 3)))
        await stage.stop(2, 3)
        await stage.start(joiner)
        async with stage.through(joiner) as one:
            await asyncio.sleep(1)
            assert (await one.status())[0]["joining"]
            stage.server(2).start()
            await settled(one, 1, 2, 4)
            assert not (await one.status())[0]["joining"]

    run(script, mode)


@MODES
def test_a_node_that_knows_no_current_member_catches_up(mode):
    async def script(stage, kv):
        await write_kept(kv)
        with stage.killed(3):
            for node in (1, 2):
                stage.cluster.add_joiner(replaces=node)
            await until_removed(stage, 1, 2)
        await settled(kv, 3, 4, 5)
        stage.server(4).kill()
        assert await read_kept(kv) == KEPT
        await stage.stop(3)
        assert set(stage.server(3).drive.files[node_files.SETTINGS].departed) == {1, 2}

    run(script, mode)


def test_a_restored_ticket_is_not_admitted_again():
    async def script(stage, kv):
        joiner = await admit_without_starting(stage)
        snapshot = dict(joiner.drive.files)
        joiner.start()
        await settled(kv, 1, 2)
        restored = replace_disk(stage, joiner)
        restored.drive.files.update(snapshot)
        restored.start()
        await stage.until(lambda: not restored.is_running)
        assert "old copy of node 2" in restored.exit_reason

    run(script, nodes=1)


def test_a_joined_node_publishes_its_new_address():
    async def script(stage, kv):
        cluster = stage.cluster
        joiner = cluster.add_joiner()
        await settled(kv, 1, 2)
        cluster.check_clock_majority = lambda: None  # It finds servers by the peer addresses in the map.
        address = joiner.peer_address = f"{joiner.host.address}:7501"
        flags = {"data": "data", "listen_peer": address, "peer": address}
        joiner.startup = replace(joiner.startup, join=(), overrides=flags)
        joiner.kill()
        await stage.start(joiner)
        await stage.until(lambda: cluster.map.members[1].peer == address)
        assert (await settled(kv, 1, 2)).members[1].peer == address
        assert await kv.put("k", "v")

    run(script, nodes=1)


@MODES
def test_clients_see_no_error_from_1_to_3_6_9_and_4_nodes(mode):
    async def script(stage, kv):
        cluster, history, done = stage.cluster, stage.world.history, asyncio.Event()
        workload = Workload("mixed", 16, reads=0.35, hot=0.1, rng=random.Random(1))

        async def keep_calling(name):
            client = RecordedClient(stage.world, name, kv, workload.saw)
            while not done.is_set():
                assert await client.execute(workload.draw(), 5.0), client.last_error
                await asyncio.sleep(0.1)

        await write_kept(kv)
        async with asyncio.TaskGroup() as clients:
            for number in range(4):
                clients.create_task(keep_calling(f"client {number}"))
            for size in (3, 6, 9):
                while len(cluster.servers) < size:
                    cluster.add_joiner()
                if size == 6:
                    await stage.until(lambda: cluster.map.move)
                    stage.server(2).kill()
                    await stage.start(2)
                await settled(kv, *range(1, size + 1))
                if mode == "paxos":
                    await apply(kv, SetReplicas(3))
            await apply(kv, Remove((1, 2, 3, 5, 7)))
            await settled(kv, 4, 6, 8, 9)
            await until_removed(stage, 1)
            done.set()
        assert await read_kept(kv) == KEPT
        assert history.outcomes()["ok"] > 100
        assert history.judge(trusts_clocks=True) == (None, 0)

    run(script, mode, nodes=1)
