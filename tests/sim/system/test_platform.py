"""The simulated event loop, network and drive behave like the real ones where the product depends on it."""

import asyncio
from dataclasses import replace

import pytest

from paxoskv.sim.system.scenario import draw
from paxoskv.sim.system.world import World
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.net.sockets import set_user_timeout

PORT = 1


@pytest.fixture
def world():
    made = World(replace(draw(0, "paxos"), window_bytes=600, latency_s=0.001), None)
    yield made
    made.shut_down()
    assert made.failure is None


def run(world, *mains):
    """Run each coroutine function on a machine of its own, until no event is left."""
    loops = [world.start_process(world.add_host(main.__name__), main) for main in mains]
    world.scheduler.run()
    return loops


async def listen(received, pause_s=0.0):
    async def serve(reader, writer):
        await asyncio.sleep(pause_s)
        try:
            received.append(await reader.read())
        except OSError as error:
            received.append(type(error))
        writer.close()

    await asyncio.start_server(serve, current_machine().address, PORT)
    await asyncio.sleep(100)


async def dial(world):
    await asyncio.sleep(0.1)
    return await asyncio.open_connection(next(iter(world.network.hosts)), PORT)


def test_a_day_of_sleep_advances_both_clocks_and_takes_one_event(world):
    seen = []

    async def sleeper(loop):
        machine = current_machine()
        before = machine.monotonic(), machine.wall_ms()
        await asyncio.sleep(86_400)
        seen.extend([machine.monotonic() - before[0], (machine.wall_ms() - before[1]) / 1000])

    run(world, sleeper)
    assert seen == pytest.approx([86_400, 86_400], rel=1e-4)
    assert world.scheduler.steps < 10


def test_a_pause_delays_only_its_own_process(world):
    woken = {}

    async def paused(loop):
        loop.pause(5)
        await asyncio.sleep(1)
        woken["paused"] = world.scheduler.now

    async def other(loop):
        await asyncio.sleep(1)
        woken["other"] = world.scheduler.now

    run(world, paused, other)
    assert woken == pytest.approx({"paused": 5, "other": 1}, abs=0.01)


def test_an_exception_in_a_callback_fails_the_run():
    world = World(draw(0, "paxos"), None)

    async def main(loop):
        loop.call_soon(int, "not a number")
        await asyncio.sleep(1)

    run(world, main)
    world.shut_down()
    assert world.failure.kind == "exception"
    assert "not a number" in world.failure.message


def test_an_unretrieved_exception_fails_the_run():
    world, tasks = World(draw(0, "paxos"), None), []

    async def background():
        raise RuntimeError("ignored")

    async def main(loop):
        tasks.append(asyncio.create_task(background()))
        await asyncio.sleep(1)

    run(world, main)
    world.shut_down()
    assert "RuntimeError: ignored" in world.failure.message


def test_a_stream_survives_backpressure_and_a_partition_intact(world):
    received, data = [], bytes(range(256)) * 40

    async def server(loop):
        await listen(received)

    async def client(loop):
        _, writer = await dial(world)
        route = writer.transport.route
        world.network.blocked[route] += 1
        writer.write(data)
        await asyncio.sleep(20)
        assert writer.transport.get_write_buffer_size() == len(data) - 600
        world.network.blocked[route] -= 1
        world.network.retransmit()
        await writer.drain()
        writer.close()
        await writer.wait_closed()

    run(world, server, client)
    assert received == [data]


def test_writing_resumes_when_another_write_has_emptied_the_buffer(world):
    drained = []

    async def server(loop):
        await listen([])

    async def client(loop):
        _, writer = await dial(world)
        writer.transport.set_write_buffer_limits(high=10)
        writer.write(bytes(700))
        while writer.transport.get_write_buffer_size():
            await asyncio.sleep(0.00001)
            writer.write(b"")
        await asyncio.wait_for(writer.drain(), 1)
        drained.append(True)
        writer.close()
        await writer.wait_closed()

    run(world, server, client)
    assert drained


def test_a_user_timeout_breaks_a_stalled_connection(world):
    broken_at = []

    async def server(loop):
        await listen([])

    async def client(loop):
        reader, writer = await dial(world)
        set_user_timeout(writer.transport)
        world.network.blocked[writer.transport.route] += 1
        writer.write(b"x")
        with pytest.raises(TimeoutError):
            await reader.read()
        broken_at.append(world.scheduler.now)

    run(world, server, client)
    assert broken_at == pytest.approx([5.1], abs=0.05)


@pytest.mark.parametrize(("cuts_power", "expected"), [(False, [b"before"]), (True, [])])
def test_a_killed_process_sends_nothing_more_and_a_power_cut_is_silent(world, cuts_power, expected):
    received, at_the_end = [], []

    async def server(loop):
        loop.call_later(50, lambda: at_the_end.extend(received))
        await listen(received)

    async def client(loop):
        _, writer = await dial(world)
        writer.write(b"before")
        await asyncio.sleep(1)
        loop.machine.has_power = not cuts_power
        try:
            loop.exit()
        finally:
            writer.write(b"after")

    run(world, server, client)
    assert at_the_end == expected


def test_a_closed_port_refuses_connections(world):
    errors = []

    async def client(loop):
        try:
            await dial(world)
        except OSError as error:
            errors.append(type(error))

    run(world, client)
    assert errors == [ConnectionRefusedError]
