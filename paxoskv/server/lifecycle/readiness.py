"""Decides when a node's start is complete, so that `systemctl restart` may return and the next node may stop.

A start is complete once the node serves and has its links. But the operator may be starting a stopped cluster, one node
after another, and the first node cannot serve until the command has returned. So the start of a node that waits for
others completes too: at once if the node has never voted, and otherwise after `PEERS_WAIT_S`.

The start of a node that its peers refuse never completes. They run, so waiting for them explains nothing, and a rolling
restart must fail here before it spreads the mistake to a second node. It reports the refusal, so that `paxoskv host`
need not wait for it if another node of the host serves.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.server.monitoring import probes
from paxoskv.server.monitoring.health import judge
from paxoskv.server.monitoring.own_view import own_view
from paxoskv.server.monitoring.view import View
from paxoskv.server.node import Node
from paxoskv.wire import peer_refusal

PEERS_WAIT_S: Final = 15.0
"""Longer than reconnecting and an election take, with the default election timeout."""
_CHECK_INTERVAL_S: Final = 0.1


async def wait_until_started(
    node: Node, on_catching_up: Callable[[], object] = bool, on_refused: Callable[[], object] = bool
) -> str:
    """Return once the node's start is complete, with a description of the node's state.

    A Raft follower serves only once it has caught up, which has no time limit. `on_catching_up` is called meanwhile.
    `on_refused` is called while the peers refuse the node, once that has outlasted any reconnection.
    """
    context, peers = node.context, node.peers
    deadline = context.now() + PEERS_WAIT_S
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PEERS_WAIT_S):
            for link in peers.member_links().values():
                await link.attempted.wait()
    while True:
        refusal = peers.refusal()
        if refusal is None or refusal.kind == peer_refusal.NOT_ADMITTED:
            if context.id not in peers.reachable_voters():
                return "started; it waits to join the cluster"
            view = own_view(context, peers, node.driver)
            if (problem := await _find_problem(node, view)) is None:
                return "started"
            if context.config.mode == "raft" and not view.lacks_leader and context.id in view.lagging():
                on_catching_up()
                deadline = context.now() + PEERS_WAIT_S
            elif context.now() > deadline:
                return f"started with a problem: {problem}"
        elif context.now() > deadline:
            on_refused()
        await asyncio.sleep(_CHECK_INTERVAL_S)


async def _find_problem(node: Node, view: View) -> str | None:
    # The node may serve through the very peer that stops next, so it needs its links to the others too.
    if any([node.context.id in link for link in view.broken_links()]):
        return "a link to a running peer is missing"
    return await probes.check_node(node.dispatcher, judge(view))
