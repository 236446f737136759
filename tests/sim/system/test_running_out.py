"""A cluster that runs out of client connections or node ids."""

import asyncio

import pytest

from paxoskv.client.nodes.connection import LOST, Connection
from paxoskv.core.address import Address
from paxoskv.core.errors import NotReached
from paxoskv.core.operations import PUT
from paxoskv.runtime import resources
from paxoskv.server.monitoring import findings
from paxoskv.server.monitoring.survey import assess
from paxoskv.wire import client as wire
from paxoskv.wire.members import LIST, MemberList, Remove
from sim.system.changes import apply, settled
from sim.system.faults import seen_by
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def fill(stage):
    """Lower the limit of node 1 to its open connections, and return its address."""
    node = stage.server(1).node
    node.dispatcher.resources.clients_max = node.clients.count
    return Address.parse(stage.server(1).client_address)


async def connect_for_status(address):
    """The HELLO arrives in two parts."""
    hello = wire.pack_hello(is_status_only=True)
    connection = Connection(str(address), lambda *_: None, hello[:9])
    await asyncio.get_running_loop().create_connection(lambda: connection, *address)
    await asyncio.sleep(0.05)
    connection.transport.write(hello[9:])
    await connection.handshake
    return connection


@MODES
def test_a_full_node_reports_its_status_even_while_silent_connections_wait(mode):
    async def script(stage, kv):
        address = fill(stage)
        silent = await asyncio.gather(*[asyncio.open_connection(*address) for _ in range(40)])
        status = await (await connect_for_status(address)).status()
        assert (status["clients"], status["clients_max"]) == (1 + 32, 1)
        for reader, writer in silent:
            assert await reader.read() == wire.TOO_MANY
            writer.close()
        for health in (assess(await kv.status()), seen_by(stage, 1), seen_by(stage, 2)):
            assert [each.message for each in health.findings] == ["node 1 uses 1 of its 1 client connections"]

    run(script, mode)


def test_idle_status_connections_keep_out_neither_a_health_check_nor_a_client_within_the_limit():
    async def script(stage, kv):
        address = fill(stage)
        idle = [await connect_for_status(address) for _ in range(40)]
        assert (await idle[-1].status())["clients"] == 1 + 32
        stage.server(1).node.dispatcher.resources.clients_max += 1
        async with stage.through(1, timeout=0.5) as client:
            assert await client.put("k", "v")

    run(script)


def test_no_client_can_work_or_stay_over_the_limit():
    async def script(stage, kv):
        address, answers = fill(stage), []
        with pytest.raises(NotReached, match="accepts at most"):
            await stage.through(1, timeout=0.5)
        idle, writing, calling = [await connect_for_status(address) for _ in range(3)]
        writing.submit(PUT, b"k", b"v", None, 1000, lambda status, *_: answers.append(status))
        with pytest.raises(NotReached, match="only reports its status"):
            await calling.call(LIST, None, MemberList)
        await stage.until(lambda: idle.closed, within_s=16)
        assert (answers, (await kv.get("k")).value, stage.server(1).node.clients.count) == ([LOST], None, 1)

    run(script)


@MODES
def test_a_removed_member_frees_its_file_descriptors_but_not_its_id(mode, monkeypatch):
    monkeypatch.setattr(findings, "NODE_ID_MAX", 6)
    monkeypatch.setattr(resources, "_SMALL_CLUSTER_MEMBERS", 3)

    async def script(stage, kv):
        clients = stage.server(1).node.clients
        assert clients.limit == stage.host(1).clients_max - 2
        await apply(kv, Remove((4,)))
        await settled(kv, 1, 2, 3)
        assert clients.limit == stage.host(1).clients_max
        for health in (assess(await kv.status()), seen_by(stage, 1)):
            [message] = [each.message for each in health.findings if each.kind == "node-ids-low"]
            assert "at most 2 of the 3 members" in message

    run(script, mode, nodes=4)
