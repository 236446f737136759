"""The CLUSTER commands after nodes have moved to new client addresses, in virtual time."""

import asyncio
import contextlib

import pytest
from sim.system import scripted

from paxoskv.core.address import Address


async def ask(server, command):
    reader, writer = await asyncio.open_connection(*Address.parse(server.client_address))
    with contextlib.closing(writer):
        writer.write(command + b"\r\nQUIT\r\n")
        return await reader.read()


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_every_node_lists_the_announced_addresses(mode):
    async def script(stage, kv):
        servers = stage.cluster.servers
        for server in servers:
            server.client_address = f"{server.host.address}:7401"
            stage.cluster.write_file(dict(enumerate(servers, 1)), epoch=1)
            server.request_stop()
            await asyncio.sleep(2)
            server.start()
            await asyncio.sleep(2)
        assert stage.cluster.map.epoch == 0
        for server in servers:
            for command in (b"CLUSTER SLOTS", b"CLUSTER SHARDS", b"CLUSTER NODES"):
                reply = await ask(server, command)
                assert reply.count(b":7401") >= len(servers)
                assert b":7400" not in reply

    scripted.run(script, mode)
