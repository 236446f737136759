"""Helpers for tests that change the members of a live cluster."""

import asyncio
import contextlib
import itertools
import subprocess
import sys

import paxoskv
from harness.processes import running_cluster
from harness.waiting import eventually_async
from paxoskv.client.admin.members import list_members
from paxoskv.server import config

TIMEOUT_S = 120


def growable_cluster(folder, nodes, mode="paxos", replicas=None, http=False):
    """Run a cluster that has free ports for nine nodes."""
    return running_cluster(folder, nodes, mode=mode, replicas=replicas, http=http, ports_for=9)


def edit_members(cluster, replacing=(), adding=0, same_address=True):
    """Raise the file epoch in cluster.toml, replace and add nodes, and return the new ids."""
    old, first = cluster.config, min(cluster.config.nodes.values(), key=lambda node: node.client)
    entries = [(node.id, str(node.client), str(node.peer), node.data.name) for node in old.nodes.values()]
    new = range(max(old.nodes) + 1, max(old.nodes) + 1 + len(replacing) + adding)
    for number, replaced in itertools.zip_longest(new, replacing):
        model, offset = (old.node(replaced), 0) if replaced and same_address else (first, number - 1)
        client, peer = (f"{host}:{port + offset}" for host, port in (model.client, model.peer))
        entries.append((number, client, peer, f"node-{number}"))
    text = config.render(old.cluster, old.mode, [each for each in entries if each[0] not in replacing], None, False)
    old.path.write_text(text.replace("epoch = 1", f"epoch = {old.epoch + 1}"))
    cluster.config = config.load(old.path)
    return list(new)


async def restart(cluster, number):
    """Stop a node if it runs, and start it with the present cluster.toml."""
    if number in cluster.nodes:
        await asyncio.to_thread(cluster.stop, number)
    cluster.start(number)
    await asyncio.to_thread(cluster.wait_ready, number)


async def close_server(server):
    """Let accepted sockets get their transports first; asyncio leaks them if the server closes in between."""
    for listening in server.sockets:
        server.get_loop().remove_reader(listening.fileno())
    for _ in range(3):
        await asyncio.sleep(0)
    server.close()


async def until_logged(cluster, number, text):
    node = cluster.nodes[number]
    await eventually_async(lambda: text.encode() in node.log_path.read_bytes()[node.log_begin :])


async def exit_code(cluster, number):
    process = cluster.nodes[number].process
    await eventually_async(lambda: process.poll() is not None)
    cluster.kill(number)
    return process.returncode


async def until_members(kv, condition):
    async def matching_members():
        with contextlib.suppress(paxoskv.Unavailable, paxoskv.NotReached, paxoskv.OutcomeUnknown):
            found = await list_members(kv)
            assert condition(found), found
            return found
        return None

    return await eventually_async(matching_members)


async def settled(kv, *ids):
    """Wait until no move is in progress and exactly these members are up and active."""

    def is_settled(found):
        active = [member.id for member in found.members if member.up and member.state == "active"]
        return not found.moving and active == list(ids)

    return await until_members(kv, is_settled)


async def member_command(cluster, *arguments):
    command = [sys.executable, "-m", "paxoskv", "member", *arguments, "--endpoints", ",".join(cluster.endpoints)]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=TIMEOUT_S)


async def write_keys(kv, count=200):
    expected = {b"kept/%d" % n: b"%d" % n for n in range(count)}
    await asyncio.gather(*[kv.put(key, value, timeout=TIMEOUT_S) for key, value in expected.items()])
    return expected


async def read_keys(kv):
    return {key: value async for key, value, _ in kv.scan(b"kept/", timeout=TIMEOUT_S)}
