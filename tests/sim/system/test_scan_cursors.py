"""Redis SCANs whose pages go to different nodes while nodes and links fail."""

import asyncio
import contextlib

import pytest

from paxoskv.core.address import Address
from sim.system.scripted import run

KEYS = [b"key%02d" % number for number in range(20)]
pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def page(stage, node, cursor):
    """Return the next cursor and the keys, or the error."""
    reader, writer = await asyncio.open_connection(*Address.parse(stage.cluster.first_endpoints[node - 1]))
    with contextlib.closing(writer):
        writer.write(b"SCAN %d COUNT 1\r\nQUIT\r\n" % cursor)
        lines = (await reader.read()).splitlines()[:-1]
    return lines[0] if len(lines) == 1 else (int(lines[2]), lines[5::2])


async def begin(stage, kv):
    """Store the keys, and return a cursor of node 1 that is at the second key."""
    for key in KEYS:
        await kv.put(key, b"")
    cursor, keys = await page(stage, 1, 0)
    assert keys == KEYS[:1]
    return cursor


async def finish(stage, nodes, cursor):
    found = KEYS[:1]
    for node in nodes * len(KEYS):
        cursor, keys = await page(stage, node, cursor)
        found += keys
        if not cursor:
            break
    return found


def test_a_cursor_outlives_its_node_and_a_rolling_restart(mode):
    async def script(stage, kv):
        cursor = await begin(stage, kv)
        for node, others in ((1, [2, 3]), (2, [1, 3]), (3, [2, 1])):
            with stage.killed(node):
                await asyncio.sleep(5)
                assert await finish(stage, others, cursor) == KEYS
            await asyncio.sleep(5)

    run(script, mode)


def test_a_scan_ends_between_two_nodes_without_a_link(mode):
    async def script(stage, kv):
        first, second = [server.host.address for server in stage.cluster.servers[:2]]
        stage.world.network.blocked.update([(first, second), (second, first)])
        await asyncio.sleep(15)
        assert await finish(stage, [2, 1], await begin(stage, kv)) == KEYS

    run(script, mode)


def test_a_lost_cursor_is_invalid_only_once_its_node_says_so(mode):
    async def script(stage, kv):
        cursor = await begin(stage, kv)
        with stage.killed(1):
            with stage.killed(2, 3):
                await asyncio.sleep(1)
            await asyncio.sleep(5)
            assert (await page(stage, 2, cursor)).startswith(b"-UNAVAILABLE no reachable node knows this cursor")
        await asyncio.sleep(5)
        assert await page(stage, 1, 0) != (cursor, KEYS[:1])
        for node in (1, 2):
            for each in (cursor, 1, -1, 2**64 - 1):
                assert (await page(stage, node, each)).startswith(b"-ERR invalid cursor")

    run(script, mode)


def test_a_silent_peer_delays_the_refusal_of_a_cursor_only_briefly(mode):
    async def script(stage, kv):
        cursor = await begin(stage, kv)
        stage.cluster.servers[0].kill(cuts_power=True)
        async with asyncio.timeout(3):
            assert (await page(stage, 2, cursor + 1)).startswith(b"-UNAVAILABLE")

    run(script, mode)
