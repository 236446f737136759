"""Peers that are connected but unresponsive, and what a node logs about its quorum."""

import asyncio
import re

import pytest

from sim.system.scripted import run

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])


def quorum_events(stage):
    return re.findall(r'event="([\w ]*majority[\w ]*)"', stage.log(1))


def test_a_node_with_silent_peers_fails_fast_until_they_respond(mode):
    async def script(stage, _):
        async with stage.through(1) as kv:
            await kv.put("k", "v")
            with stage.paused(2, 3):
                await stage.until(lambda: quorum_events(stage), within_s=6)
                assert stage.log(1).count('event="peer silent"') == 2
                assert {peer["state"] for peer in (await kv.status())[0]["peers"].values()} <= {"silent", "down"}
                async with asyncio.timeout(0.01):
                    [refusal] = await stage.redis(1, "GET k")
                assert "cut off from the majority" in refusal
            assert (await kv.incr("n", timeout=1)).value == 1
            await stage.until(lambda: quorum_events(stage) == ["no majority", "majority reached"], within_s=1)

    run(script, mode)


def test_a_forming_cluster_logs_no_loss_of_quorum(mode):
    async def script(stage, _):
        await stage.start(1)
        await asyncio.sleep(10)
        assert "event=joining" in stage.log(1)
        assert "majority" not in stage.log(1)

    run(script, mode, is_formed=False)
