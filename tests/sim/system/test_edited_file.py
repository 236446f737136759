"""Replacing and adding nodes through cluster.toml: docs/reference/replacement.md."""

import asyncio
from collections import Counter

import pytest

from paxoskv.client.admin import members
from paxoskv.wire.members import Remove
from sim.system.changes import JOIN_EPOCHS, KEPT, edit_settings, read_kept, settled, write_kept
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def list_nodes(stage, nodes, epoch):
    """Give the servers at these positions a cluster.toml in which their positions are their ids."""
    stage.cluster.write_file({node: stage.server(node) for node in nodes}, epoch)


@MODES
def test_no_data_is_lost_when_all_disks_are_replaced_in_turn(mode):
    async def script(stage, kv):
        cluster, added, done = stage.cluster, Counter(), asyncio.Event()

        async def keep_counting(key):
            while not done.is_set():
                added[key] += 1
                assert (await kv.incr(key)).value == added[key]
                await asyncio.sleep(0.05)

        await write_kept(kv)
        deleted = list(KEPT)[::3]
        await asyncio.gather(*map(kv.delete, deleted))
        [cluster_id] = {node["cluster_id"] for node in await kv.status()}
        async with asyncio.TaskGroup() as writers:
            for number in range(4):
                writers.create_task(keep_counting(f"counter/{number}"))
            for lost in (1, 2, 3):
                cluster.lose(stage.server(lost), cuts_power=False)
                cluster.add_server(stage.host(lost))
                listed = range(lost + 1, lost + 4)
                list_nodes(stage, listed, epoch=lost + 1)
                for node in listed:
                    await stage.restart(node)
                await settled(kv, *listed)
            done.set()
        async with stage.connect() as fresh:
            assert [node["cluster_id"] for node in await fresh.status()] == [cluster_id] * 3
        assert await read_kept(kv) == {key: value for key, value in KEPT.items() if key not in deleted}
        assert {key: int((await kv.get(key)).value) for key in added} == added

    run(script, mode)


@MODES
def test_the_new_node_may_start_first_and_one_edited_member_starts_the_move(mode):
    async def script(stage, kv):
        await write_kept(kv)
        stage.cluster.lose(stage.server(3), cuts_power=False)
        new = stage.cluster.add_server(stage.host(3))
        list_nodes(stage, [1, 2, 4], epoch=2)
        new.start()
        await stage.until_logged(new, "node 4 is not a member yet")
        assert await read_kept(kv) == KEPT
        await stage.restart(1)
        await settled(kv, 1, 2, 4)
        assert "differ from the cluster's" not in stage.log(new)
        stage.server(1).kill()
        assert await read_kept(kv) == KEPT

    run(script, mode)


@MODES
def test_a_correct_edit_gets_no_advice_to_change_the_file(mode):
    async def script(stage, kv):
        new = [stage.cluster.add_server() for _ in range(3)]
        list_nodes(stage, range(1, 7), epoch=2)
        for server in new:
            server.start()
            await stage.until_logged(server, "is not a member yet")
        await stage.restart(1)
        await settled(kv, *range(1, 7))
        assert [node for node in range(1, 7) if "give both the same" in stage.log(node)] == []

    run(script, mode)


@MODES
def test_an_edit_whose_new_node_never_starts_changes_nothing_and_can_be_undone(mode):
    async def script(stage, kv):
        await write_kept(kv)
        stage.cluster.add_server()
        list_nodes(stage, [1, 2, 3, 4], epoch=2)
        for node in (1, 2):
            await stage.restart(node)
            await stage.until_logged(node, "the new node 4 is not running yet")
        stage.server(3).kill()
        assert await read_kept(kv) == KEPT
        list_nodes(stage, [1, 2, 3], epoch=1)
        await stage.restart(1)
        assert (await settled(kv, 1, 2)).epoch == 0
        assert await read_kept(kv) == KEPT

    run(script, mode)


@MODES
def test_an_edited_file_becomes_a_move_even_for_a_node_that_missed_the_first_one(mode):
    async def script(stage, kv):
        await write_kept(kv)
        await stage.stop(1)
        await members.begin_change(kv, Remove((4,)))
        await stage.until(lambda: stage.server(4).exit_reason == "it was removed")
        new = stage.cluster.add_server(stage.host(4))
        list_nodes(stage, [1, 2, 3, 5], epoch=2)
        new.start()
        stage.server(1).start()
        assert (await settled(kv, 1, 2, 3, 5)).epoch == 2 + JOIN_EPOCHS[mode]
        stage.server(2).kill()
        assert await read_kept(kv) == KEPT

    run(script, mode, nodes=4)


def test_edited_replicas_take_effect_only_through_a_move():
    async def script(stage, kv):
        await write_kept(kv)
        edit_settings(stage.server(1), replicas=3)
        await stage.restart(1)
        await stage.until_logged(1, "its replicas differ")
        assert (await settled(kv, 1, 2, 3)).epoch == 0
        assert await read_kept(kv) == KEPT

        edit_settings(stage.server(1), epoch=2)
        await stage.restart(1)
        await stage.until(lambda: stage.cluster.map.epoch == 2)
        assert (await settled(kv, 1, 2, 3)).replicas == 3
        stage.server(2).kill()
        assert await read_kept(kv) == KEPT

    run(script, replicas=1)
