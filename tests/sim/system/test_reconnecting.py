"""Member commands wait briefly for a member that is reconnecting, and still refuse a change that needs a dead one."""

import asyncio
from dataclasses import replace

import pytest

from paxoskv.client.admin import members
from paxoskv.core.errors import Unavailable
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.scenario import draw
from paxoskv.sim.system.world import World, new_client
from paxoskv.wire.members import Remove, Replace, SetReplicas

DRY_RUNS = pytest.mark.parametrize("dry_run", [False, True], ids=["real", "dry-run"])
# Between nodes only, so that a client always connects to a restarted node sooner than its peers do.
PEER_LATENCY_S = 0.05


def run(script, mode="paxos", replicas=0):
    """Run `script(cluster, kv)` on three nodes in virtual time. The client talks only to node 1."""
    world = World(replace(draw(0, mode, nodes=3, replicas=replicas), latency_s=0.0005), None)
    cluster, finished = Cluster(world), []

    async def main(loop):
        for server in cluster.servers:
            server.start()
        assert await world.wait_until(cluster.has_formed, 10)
        await asyncio.sleep(1)
        async with new_client([cluster.servers[0].client_address], discover=False) as kv:
            await script(cluster, kv)
        finished.append(True)
        world.scheduler.is_stopped = True

    try:
        world.start_process(world.add_host("operator"), main)
        world.scheduler.run()
    finally:
        world.shut_down()
    assert world.failure is None, world.failure.message
    assert finished


def routes(cluster, server):
    own, others = server.host.address, [each.host.address for each in cluster.servers if each is not server]
    return [route for other in others for route in ((own, other), (other, own))]


async def kill(server):
    server.kill()
    await asyncio.sleep(1)


async def start(cluster, server):
    """Start a node and return once its client port is open, which is what the launcher waits for."""
    cluster.world.network.slow.update(dict.fromkeys(routes(cluster, server), PEER_LATENCY_S))
    server.start()
    assert await cluster.world.wait_until(lambda: server.node, 10, poll_s=0.001)


async def apply(kv, change, dry_run=False):
    reply = await members.begin_change(kv, change, dry_run)
    assert reply.transfers
    if not dry_run:
        assert members.is_applied(change, reply, await members.wait_for_move(kv, reply.epoch))


@DRY_RUNS
@pytest.mark.parametrize(
    ("mode", "replicas", "restarted", "change"),
    [
        ("paxos", 1, 3, Remove((3,))),
        ("paxos", 1, 1, Remove((3,))),
        ("paxos", 1, 3, SetReplicas(3)),
        ("raft", 0, 3, Remove((2,))),
    ],
    ids=str,
)
def test_a_change_is_accepted_as_soon_as_a_restarted_node_is_ready(mode, replicas, restarted, change, dry_run):
    async def script(cluster, kv):
        await kill(cluster.servers[restarted - 1])
        await start(cluster, cluster.servers[restarted - 1])
        await apply(kv, change, dry_run)

    run(script, mode, replicas)


def test_a_node_is_replaced_as_soon_as_it_is_ready_after_a_restart():
    async def script(cluster, kv):
        standby = cluster.add_joiner(standby=True)
        await kill(cluster.servers[2])
        await start(cluster, cluster.servers[2])
        await apply(kv, Replace(3, standby.peer_address))

    run(script, replicas=1)


def test_a_standby_that_stops_during_the_wait_is_not_admitted():
    async def script(cluster, kv):
        standby = cluster.add_joiner(standby=True)
        await kill(cluster.servers[2])
        replacing = asyncio.create_task(members.begin_change(kv, Replace(3, standby.peer_address), False))
        await asyncio.sleep(0.3)
        await kill(standby)
        await start(cluster, cluster.servers[2])
        with pytest.raises(Unavailable, match="the cluster cannot reach"):
            await replacing
        assert cluster.map.epoch == 0

    run(script, replicas=1)


def test_the_wait_ends_with_a_quorum_although_another_node_stays_down():
    async def script(cluster, kv):
        await kill(cluster.servers[2])
        await kill(cluster.servers[1])
        await start(cluster, cluster.servers[1])
        async with asyncio.timeout(1):
            await apply(kv, Remove((3,)), dry_run=True)

    run(script)


@pytest.mark.parametrize("seconds", [14, 15, 16, 17, 18])
def test_a_change_is_accepted_as_soon_as_a_long_partition_has_healed(seconds):
    """The links have reached their longest backoff, which the command cuts short wherever the partition ends."""

    async def script(cluster, kv):
        network, cut = cluster.world.network, routes(cluster, cluster.servers[2])
        network.blocked.update(cut)
        await asyncio.sleep(seconds)
        network.blocked.subtract(cut)
        network.retransmit()
        async with asyncio.timeout(1.3):  # A connection attempt in progress repeats its SYN after a second.
            await apply(kv, Remove((3,)), dry_run=True)

    run(script, replicas=1)


async def add_joiner_and_kill_it(cluster):
    joiner = cluster.add_joiner()
    assert await cluster.world.wait_until(lambda: joiner.node, 10, poll_s=0.0001)
    await kill(joiner)
    assert cluster.map.move
    return joiner


def test_a_dry_run_does_not_take_a_restarted_joiner_for_lost():
    async def script(cluster, kv):
        await start(cluster, await add_joiner_and_kill_it(cluster))
        try:
            await apply(kv, Remove((4,)), dry_run=True)
        except Unavailable:
            # A page that is sent before the link is up in both directions is lost, and delays the move.
            assert cluster.map.move
            await apply(kv, Remove((4,)), dry_run=True)

    run(script, replicas=1)


def test_a_lost_joiner_is_replaced_while_another_member_reconnects():
    async def script(cluster, kv):
        await add_joiner_and_kill_it(cluster)
        standby = cluster.add_joiner(standby=True)
        await kill(cluster.servers[2])
        await start(cluster, cluster.servers[2])
        await apply(kv, Replace(4, standby.peer_address))

    run(script, replicas=1)


@DRY_RUNS
def test_a_change_that_needs_a_dead_node_is_refused_after_a_short_wait(dry_run):
    async def script(cluster, kv):
        await kill(cluster.servers[2])
        async with asyncio.timeout(2.5):
            with pytest.raises(Unavailable, match=r"nodes 3 has no quorum \(unreachable: 3\); restore"):
                await members.begin_change(kv, Remove((3,)), dry_run)
        assert cluster.map.epoch == 0

    run(script, replicas=1)


def test_a_change_that_does_not_need_a_dead_node_does_not_wait_for_it():
    async def script(cluster, kv):
        await kill(cluster.servers[2])
        async with asyncio.timeout(0.5):
            await apply(kv, Remove((3,)), dry_run=True)

    run(script)
