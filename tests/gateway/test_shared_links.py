"""All callers of a gateway share its connections to the nodes, so bulk reads need a gateway of their own."""

import asyncio

import pytest
from sim.system.gateways import Redis, start_gateway
from sim.system.scripted import run

KEYS, VALUE = 100, "x" * 100_000


@pytest.mark.parametrize("is_shared", [True, False])
def test_bulk_reads_fail_another_callers_writes_only_through_the_same_gateway(is_shared):
    async def script(stage, kv):
        first = await start_gateway(stage)
        second = first if is_shared else await start_gateway(stage)
        bulk, other = await Redis.open(first.redis_address), await Redis.open(second.redis_address)
        for number in range(KEYS):
            await bulk.call(f"SET k{number} {VALUE}")
        # Both gateways are behind one slow link, as on one machine. Their callers are not.
        network = stage.world.network
        stage.limit_bandwidth(20e6, first.host)
        network.links[second.host.address] = network.links[first.host.address]
        lanes = network.lanes
        network.lanes = lambda route: [] if stage.here.address in route else lanes(route)
        reads, replies = asyncio.create_task(bulk.pipeline(*[f"GET k{number}" for number in range(KEYS)])), []
        while not reads.done():
            await asyncio.sleep(0.02)
            replies += await other.pipeline("INCR n", "GET n")
        errors = [reply.split()[0] for reply in replies if str(reply).startswith("-")]
        assert errors[:2] == (["-UNKNOWN", "-UNAVAILABLE"] if is_shared else [])

    run(script)
