"""Faults for a scripted run, and the nodes' view of them."""

from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view


def break_links(stage, links):
    address = {number: server.host.address for number, server in enumerate(stage.cluster.servers, 1)}
    stage.world.network.blocked.update([(address[a], address[b]) for link in links for a, b in (link, link[::-1])])


def pause(stage, number, seconds):
    stage.cluster.servers[number - 1].process.loop.pause(seconds)


def seen_by(stage, number):
    node = stage.cluster.servers[number - 1].node
    return judge(own_view(node.context, node.peers, node.driver))


def leader_of(stage):
    return next(server.node for server in stage.cluster.servers if server.node).driver.engine.leader_hint


async def probe(stage, number, check):
    """Run a probe on the node's own loop."""
    node, results = stage.cluster.servers[number - 1].node, []

    async def ask():
        results.append(await check(node.dispatcher, seen_by(stage, number)))

    node.context.spawn(ask())
    assert await stage.world.wait_until(lambda: results, 10)
    return results[0]
