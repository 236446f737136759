"""Real nodes and clients that do not know the time yet, in virtual time."""

import asyncio
from dataclasses import replace

import pytest

from paxoskv.core.errors import Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.slots import key_slot
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.scenario import draw
from paxoskv.sim.system.world import World, new_client

HOUR_S = 3600


def play(script, **changes):
    """Run `script(cluster)` once a cluster has formed."""
    world = World(replace(draw(0, "paxos"), capacity=Capacity(), operations_max=1000, **changes), None)
    cluster, finished = Cluster(world), []

    async def direct(loop):
        for server in cluster.servers:
            server.start()
        assert await world.wait_until(cluster.has_formed, 10)
        finished.append(await script(cluster))
        world.scheduler.is_stopped = True

    try:
        world.start_process(world.add_host("director"), direct)
        world.scheduler.run()
    finally:
        world.shut_down()
    assert world.failure is None, world.failure.message
    assert finished


def test_a_replica_set_that_restarts_without_most_members_refuses_only_new_ttls():
    async def script(cluster):
        async with new_client(cluster.endpoints()) as kv:
            await kv.put("key", "x", ttl=HOUR_S)
        for server in cluster.servers:
            server.kill()
        await asyncio.sleep(1)
        replicas = [cluster.servers[node - 1] for node in cluster.map.range_of(key_slot(b"key")).old]
        for server in replicas:
            server.start()
        async with new_client([server.client_address for server in replicas]) as kv:
            assert await kv.ttl("key") == pytest.approx(HOUR_S, abs=10)
            with pytest.raises(Unavailable, match="does not know the time"):
                await kv.put("key", "y", ttl=HOUR_S, timeout=0.5)
            await kv.put("key", "0")
            counters = await asyncio.gather(*[kv.incr("key") for _ in range(20)])
            assert sorted(each.value for each in counters) == list(range(1, 21))

    play(script, nodes=6, replicas=3)
