"""Redis transactions against real nodes in virtual time: hot keys, limits, expiry and interruptions."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest
from harness.mutants import Mutant, planted
from harness.scripted_redis import Client, run_with_clients
from sim.system.scripted import run

from paxoskv.core.address import Address
from paxoskv.core.transaction import bytes_max
from paxoskv.frontends.redis.atomic import executor
from paxoskv.transactions import coordinator

both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
SCRIPT = ["EVAL", "return redis.call('incr', KEYS[1])", 1, "hot"]


def node_of(stage, number):
    return stage.cluster.servers[number - 1].node


def mset(keys, value):
    return ["MSET", *[word for key in keys for word in (key, value)]]


async def repeat(action, until):
    """Return the results of calling an action until a task is done."""
    results = []
    while not until.done():
        results.append(await action())
    return results


@both_modes
def test_scripts_and_plain_writers_on_one_key_do_not_starve_each_other(mode):
    async def script(stage, *clients):
        end = asyncio.create_task(asyncio.sleep(0.5))
        commands = [SCRIPT] * 3 + ["INCR hot"] * 3
        results = await asyncio.gather(
            *[repeat(lambda c=client, w=words: c(w), end) for client, words in zip(clients, commands, strict=True)]
        )
        assert min(map(len, results)) >= 5
        numbers = [number for replies in results for (number,) in replies]
        assert sorted(numbers) == list(range(1, len(numbers) + 1))
        assert sum(node_of(stage, node).driver.transactions.counters["commits"] for node in (1, 2, 3))

    run_with_clients(script, mode, (1, 2, 3) * 2)


@both_modes
def test_pipelined_writes_keep_their_order_on_a_key_that_transactions_lock(mode):
    async def script(stage, writer, *lockers):
        async def append_all():
            for number in range(300):
                writer.send(f"APPEND log {number},")
                await asyncio.sleep(0.001)
            return [await writer.read() for _ in range(300)]

        appending = asyncio.create_task(append_all())
        locked = await asyncio.gather(
            *[repeat(lambda c=client: c.transact("APPEND log x,", "INCR n"), appending) for client in lockers]
        )
        assert all(isinstance(reply, int) for reply in appending.result())
        (log,) = await writer("GET log")
        assert [int(word) for word in log.split(",") if word.isdigit()] == list(range(300))
        assert log.count("x") == sum(map(len, locked)) > 5

    run_with_clients(script, mode)


async def begin_held(stage, client, *commands, node=2):
    """Send a transaction, and return once it has its locks. Its evaluation waits for the returned function."""
    worker, held = node_of(stage, node).context.options.script_worker, []
    loop = node_of(stage, node).context.loop

    def hold(request):
        del worker.evaluate
        held.append((request, loop.create_future()))
        return held[0][1]

    def resume():
        request, future = held[0]
        worker.evaluate(request).add_done_callback(lambda done: future.done() or future.set_result(done.result()))

    worker.evaluate = hold
    await client("MULTI", *commands)
    client.send("EXEC")
    assert await stage.world.wait_until(lambda: held, 1, poll_s=0.001)
    return lambda: loop.call_soon(resume)


@both_modes
@pytest.mark.parametrize("interruption", ["disconnect", "shutdown", "stuck worker"])
def test_an_interrupted_exec_leaves_no_lock_or_task(mode, interruption):
    async def script(stage, observer, client, _):
        node = node_of(stage, 2)
        release = await begin_held(stage, client, "SET a 1", "SET b 1")
        if interruption == "stuck worker":
            assert (await client.read()).startswith("-OVERLOADED")
        elif interruption == "disconnect":
            client.writer.transport.abort()
        else:
            stage.cluster.servers[1].request_stop()
        await asyncio.sleep(0.02)
        release()
        if interruption == "shutdown":
            assert await client.read() == ["+OK", "+OK"]
            client.writer.close()
        await asyncio.sleep(1)
        counters = node_of(stage, 1).driver.transactions.counters
        locked_reads = counters["locked_reads"]
        assert await observer("MGET a b") == [[None if interruption == "stuck worker" else "1"] * 2]
        assert counters["locked_reads"] == locked_reads
        jobs = node.clients.redis.executor
        assert not any([jobs._tasks, *jobs._queues.values(), jobs._queued_bytes, node.driver.transactions.in_flight])

    run_with_clients(script, mode)


@both_modes
def test_mset_is_atomic(mode):
    keys = [f"k{number}" for number in range(8)]

    async def script(stage, reader, *writers):
        async def write(client, name):
            return [await client(mset(keys, f"{name}{number}")) for number in range(10)]

        writing = asyncio.gather(*[write(client, name) for client, name in zip(writers, "abc", strict=True)])
        seen = await repeat(lambda: reader.transact(["MGET", *keys]), writing)
        assert writing.result() == [[["+OK"]] * 10] * 3
        assert all(len(set(values)) == 1 for (values,) in seen)
        assert len({values[0] for (values,) in seen}) > 2

    run_with_clients(script, mode, (1, 2, 3, 3), **({"nodes": 5, "replicas": 3} if mode == "paxos" else {}))


def test_only_mset_works_beyond_the_limits():
    async def script(stage, client):
        counters = node_of(stage, 1).driver.transactions.counters
        limit = bytes_max(node_of(stage, 1).dispatcher.value_bytes_max)
        fits = "v" * (limit // 2 - 33)
        for keys, value, commits in [(range(1000), 1, 1), (range(1001), 1, 0), ("ab", fits, 1), ("ab", fits + "v", 0)]:
            before = counters["commits"]
            assert await client(mset(keys, value), ["GET", keys[-1]]) == ["+OK", str(value)]
            assert counters["commits"] - before == commits
        assert await client.transact(mset("cd", fits), "PEXPIRE d 99999999999999") == ["+OK", 1]
        for commands in [
            ["MULTI", mset("ef", fits + "v"), "EXEC"],
            [["EVAL", "for i = 1, 2 do redis.call('setrange', KEYS[i], 1e6, 'x') end", 2, "e", "f"]],
            [["EVAL", "redis.call('set', KEYS[1], 1)", 1001, "e", *range(1000)]],
            [["MSETNX", *mset(["e", *range(2000, 7000)], 1)[1:]]],
            [["WATCH", *range(1001)], "MULTI", "EXEC"],
            [["WATCH", *range(1000)], "MULTI", "SET e 1", "EXEC"],
        ]:
            assert "pipeline(transaction=False)" in str(await client(*commands))
            assert await client("EXISTS e f") == [0]

    run_with_clients(script, via=(1,))


@pytest.mark.interpreted
def test_only_needed_values_count_towards_the_read_limit(monkeypatch):
    async def script(stage, client, *others):
        await client(mset("abcd", "v" * 60))
        monkeypatch.setattr(coordinator, "READ_BYTES_MAX", 100)
        refusal = await client.transact("APPEND a 1", "APPEND b 1")
        assert refusal.startswith("-ERR a transaction may read at most 100 bytes; nothing was changed, use smaller")
        # These share a key, and are too large to run as one batch.
        calls = [each.transact("INCR n", f"APPEND {key} 1") for each, key in zip(others, "abc", strict=True)]
        assert sorted(await asyncio.gather(*calls)) == [[1, 61], [2, 61], [3, 61]]
        blind = ["EXISTS a b", "SET a 1 EX 9", "DEL b", "MSET c 1", "EXPIRE c 9", "RENAME d a"]
        assert await client.transact(*blind) == [2, "+OK", 1, "+OK", 1, "+OK"]

    run_with_clients(script, via=(1,) * 4)


@pytest.mark.interpreted
def test_msets_wait_for_their_turn_without_timing_out(monkeypatch):
    async def script(stage, *clients):
        driver = node_of(stage, 1).driver
        driver.begin = lambda each, begin=driver.begin: node_of(stage, 1).context.loop.call_later(1, begin, each)
        replies = await asyncio.gather(*[each(f"MSET a{at} 1 b{at} 1") for at, each in enumerate(clients)])
        assert replies == [["+OK"]] * 5

    monkeypatch.setattr(executor, "_WINDOW_KEYS", 2)
    monkeypatch.setattr(executor, "_SMALL_KEYS_MAX", 1)
    run_with_clients(script, via=(1,) * 5)


@pytest.mark.interpreted
def test_only_one_key_is_atomic_until_the_cluster_enables_transactions(monkeypatch):
    async def script(stage, client):
        node = node_of(stage, 1)
        node.dispatcher.policy._has_transactions = False
        monkeypatch.setattr("paxoskv.core.features.TRANSACTIONS", "never enabled")
        assert await client("MSET a 1 b 1", SCRIPT, "MSETNX c 1", "RENAME a a") == ["+OK", 1, 1, "+OK"]
        assert await client.transact("INCR a", "INCR a") == [2, 3]
        for commands in [
            ["MULTI", "INCR a", "INCR b", "EXEC"],
            ["WATCH a b", "MULTI", "EXEC"],
            [[*SCRIPT[:2], 2, "a", "b"]],
            ["RENAME a b"],
            ["MSETNX d 1 e 1"],
        ]:
            assert "until all nodes are upgraded" in str(await client(*commands))
        assert await client("MGET a b d") == [["3", "1", None]]
        assert not node.driver.transactions.counters["commits"]

    run_with_clients(script, via=(1,))


@pytest.mark.parametrize(("delay_s", "commits"), [(0.2, 2), (1.2, 1)])
def test_a_transaction_waits_for_a_cluster_that_is_being_founded(delay_s, commits):
    """After a second, the MSET sets its keys one by one."""

    async def script(stage, _kv):
        first, *others = stage.cluster.servers
        first.start()
        await asyncio.sleep(0.5)
        client = Client(*await asyncio.open_connection(*Address.parse(first.client_address)))
        other = Client(*await asyncio.open_connection(*Address.parse(first.client_address)))
        replies = asyncio.gather(client("MSET a 1 b 1"), other.transact("INCR c", "INCR d"))
        await asyncio.sleep(delay_s)
        for server in others:
            server.start()
        assert await replies == [["+OK"], [1, 1]]
        assert first.node.driver.transactions.counters["commits"] == commits
        client.writer.close()
        other.writer.close()

    run(script, is_formed=False)


@pytest.mark.interpreted
def test_msets_that_wait_for_transactions_in_vain_set_their_keys_in_time(monkeypatch):
    async def script(stage, client, *others):
        node = node_of(stage, 1)
        node.dispatcher.policy._has_transactions = False
        monkeypatch.setattr("paxoskv.core.features.TRANSACTIONS", "never enabled")
        monkeypatch.setattr(node.cluster, "awaits", lambda feature: True)
        async with asyncio.timeout(2):
            assert await asyncio.gather(*[each("MSET a 0 b 0") for each in others]) == [["+OK"]] * len(others)
        assert await client("MSET a 1 b 2", "MGET a b") == ["+OK", ["1", "2"]]
        async with asyncio.timeout(3.5):
            replies = await asyncio.gather(*[each.transact(*[f"INCR {key}" for key in range(20)]) for each in others])
        assert all("transactions are not enabled" in reply for reply in replies)

    run_with_clients(script, via=(1,) * 6)


@both_modes
@pytest.mark.interpreted
def test_a_deadline_that_passes_under_contention_is_not_reported_as_a_lost_quorum(mode, monkeypatch):
    replies = []

    async def write(client):
        for number in range(25):
            replies.extend(await client(f"MSET a {number} b {number} c 1"))

    async def script(_stage, *clients):
        await clients[0]("MSET a 0 b 0 c 0")
        monkeypatch.setattr("paxoskv.frontends.redis.pipeline.OPERATION_S_MAX", 0.02)
        monkeypatch.setattr("paxoskv.frontends.redis.atomic.batch._GRACE_S", 0.0)
        await asyncio.gather(*map(write, clients))

    run_with_clients(script, mode)
    assert {reply.split()[0] for reply in replies} - {"-UNKNOWN"} == {"+OK", "-OVERLOADED"}


EXPIRY_KEPT = Mutant(
    "expired_value_kept",
    "A transaction deletes the values that it has treated as expired.",
    "paxoskv.frontends.redis.atomic.batch:Batch._evaluate",
    "deletions | response.writes",
    "response.writes",
)


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", [None, EXPIRY_KEPT], ids=str)
def test_a_key_that_a_transaction_finds_expired_stays_absent(mutant):
    async def script(stage, client, other, _):
        await client("SET a old EX 100")
        dispatcher = node_of(stage, 1).dispatcher
        clock = dispatcher.clock = Mock(wraps=dispatcher.clock)
        clock.time_ms = clock.expiry_ms = lambda time_ms=clock.time_ms: time_ms() + 200_000
        assert await client.transact("GET a", "SET b new EX 10", "TTL b") == [None, "+OK", 10]
        assert await other("GET a") == ["old" if mutant else None]

    with planted(mutant) if mutant else contextlib.nullcontext():
        run_with_clients(script)
