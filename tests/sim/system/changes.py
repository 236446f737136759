"""Steps that the scripted tests of membership changes share."""

import asyncio
import contextlib
from dataclasses import replace

from harness.waiting import eventually_async

from paxoskv.client.admin import members
from paxoskv.core.errors import NotReached, OutcomeUnknown, Unavailable
from paxoskv.server import config

KEPT = {b"kept/%d" % number: b"%d" % number for number in range(40)}
JOIN_EPOCHS = {"paxos": 3, "raft": 2}
"""How many epochs a move takes if it adds nodes."""


async def write_kept(kv):
    await asyncio.gather(*[kv.put(key, value) for key, value in KEPT.items()])


async def read_kept(kv):
    return {key: value async for key, value, _ in kv.scan(b"kept/")}


async def apply(kv, change):
    """Do what `paxoskv member` does."""
    return await members.finish_change(kv, change, await members.begin_change(kv, change))


async def settled(kv, *ids):
    """Wait until no move is in progress and exactly these members are up and active."""

    async def settled_members():
        with contextlib.suppress(Unavailable, NotReached, OutcomeUnknown):
            found = await members.list_members(kv)
            assert not found.moving, found
            assert [each.id for each in found.members if each.up and each.state == "active"] == list(ids), found
            return found

    return await eventually_async(settled_members, timeout_s=15, interval_s=0.1)


async def admit_without_starting(stage):
    """Return a joiner that has crashed just before it received its admission."""
    cluster, last_id = stage.cluster, stage.cluster.map.last_id
    joiner = cluster.add_joiner()

    def kill_once_admitted(server, event):
        if cluster.map.last_id > last_id:
            joiner.kill()

    previous, cluster.on_event = cluster.on_event, kill_once_admitted
    await stage.until(lambda: not joiner.is_running)
    cluster.on_event = previous
    assert cluster.map.move
    assert joiner.drive.database.identity is None
    return joiner


async def lose_joiner(stage, is_joint=False):
    """Return a joiner that was admitted, and lost its disk before it started.

    With `is_joint`, Paxos mode counts on its vote, as if it had been lost just after it reported that it could vote.
    """
    joiner = await admit_without_starting(stage)
    if is_joint and stage.cluster.map.is_staged:
        node = stage.server(1).node
        node.context.loop.call_soon(node.context.spawn, node.members._propose(stage.cluster.map.activate_move()))
        await stage.until(lambda: not node.context.cluster_map.is_staged)
    stage.cluster.lose(joiner, cuts_power=False)
    return joiner


def replace_disk(stage, server, **flags):
    """Destroy a server's disk. Return a stopped server with an empty one, the same address and these further flags."""
    stage.cluster.lose(server, cuts_power=False)
    successor = stage.cluster.add_server(server.host)
    successor.startup = replace(server.startup, **flags)
    return successor


def edit_settings(server, **settings):
    """Change top-level settings in a server's cluster.toml."""
    file = server.startup.file
    server.startup = replace(server.startup, file=config.from_document({**file.document, **settings}, file.path))
