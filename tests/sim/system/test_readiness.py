"""Once a node's start is complete, the next node may stop. A start that waits for the operator completes too."""

import asyncio

import pytest

from paxoskv.server.lifecycle.readiness import PEERS_WAIT_S, wait_until_started
from sim.system.changes import edit_settings, replace_disk
from sim.system.faults import leader_of
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def start(stage, node, within_s=PEERS_WAIT_S + 3, on_refused=bool):
    """Do what `systemctl start` does. Return the node's status, or None if the start does not complete."""
    server, statuses = stage.server(node), []

    async def report():
        statuses.append(await wait_until_started(server.node, on_refused=on_refused))

    server.start()
    await stage.world.wait_until(lambda: server.node, 10, poll_s=0.0001)
    server.node.context.loop.call_soon(server.node.context.spawn, report())
    await stage.world.wait_until(lambda: statuses, within_s, poll_s=0.0001)
    return statuses[0] if statuses else None


@MODES
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_rolling_restart_without_pauses_fails_no_call(mode, nodes):
    async def script(stage, kv):
        async def count():
            for number in range(1, 10**6):
                assert (await kv.incr("count", timeout=1)).value == number
                await asyncio.sleep(0.005)

        counting = asyncio.ensure_future(count())
        for node in [*range(1, nodes + 1)] * 2:
            await stage.stop(node)
            assert await start(stage, node, within_s=3) == "started"
        assert not counting.done(), counting.exception()
        counting.cancel()

    run(script, mode, nodes)


@MODES
def test_a_start_waits_for_the_link_to_a_running_peer(mode):
    async def script(stage, kv):
        await stage.stop(1)
        with stage.cut_link(1, 3):
            starting = asyncio.ensure_future(start(stage, 1))
            await asyncio.sleep(PEERS_WAIT_S / 2)
            assert not starting.done()
        assert await starting == "started"

    run(script, mode)


@MODES
def test_a_stopped_cluster_can_be_started_one_node_after_another(mode):
    async def script(stage, kv):
        await stage.stop(1, 2, 3)
        status = await start(stage, 1, on_refused=lambda: stage.world.fail("assertion", "no peer refuses"))
        assert status.startswith("started with a problem: no quorum")
        assert [await start(stage, node, within_s=5) for node in (2, 3)] == ["started"] * 2

    run(script, mode)


@MODES
def test_the_first_nodes_of_a_new_cluster_do_not_wait(mode):
    async def script(stage, _):
        for node in (1, 2):
            assert "waits to join" in await start(stage, node, within_s=1)

    run(script, mode, is_formed=False)


@MODES
@pytest.mark.parametrize("mistake", ["limits", "disk"])
def test_the_start_of_a_refused_node_does_not_complete(mode, mistake):
    async def script(stage, kv):
        await stage.stop(3)
        server = stage.server(3)
        if mistake == "limits":
            edit_settings(server, limits={"key_bytes_max": 2000})
        else:
            server = replace_disk(stage, server)
        began, refused_at = stage.now, []
        assert await start(stage, server, 3 * PEERS_WAIT_S, lambda: refused_at.append(stage.now)) is None
        assert 0 < refused_at[0] - began - PEERS_WAIT_S < 3, "the refusal is reported once it has lasted"

    run(script, mode)


def test_the_start_of_a_raft_follower_lasts_until_it_has_caught_up():
    async def script(stage, kv):
        behind, other = {1, 2, 3} - {leader_of(stage)}
        await stage.stop(behind)
        for part in range(6):
            await kv.put_many({f"key/{part}/{number}": bytes(20_000) for number in range(100)})
        stage.limit_bandwidth(4_000_000, behind)
        began = stage.now
        assert await start(stage, behind, within_s=60) == "started"
        assert stage.now - began > PEERS_WAIT_S
        await stage.stop(other)
        await kv.put("key", "value", timeout=1)

    run(script, "raft")
