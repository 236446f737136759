"""Large pipelines and transactions that a node serves also succeed through a gateway whose link is slow."""

import asyncio

import pytest
from harness.rules import Rules

from sim.system.gateways import Redis, codes, start_gateway
from sim.system.scripted import run

INTAKE = "frontends.redis.intake:Intake."
PIPELINE = "frontends.redis.pipeline:Pipeline."
STEPS = ["INCR n", "GETV n"]
"""Each of these takes a step of its own, because GETV joins no batch."""
rules = Rules()


async def connect_from_afar(stage, one_way_s):
    """Return a gateway whose link to the nodes has this further delay, and a connection to it."""
    gateway, network = await start_gateway(stage), stage.world.network
    far = {frozenset((gateway.host.address, stage.host(node).address)) for node in (1, 2, 3)}
    delay_s = network.delay_s
    network.delay_s = lambda route: delay_s(route) + one_way_s * (frozenset(route) in far)
    return gateway, await Redis.open(gateway.redis_address)


def limit_link(stage, gateway):
    """Limit a gateway's link to the nodes to 10 Mbit/s."""
    network, lanes = stage.world.network, stage.world.network.lanes
    stage.limit_bandwidth(10e6, gateway.host)
    network.lanes = lambda route: [] if stage.here.address in route else lanes(route)


@rules.catches(
    "bulk",
    "timeout from arrival",
    PIPELINE + "_deadline_of",
    "return now + OPERATION_S_MAX",
    "return call.arrival.time + 3",
)
def test_a_line_that_moves_does_not_time_out():
    async def script(stage, kv):
        _, redis = await connect_from_afar(stage, 0.05)
        assert (await redis.pipeline(*STEPS * 25))[::2] == list(range(1, 26))

    run(script)


def test_the_line_of_a_connection_that_was_closed_is_dropped():
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0.05)
        redis.send(*STEPS * 50)
        await redis.read_many(35)
        redis.writer.close()
        await asyncio.sleep(1)
        assert gateway.in_flight == 0
        assert int((await kv.get("n")).value) < 20

    run(script)


def test_a_stopping_gateway_refuses_the_rest_of_a_long_line_definitely():
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0.05)
        redis.send(*STEPS * 100)
        await asyncio.sleep(0.1)
        gateway.request_stop()
        replies, done = codes(await redis.read_many(200)), int((await kv.get("n")).value)
        assert replies[: 2 * done : 2] == list(range(1, done + 1))
        assert set(replies[2 * done :]) == {"-UNAVAILABLE"}
        assert done < 100

    run(script)


@rules.catches(
    "bulk",
    "a batch after a pause",
    PIPELINE + "_start_batch",
    "bool if stamp is None else",
    "bool if True else",
    "FULL",
)
@pytest.mark.parametrize("order", ["FULL", "KEY"])
def test_a_line_does_not_go_on_after_a_pause_that_has_outlasted_its_timeout(order):
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0.01)
        await redis.call(f"CLIENT ORDER {order}")
        for commands in (["INCR n"], ["INCR n"] * 4):
            redis.send(*commands)
            await asyncio.sleep(0.003)
        gateway.loop.pause(10)
        assert codes(await redis.read_many(5)) == [1, *["-UNAVAILABLE"] * 4]
        assert (await kv.get("n")).value == b"1"

    run(script)


@rules.catches("bulk", "no window", INTAKE + "start_commands", "+= _size_of(command)", "+= 0", "KEY")
@pytest.mark.parametrize("order", ["FULL", "KEY"])
def test_a_pipeline_that_the_link_cannot_carry_within_one_timeout_succeeds(order):
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0)
        await redis.call(f"CLIENT ORDER {order}")
        limit_link(stage, gateway)
        assert await redis.pipeline(*[f"SET k{number} {'x' * 200_000}" for number in range(30)]) == ["OK"] * 30

    run(script)


@rules.catches("bulk", "one timeout", "frontends.redis.atomic.batch:Batch._commit_reads", ">= _LARGE_PASS_BYTES", "< 0")
def test_reads_that_the_link_can_carry_only_once_within_a_timeout_succeed():
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0)
        keys, value = [f"k{number}" for number in range(12)], "x" * 200_000
        for key in keys:
            await kv.put(key, value)
        limit_link(stage, gateway)
        assert (await redis.call(f"MGET {' '.join(keys)}")).count(value) == 12
        assert (await redis.pipeline(*[f"GET {key}" for key in keys])).count(value) == 12

    run(script)


def test_a_transaction_on_a_thousand_keys_has_the_time_and_the_room_that_it_has_on_a_node():
    """The values exceed one answer, and the writes leave no room to name each key twice."""

    async def script(stage, kv):
        _, redis = await connect_from_afar(stage, 0.005)
        keys = [f"{number:0100}" for number in range(1000)]
        await kv.put_many([(key, "x" * 1500) for key in keys])
        assert await redis.call("MULTI", *[f"SET {key} {'y' * 1000}" for key in keys], "EXEC") == ["OK"] * 1000

    run(script)


def test_a_client_that_reads_no_replies_is_disconnected_once_they_fill_the_budget():
    async def script(stage, kv):
        gateway, redis = await connect_from_afar(stage, 0)
        gateway.gateway.host.resources.output_budget.bytes_max = 2 << 20
        await kv.put("large", "x" * 500_000)
        redis.writer.transport.pause_reading()
        redis.send(*["GET large"] * 40)
        await asyncio.sleep(5)
        assert gateway.gateway.connections.count == 0

    run(script)


test_mutant = rules.mutant_test()
