"""A node that stops gracefully answers every command that it has begun."""

import asyncio

import pytest
from harness.scripted_redis import run_with_clients

pytestmark = [pytest.mark.interpreted, pytest.mark.parametrize("mode", ["paxos", "raft"])]


async def stop_node(stage, *clients):
    """Stop node 1, and return the one reply that each client gets before its connection ends."""
    server = stage.cluster.servers[0]
    await asyncio.sleep(0.05)
    server.request_stop()
    replies = [await client.read() for client in clients]
    for client in clients:
        assert await client.reader.read() == b""
        client.writer.close()
    assert await stage.world.wait_until(lambda: not server.is_running, 2)
    return replies


def test_scripts_and_transactions_that_wait_for_the_worker_are_refused_without_effect(mode):
    async def script(stage, observer, *clients):
        context = stage.cluster.servers[0].node.context
        context.options.script_worker.evaluate = lambda request: context.loop.create_future()
        clients[0].send(["EVAL", "return redis.call('incr', KEYS[1])", 1, "k"])
        clients[1].send(["EVAL", "return 1", 0])
        await clients[2]("MULTI", "INCR k")
        clients[2].send("EXEC")
        for reply in await stop_node(stage, *clients):
            assert reply.startswith("-UNAVAILABLE the node is stopping")
        assert await observer("GET k") == [None]

    run_with_clients(script, mode, via=(2, 1, 1, 1))


def test_a_command_of_many_steps_is_answered(mode):
    async def script(stage, client):
        client.send(["DEL", *range(8000)], "PING")
        node = stage.cluster.servers[0].node
        assert await stage.world.wait_until(node.driver.operations_in_flight, 1, poll_s=0.0001)
        stage.cluster.servers[0].request_stop()
        assert (await client.read()).startswith(("-UNAVAILABLE", "-UNKNOWN"))
        assert await client.read() == "+PONG"

    run_with_clients(script, mode, via=(1,))


def test_without_a_quorum_each_reply_says_whether_the_command_may_have_run(mode):
    async def script(stage, client):
        await client("SET k 0")
        with stage.killed(2, 3):
            client.send("SET k 1", "SET k 2 XX")
            await asyncio.sleep(0.05)
            stage.cluster.servers[0].request_stop()
            assert (await client.read()).startswith("-UNKNOWN")
            assert (await client.read()).startswith("-UNAVAILABLE")

    run_with_clients(script, mode, via=(1,))
