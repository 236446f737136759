"""A gateway hides a failed node from its callers, and itself starts, resumes and stops without harm."""

import asyncio
import contextlib

import pytest
from harness.rules import Rules

from paxoskv.client.policy import HEAD_START_S
from sim.system.gateways import Redis, acquire, blocked, client_of, commit, first_node, http, start_gateway
from sim.system.node_failures import FAILURES
from sim.system.scripted import run
from sim.system.test_no_stall import BOUND_S
from sim.system.test_resumed import WRITES

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
FAULTS = pytest.mark.parametrize("fault", ["paused", "killed"])
HOP_S = 0.01
"""Allows for connecting to the gateway, and the round trips to it."""
TRANSACTION_BOUND_S = 0.4
rules = Rules()


def assert_no_stall(slowest_s):
    assert max(slowest_s.values()) < min(1.5 * slowest_s["python"] + HOP_S, BOUND_S), slowest_s


@FAULTS
def test_a_failed_node_delays_redis_and_http_calls_no_more_than_python_calls(fault):
    async def script(stage, kv):
        gateways, slowest_s = [await start_gateway(stage), await start_gateway(stage)], {}
        redis = await Redis.open(gateways[0].redis_address)

        async def by_python(count):
            assert (await kv.incr("python")).value == count

        async def by_redis(count):
            assert await redis.call("INCR redis") == count

        async def by_http(count):
            assert await http(gateways[1].api_address, "POST incr/http") == (200, str(count))

        async def repeat(name, call, counts):
            slowest_s[name] = 0
            for count in counts:
                began = stage.now
                await call(count)
                slowest_s[name] = max(slowest_s[name], stage.now - began)

        calls = {"python": by_python, "redis": by_redis, "http": by_http}
        await asyncio.gather(*[repeat(*each, range(1, 40)) for each in calls.items()])
        await FAILURES[fault](stage, stage.server(first_node(gateways[0], "redis")))
        await asyncio.gather(*[repeat(*each, range(40, 60)) for each in calls.items()])
        assert_no_stall(slowest_s)

    run(script)


@FAULTS
@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_failed_node_delays_a_long_poll_no_more_than_a_python_watch(fault, node):
    async def script(stage, kv):
        gateway, delays_s = await start_gateway(stage), {}
        version = await kv.put("k", "old")

        async def poll():
            assert await http(gateway.api_address, f"GET kv/k?changed_from={version}") == (200, "new")
            delays_s["http"] = stage.now - began

        async def watch():
            async with kv.watch("k") as events:
                while (await anext(events)).value != b"new":
                    pass
                delays_s["python"] = stage.now - began

        waits = asyncio.gather(poll(), watch())
        await asyncio.sleep(1)
        await FAILURES[fault](stage, stage.server(node))
        began = stage.now
        await kv.put("k", "new")
        await waits
        assert_no_stall(delays_s)

    run(script)


@FAULTS
@pytest.mark.parametrize("node", [1, 2, 3])
def test_a_failed_node_delays_an_http_lock_at_most_twice_as_long_as_a_python_lock(fault, node):
    """The release is a transaction, and each of the two gateways has to notice the failure."""
    delays_s = {}

    async def by_python(stage, kv):
        async with stage.connect() as other:
            first, second = kv.lock("lock"), other.lock("lock")
            await first.acquire()
            delays_s["python"] = await hand_over(stage, second.acquire(), first.release)

    async def by_http(stage, kv):
        first, second = await start_gateway(stage), await start_gateway(stage)
        grant = await acquire(first)
        delays_s["http"] = await hand_over(stage, acquire(second), lambda: commit(first, grant["release"]))

    async def hand_over(stage, wait, release):
        waiter = asyncio.create_task(wait)
        await asyncio.sleep(1)
        await FAILURES[fault](stage, stage.server(node))
        began = stage.now
        await asyncio.gather(release(), waiter)
        return stage.now - began

    run(by_python)
    run(by_http)
    # The Python run may happen to need nothing from the failed node, while the other run's watch waits for it
    # once, between the release and the next holder's read and write.
    bound_s = max(2 * (delays_s["python"] + HOP_S), HEAD_START_S + 3 * HOP_S)
    assert delays_s["http"] < min(bound_s, TRANSACTION_BOUND_S), delays_s


@rules.catches("pause", "not noticed", "gateway.service:Gateway._start", "self.host.resources.pauses.start()", "pass")
def test_a_gateway_refuses_writes_that_have_outlived_their_timeout_in_its_pause():
    async def script(stage, kv):
        gateway = await start_gateway(stage)

        async def write_each(prefix):
            for kind, text in WRITES.items():
                line = await Redis.open(gateway.api_address if kind == "http" else gateway.redis_address)
                line.writer.write(text.format(f"{prefix}/{kind}").encode())

        async def written(prefix):
            await asyncio.sleep(0.5)
            return [kind for kind in WRITES if (await kv.get(f"{prefix}/{kind}")).value]

        redis = await Redis.open(gateway.redis_address)
        gateway.loop.pause(3.5)
        await write_each("old")
        assert str(await redis.call("INCR n")).startswith("-UNAVAILABLE")
        assert await written("old") == []
        await write_each("fresh")
        assert await written("fresh") == list(WRITES)
        assert await redis.call("INCR n") == 1

    run(script)


@MODES
def test_a_gateway_starts_before_its_cluster_and_gives_definite_errors_until_that_is_up(mode):
    async def script(stage, _):
        gateway = await start_gateway(stage)
        redis = await Redis.open(gateway.redis_address)
        assert await redis.call("PING") == "PONG"
        refusals = await redis.pipeline("INCR n", "GET a", "MSET b 1 c 1")
        assert {reply.split()[0] for reply in refusals} <= {"-UNAVAILABLE", "-OVERLOADED"}, refusals
        for line in ("GET health", "POST incr/n?timeout=1", "POST lock/lock?wait=1"):
            assert (await http(gateway.api_address, line))[0] == 503, line
        await stage.start(1, 2, 3)
        await stage.until(stage.cluster.has_formed)
        assert await redis.pipeline("INCR n", "GET b", "MSET b 1 c 1") == [1, None, "OK"]
        assert (await http(gateway.api_address, "GET health"))[0] == 200

    run(script, mode, is_formed=False)


@rules.catches("stop", "no drain", "gateway.service:Gateway._drain", "each.drain()", "each.leave()", "paxos")
@MODES
def test_a_stopping_gateway_answers_the_calls_that_it_has_received_and_ends_waits(mode):
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        api, redis = gateway.api_address, await Redis.open(gateway.redis_address)
        await acquire(gateway)
        waits = asyncio.gather(http(api, "GET kv/k?changed_from=0"), http(api, "POST lock/lock"))
        await asyncio.sleep(0.1)
        with blocked(stage, (1, 2, 3), [gateway.host]):
            write = asyncio.create_task(http(api, "POST incr/http"))
            redis.send("INCR n", "INCR n", "GET n", "MULTI", "INCR n", "INCR other", "EXEC", "INCR n")
            await asyncio.sleep(0.1)
            gateway.request_stop()
            assert [status for status, _ in await asyncio.wait_for(waits, 2)] == [503, 503]
            redis.send("INCR n")
            with pytest.raises(ConnectionRefusedError):
                await Redis.open(gateway.redis_address)
        with contextlib.closing(redis.writer):
            assert await redis.read_many(8) == [1, 2, "2", "OK", "QUEUED", "QUEUED", [3, 1], 4]
            assert await redis.reader.read() == b""
        assert await write == (200, "1")
        await stage.until(lambda: not gateway.is_running, within_s=2)
        assert (await kv.get("n")).value == b"4"
        assert (await kv.get("lock")).value, "the lock belongs to its holder (G4)"

    run(script, mode)


@rules.catches(
    "stop", "taken for idle", "frontends.redis.connection:RedisConnection._try_leave", "not self._is_draining and", ""
)
def test_a_stopping_gateway_does_not_reset_a_client_that_is_still_sending():
    """A reset could discard the last reply, and the client would then send that command again."""

    async def script(stage, kv):
        gateway = await start_gateway(stage)
        redis = await Redis.open(gateway.redis_address)
        with blocked(stage, (1, 2, 3), [gateway.host]):
            redis.send("INCR n")
            await asyncio.sleep(0.01)
            gateway.request_stop()
            await asyncio.sleep(1.5)
        for _ in range(300):
            redis.send("PING")
            await asyncio.sleep(0.001)
        assert await redis.reader.read() == b":1\r\n"

    run(script)


def test_an_idle_gateway_reports_a_frozen_node_and_a_lost_quorum():
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        cluster, links = gateway.gateway.cluster, client_of(gateway)._router.links

        def logged(event):
            return sum(f'event="{event}"' in line for line in stage._lines)

        for count, node in enumerate((1, 2, 3), 1):
            with stage.paused(node):
                await asyncio.sleep(3.3)
                assert [link.node for link in links if not cluster.responds(link)] == [node]
            await stage.until(lambda: logged("node responds again") == count)  # noqa: B023
            assert logged("node does not respond") == count
        with stage.paused(2, 3):
            assert (await http(gateway.api_address, "GET health"))[0] == 503
        assert logged("quorum read failed") == 1

    run(script)


test_mutant = rules.mutant_test()
