"""Key counts leave out the cluster's own records."""

import asyncio

import pytest
from sim.system.scripted import run

from paxoskv.client.requests.rpc import call
from paxoskv.core import operations
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.operations import Operation
from paxoskv.core.system_keys import MAP_KEY, SYSTEM_PREFIX, USERS_KEY
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.wire import backup as wire

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))


async def test_reserved_records_are_counted_across_a_restart(tmp_path):
    storage = await SqliteStorage.open(tmp_path, NODE)
    keys = [b"", b"a", SYSTEM_PREFIX[:-1], MAP_KEY, USERS_KEY, SYSTEM_PREFIX + b"other", b"\xff\xff\xff"]
    for _ in range(2):
        await storage.write_records([(key, b"record") for key in keys])
    await storage.write_records([(USERS_KEY, None), (b"a", None)])
    counts = [(storage.record_count, storage.reserved_count)]
    await storage.close()
    storage = await SqliteStorage.open(tmp_path, NODE)
    counts.append((storage.record_count, storage.reserved_count))
    await storage.close()
    assert counts == [(5, 3)] * 2


@pytest.mark.interpreted
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_status_counts_only_the_keys_of_clients(mode):
    async def script(stage, kv):
        async def counts():
            await asyncio.sleep(3)
            return [server.node.status()["keys"] for server in stage.cluster.servers]

        async def checkpoint_and_restart():
            for server in stage.cluster.servers:
                await call(kv, wire.COMPACT, None, wire.Compacted, node=server.node.context.id)
            found = await counts()
            with stage.killed(1, 2, 3):
                pass
            return found, await counts()

        await call(kv, wire.BEGIN_RESTORE, wire.BeginRestore(b"d" * 32, 2**50, 1, 1), int, timeout=30)
        node = stage.cluster.servers[0].node
        node.context.spawn(node.dispatcher.execute(Operation(operations.PUT, SYSTEM_PREFIX + b"new", b"")))
        assert await counts() == [0] * 3
        assert await checkpoint_and_restart() == ([0] * 3, [0] * 3)
        await kv.put_many([("a", ""), ("b", "")])
        assert await counts() == [2] * 3
        assert await checkpoint_and_restart() == ([2] * 3, [2] * 3)

    run(script, mode)
