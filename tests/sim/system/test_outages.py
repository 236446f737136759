"""During an outage, a Redis or HTTP command gets an error within about its timeout, and does not run afterwards."""

import asyncio
import contextlib
import itertools
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.frontends.request_stats import RequestStats
from paxoskv.sim.system.nodes import InlineWorker
from paxoskv.transactions.results import UNANSWERED
from sim.system.gateways import INCR, Redis, blocked, codes, connect, start_gateway
from sim.system.scripted import run
from sim.system.test_http_ids import api_address, enable_api

SLOWEST_S = 5
STALLS = "frontends.stalls:Stalls."
HOSTS = pytest.mark.parametrize("host", ["gateway", "node"])
ORDERS = pytest.mark.parametrize("order", ["FULL", "KEY"])
PATTERNS = {
    "one lock": (4, lambda number: [f"SET lock {number} NX"]),
    "many keys": (200, lambda number: [f"SET k{number} {number}"]),
    "one counter": (200, lambda number: ["INCR n", "PTTL n"]),
    "sessions": (100, lambda number: [f"GET k{number}" if number % 10 else f"SET k{number} v"]),
    "one script": (4, lambda number: [f"EVAL {INCR} 2 a b"]),
    "many transactions": (20, lambda number: ["MULTI", f"SET a{number} 1", f"SET b{number} 1", "EXEC"]),
    "deletions": (4, lambda number: [f"GET g{number}", f"DEL k{number} j{number}"]),
    "scans": (2, lambda number: ["SCAN 0"]),
}
rules = Rules()


async def send_steadily(stage, redis, per_s, seconds, commands_of):
    """Send on one connection without waiting. Returns a task for the last reply to each call, with its wait."""
    sent = asyncio.Queue()

    async def read():
        replies = []
        for _ in range(per_s * seconds):
            began, count = await sent.get()
            replies.append((str((await redis.read_many(count))[-1]), stage.now - began))
        return replies

    reading = asyncio.create_task(read())
    for number in range(per_s * seconds):
        redis.send(*(commands := commands_of(number)))
        sent.put_nowait((stage.now, len(commands)))
        await asyncio.sleep(1 / per_s)
    return reading


@rules.catches(
    "wait", "no timeouts", STALLS + "record", "host.now() >= deadline - _EARLY_S", "False", "gateway", "one lock", "KEY"
)
@HOSTS
@ORDERS
@pytest.mark.parametrize("pattern", PATTERNS)
def test_no_reply_takes_much_longer_than_a_timeout_and_no_refused_write_runs(host, pattern, order):
    per_s, commands_of = PATTERNS[pattern]

    async def script(stage, kv):
        redis = await connect(stage, host, order)
        with stage.killed(2, 3):
            await asyncio.sleep(1)
            reading = await send_steadily(stage, redis, per_s, 8, commands_of)
            await asyncio.wait([reading], timeout=SLOWEST_S)
            assert reading.done()
        replies = reading.result()
        assert max(wait for _, wait in replies) < SLOWEST_S
        assert {reply.split()[0] for reply, _ in replies} <= {"-UNAVAILABLE", "-OVERLOADED"}
        await asyncio.sleep(2)
        assert await redis.call("DBSIZE") == 0
        assert not str(await redis.call(*commands_of(0))).startswith(("-UNAVAILABLE", "-OVERLOADED"))

    run(script)


@rules.catches("wait", "only a gateway", STALLS + "record", "host.now() >= deadline - _EARLY_S", "False", "KEY")
@ORDERS
def test_the_wait_is_bounded_on_a_node_whose_peers_answer_but_cannot_write(order):
    """A node that has lost its links refuses commands at once, so only such a fault makes them wait there."""

    async def script(stage, kv):
        redis = await connect(stage, "node", order)
        for node in (2, 3):
            stage.server(node).node._storage.stall(True)
        replies = await (await send_steadily(stage, redis, 4, 8, PATTERNS["one lock"][1]))
        assert all(reply.startswith("-") for reply, _ in replies)
        assert max(wait for _, wait in replies) < SLOWEST_S

    run(script)


@HOSTS
def test_the_same_holds_in_raft_mode(host):
    async def script(stage, kv):
        redis = await connect(stage, host)
        with stage.killed(2, 3):
            await asyncio.sleep(2)
            replies = await (await send_steadily(stage, redis, 4, 8, PATTERNS["one lock"][1]))
        assert max(wait for _, wait in replies) < SLOWEST_S
        await asyncio.sleep(2)
        assert await redis.call("GET lock") is None

    run(script, "raft")


def replicas_of(stage, key):
    return stage.server(1).node.dispatcher.replicas_of(key.encode())


def has_quorum(stage, key, dead):
    return len(set(replicas_of(stage, key)) - set(dead)) >= 2


@rules.catches(
    "wait", "all shards", STALLS + "_is_silent", "not is_majority(replicas, self._reachable)", "True", "gateway", "FULL"
)
@HOSTS
@pytest.mark.parametrize("case", ["KEY", "FULL", "two keys"])
def test_the_keys_of_healthy_shards_keep_working(host, case):
    """With the full order, only reads do: a write is refused if it has arrived before another's failure (G6)."""

    def keys_of(number):
        return [f"k{number}", f"j{7 * number}"][: 1 + (case == "two keys")]

    def commands_of(number):
        return [{"KEY": "SET {} v", "FULL": "GET {}", "two keys": "MGET {} {}"}[case].format(*keys_of(number))]

    async def script(stage, kv):
        redis = await connect(stage, host, "KEY" if case == "KEY" else "FULL")
        with stage.paused(4, 5):
            replies = await (await send_steadily(stage, redis, 300 if case == "KEY" else 30, 6, commands_of))
        expected = [all(has_quorum(stage, key, (4, 5)) for key in keys_of(each)) for each in range(len(replies))]
        assert [not reply.startswith("-") for reply, _ in replies] == expected
        assert 0 < sum(expected) < len(expected)
        assert max(wait for _, wait in replies) < SLOWEST_S

    run(script, nodes=5, replicas=3)


@rules.catches("wait", "silence", STALLS + "_is_silent", "silent <= shards", "False")
@rules.catches(
    "wait",
    "a whole timeout",
    "frontends.redis.pipeline:Pipeline._deadline_of",
    "self.stalls.timed_out_at + _AFTER_TIMEOUT_S",
    "0",
)
def test_the_wait_is_also_bounded_if_the_gateway_reaches_nodes_that_do_not_reach_each_other():
    """GETV joins no batch, so each read could take a timeout."""

    async def script(stage, kv):
        redis, nodes = await connect(stage, "gateway"), range(1, 6)
        keys = sorted(map(str, range(200)), key=lambda key: replicas_of(stage, key))
        by_shard = [list(each) for _, each in itertools.groupby(keys, lambda key: replicas_of(stage, key))]
        with blocked(stage, nodes, nodes):
            await asyncio.sleep(1)
            began = stage.now
            await redis.pipeline(*[f"GETV {key}" for key in by_shard[0][:4] + by_shard[1][:4]])
            assert stage.now - began < SLOWEST_S

    run(script, nodes=5, replicas=3)


def mset(keys):
    """Return an MSET of the first 20 keys. That is enough for the executor to take it for part of a bulk load."""
    return "MSET " + " ".join([f"{key} 1" for key in itertools.islice(keys, 20)])


@rules.catches(
    "wait", "bulk jobs", "frontends.redis.atomic.executor:Executor._commit_bulk", "if is_error(", "if 0 and ("
)
def test_the_msets_of_many_connections_do_not_each_wait_for_a_timeout_in_turn():
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        clients = [await Redis.open(gateway.redis_address) for _ in range(4)]
        with stage.killed(2, 3):
            await asyncio.sleep(1)
            began = stage.now
            replies = await asyncio.gather(*[each.call(mset(range(20))) for each in clients])
            assert stage.now - began < SLOWEST_S
        assert {reply.split()[0] for reply in replies} <= {"-UNAVAILABLE", "-OVERLOADED"}

    run(script)


@HOSTS
def test_a_bulk_load_that_takes_many_timeouts_succeeds_and_its_wait_is_measured(host):
    async def script(stage, kv):
        gateway = await start_gateway(stage) if host == "gateway" else None
        front = gateway.gateway.host if gateway else stage.server(1).node.dispatcher
        sessions = (gateway.gateway.connections if gateway else stage.server(1).node.clients).redis
        stats = front.resources.stats = RequestStats()
        redis = await Redis.open(gateway.redis_address) if gateway else await connect(stage, host)
        network, delay_s = stage.world.network, stage.world.network.delay_s
        network.delay_s = lambda route: delay_s(route) + 0.2 * (stage.here.address not in route)
        began = stage.now
        redis.send(*[f"SET k{number:04} v" for number in range(4000)])
        await asyncio.sleep(0.1)
        assert sessions.queued_bytes() == pytest.approx((4000 - 256) * 31, rel=0.1)
        assert await redis.read_many(4000) == ["OK"] * 4000
        assert stage.now - began > 6
        assert sessions.queued_bytes() == 0
        assert stats.latency["put"].sum_s / 4000 > (stage.now - began) / 3

    run(script)


@rules.catches(
    "wait",
    "bulk batches",
    "frontends.redis.atomic.executor:Executor._commit_bulk",
    "<= queue.timed_out_at else",
    "< 0 else",
)
def test_neither_do_msets_that_share_a_batch_across_shards():
    async def script(stage, kv):
        clients, dispatcher = [await connect(stage, "node") for _ in range(5)], stage.server(1).node.dispatcher
        dispatcher.replicas_of = lambda key: (1, 2, 3, key[-1])  # A shard for each key.

        def time_out(operation, session, is_counted):
            answer = [(operation, UNANSWERED)]
            asyncio.get_running_loop().call_later(operation.deadline - dispatcher.now(), dispatcher.deliver, answer)

        dispatcher.submit_transaction, began = time_out, stage.now
        await asyncio.gather(
            *[
                each.call(mset([f"k{number}", *[f"hot{each}-" for each in range(19)]]))
                for number, each in enumerate(clients)
            ]
        )
        assert stage.now - began < SLOWEST_S

    run(script)


def key_in(stage, is_healthy, dead=(4, 5)):
    return (key for key in map(str, itertools.count()) if has_quorum(stage, key, dead) == is_healthy)


@rules.catches("wait", "any shard", STALLS + "_is_silent", "silent <= shards", "silent & shards", "MSET")
@pytest.mark.parametrize("command", ["MSET", "DEL"])
def test_a_failed_command_on_two_shards_does_not_get_the_healthy_one_refused(command):
    async def script(stage, kv):
        redis, good = await connect(stage, "node", "KEY"), key_in(stage, True)
        keys = [next(key_in(stage, False)), next(good)]
        for node in (4, 5):
            stage.server(node).node._storage.stall(True)
        first = f"MSET {keys[0]} 1 {keys[1]} 1" if command == "MSET" else f"DEL {keys[0]} {keys[1]}"
        await kv.put(keys[1], "v")
        replies = await redis.pipeline(f"SET {next(good)} v", first, *[f"SET {next(good)} v" for _ in range(400)])
        assert replies[2:] == ["OK"] * 400

    run(script, nodes=5, replicas=3)


def test_an_mset_on_a_healthy_shard_succeeds_behind_other_connections_msets_on_a_lost_one():
    async def script(stage, kv):
        gateway, good, bad = await start_gateway(stage), key_in(stage, True), key_in(stage, False)
        other, *loaders = [await Redis.open(gateway.redis_address) for _ in range(7)]
        with stage.paused(4, 5):
            gateway.gateway.connections.redis.executor._window._free = 40
            for each in loaders:
                each.send(mset(bad))
            await asyncio.sleep(0.1)
            async with asyncio.timeout(SLOWEST_S):
                assert await other.call(mset(good)) == "OK"

    run(script, nodes=5, replicas=3)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize(("order", "command", "reply"), [("KEY", "SET k{} v", "OK"), ("FULL", "GET k{}", None)])
def test_a_busy_key_gets_only_its_own_commands_refused_also_through_a_single_node(mode, order, command, reply):
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        redis = await Redis.open(gateway.redis_address, order)
        with stage.cut_link(gateway.host, 1), stage.cut_link(gateway.host, 3):
            await asyncio.sleep(4)
            with mock.patch.object(InlineWorker, "evaluate", side_effect=lambda *_: asyncio.Future()):
                replies = await redis.pipeline(f"EVAL {INCR} 1 busy", *map(command.format, range(400)), "GET busy")
        assert codes(replies) == ["-OVERLOADED", *[reply] * 400, "-OVERLOADED"]

    run(script, mode)


@rules.catches("wait", "http", "frontends.http.connection:Connection._run", "+ _REFUSES_S", "- 1", "gateway")
@HOSTS
def test_pipelined_http_requests_do_not_each_wait_for_a_timeout_in_turn(host):
    async def script(stage, kv):
        await enable_api(stage)
        address = (await start_gateway(stage)).api_address if host == "gateway" else api_address(stage, 1)
        reader, writer = await asyncio.open_connection(*address)

        async def statuses(count):
            writer.write(
                b"".join(b"PUT /v1/kv/k%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % each for each in range(count))
            )
            return [(await reader.readuntil(b"HTTP/1.1 "), await reader.readexactly(3))[1] for _ in range(count)]

        with contextlib.closing(writer):
            with stage.killed(2, 3):
                await asyncio.sleep(1)
                began = stage.now
                assert set(await statuses(50)) == {b"503"}
                assert stage.now - began < 6
            await asyncio.sleep(0.5)
            assert set(await statuses(3)) == {b"204"}

    run(script)


test_mutant = rules.mutant_test()
