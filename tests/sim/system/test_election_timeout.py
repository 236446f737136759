"""Raft mode's `election_timeout` in cluster.toml."""

import asyncio
from dataclasses import replace

import pytest

from paxoskv.server import config
from sim.system.scripted import run


async def start_with(stage, *timeouts):
    """Start each node from a file of its own, with its timeout, or with none for None."""
    for server, timeout in zip(stage.cluster.servers, timeouts, strict=True):
        file = server.startup.file
        document = file.document | ({"election_timeout": timeout} if timeout else {})
        server.startup = replace(server.startup, file=config.from_document(document, file.path))
    await stage.start(1, 2, 3)
    await stage.until(stage.cluster.has_formed, 60)


async def find_leader(kv):
    await kv.put("key", "value", timeout=60)
    [leader] = [each for each in await kv.status() if each["raft"]["role"] == "leader"]
    return leader["node"], leader["raft"]["term"]


@pytest.mark.parametrize(("setting", "timeout_s"), [("50ms", 0.05), (0.1, 0.1), (None, 0.4), ("2s", 2)])
def test_the_timeout_sets_the_outage_after_a_freeze_and_causes_no_election_before(setting, timeout_s):
    async def script(stage, _):
        await start_with(stage, *[setting] * 3)
        async with stage.connect() as kv:
            leader, term = await find_leader(kv)
            assert {each["raft"]["election_timeout_s"] for each in await kv.status()} == {timeout_s}
            await asyncio.sleep(3)
            assert await find_leader(kv) == (leader, term)
            with stage.paused(leader):
                began = stage.now
                assert (await kv.incr("count", timeout=60)).value == 1
                # The last heartbeat came up to an eighth of the timeout before the freeze.
                assert 7 / 8 * timeout_s < stage.now - began < 2 * timeout_s + 0.1

    run(script, "raft", is_formed=False)


def test_nodes_with_different_timeouts_lose_no_write():
    async def script(stage, _):
        await start_with(stage, "50ms", None, "2s")
        async with stage.connect() as kv:
            for count in range(1, 7):
                with stage.paused(count % 3 + 1):
                    assert (await kv.incr("count", timeout=30)).value == count
                await asyncio.sleep(1)

    run(script, "raft", is_formed=False)
