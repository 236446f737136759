"""The ways in which one node can fail. Each is a coroutine that keeps the fault up until the run ends."""

import asyncio

FAILURES = {}
_FOR_GOOD_S = 600


def failure(function):
    FAILURES[function.__name__.replace("_", " ")] = function
    return function


def outgoing(stage, server, peers=True, clients=True):
    hosts = [each.host for each in stage.cluster.servers if peers and each is not server] + [stage.here] * clients
    return [(server.host.address, host.address) for host in hosts]


def both_ways(routes):
    return routes + [route[::-1] for route in routes]


@failure
async def killed(stage, server):
    server.kill()


@failure
async def gone(stage, server):
    server.kill(cuts_power=True)


@failure
async def paused(stage, server):
    server.process.loop.pause(_FOR_GOOD_S)


@failure
async def throttled(stage, server):
    while True:
        server.process.loop.pause(0.05)
        await asyncio.sleep(0.1)


@failure
async def cut_from_peers(stage, server):
    stage.world.network.blocked.update(both_ways(outgoing(stage, server, clients=False)))


@failure
async def cut_from_clients(stage, server):
    stage.world.network.blocked.update(both_ways(outgoing(stage, server, peers=False)))


@failure
async def cannot_send(stage, server):
    stage.world.network.blocked.update(outgoing(stage, server))


@failure
async def cannot_receive(stage, server):
    stage.world.network.blocked.update([route[::-1] for route in outgoing(stage, server)])


@failure
async def flapping(stage, server):
    network, routes = stage.world.network, both_ways(outgoing(stage, server))
    while True:
        network.blocked.update(routes)
        await asyncio.sleep(0.5)
        network.blocked.subtract(routes)
        network.retransmit()
        await asyncio.sleep(0.7)


@failure
async def packet_loss(stage, server):
    stage.world.network.loss.update(dict.fromkeys(both_ways(outgoing(stage, server)), 0.2))


@failure
async def slow_disk(stage, server):
    server.drive._latencies_s = dict.fromkeys(server.drive._latencies_s, 0.2)


@failure
async def hung_disk(stage, server):
    server.drive.hung_until = dict.fromkeys(server.drive.hung_until, stage.now + _FOR_GOOD_S)
