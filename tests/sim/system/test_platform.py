"""The simulated event loop, network and drive behave like the real ones where the product depends on it."""

import asyncio
import socket
import struct
from dataclasses import replace

import pytest

from paxoskv.sim.system.loop import DeviceDelay
from paxoskv.sim.system.network import _UNSENT_LIMIT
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


def test_a_kill_unwinds_eager_tasks_that_bypass_the_loop_in_their_order_of_creation(world):
    started, unwound = [], []

    async def handler(number):
        started.append(number)
        try:
            await asyncio.sleep(100)
        finally:
            unwound.append(number)

    async def server(loop):
        tasks = [asyncio.Task(handler(number), loop=loop, eager_start=True) for number in range(20)]
        assert len(started) == len(tasks)
        loop.exit()

    run(world, server)
    assert unwound == list(range(20))


def test_a_closed_port_refuses_connections(world):
    errors = []

    async def client(loop):
        try:
            await dial(world)
        except OSError as error:
            errors.append(type(error))

    run(world, client)
    assert errors == [ConnectionRefusedError]


@pytest.mark.parametrize("rate", [0.92, 1.08])
def test_clocks_and_timers_drift_together(world, rate):
    seen = []

    async def drifter(loop):
        machine = loop.machine
        await asyncio.sleep(50)
        before = loop.time(), machine.monotonic(), machine.wall_ms() / 1000, world.scheduler.now
        machine.set_clock_rate(rate)
        await asyncio.sleep(100)
        after = loop.time(), machine.monotonic(), machine.wall_ms() / 1000, world.scheduler.now
        seen.extend([late - early for early, late in zip(before, after, strict=True)])

    run(world, drifter)
    assert seen == pytest.approx([100, 100, 100, 100 / rate], abs=0.02)


def test_timer_slack_delays_all_but_short_timers_and_lets_them_expire_together(world):
    slept_s = {}

    async def sleeper(loop):
        async def sleep(seconds):
            await asyncio.sleep(seconds)
            slept_s[seconds] = world.scheduler.now

        loop.machine.timer_slack_s = 1000
        await asyncio.gather(*map(sleep, (0.001, 0.01, 0.02, DeviceDelay(0.03))))

    run(world, sleeper)
    assert slept_s[0.001] < 0.01
    assert slept_s[0.03] < 0.04
    assert 0.02 < slept_s[0.01] == pytest.approx(slept_s[0.02], abs=0.001)
    assert slept_s[0.02] < 1000.1


def test_a_timer_is_not_early_if_the_clock_slows_down(world):
    woken_at = []

    async def sleeper(loop):
        loop.call_later(5, loop.machine.set_clock_rate, 0.5)
        await asyncio.sleep(10)
        woken_at.append(world.scheduler.now)

    run(world, sleeper)
    assert woken_at == pytest.approx([15], abs=0.01)


def echo(world):
    async def serve(reader, writer):
        while data := await reader.read(1 << 20):
            writer.write(data)
        writer.close()

    async def server(loop):
        await asyncio.start_server(serve, loop.machine.address, PORT)
        await asyncio.sleep(100)

    world.network.window_bytes = 1 << 20
    return server


def acknowledged_bytes(writer):
    info = writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 128)
    return struct.unpack_from("Q", info, 120)[0]


@pytest.mark.parametrize("thin_host", ["192.0.2.1", "192.0.2.2"])
def test_a_thin_link_carries_a_large_write_gradually_and_lets_small_ones_pass(world, thin_host):
    data, seen, network = bytes(range(250)) * 4000, {}, world.network

    async def client(loop):
        (reader, writer), (small_reader, small_writer) = await dial(world), await dial(world)
        network.limit_bandwidth(thin_host, 2e6)
        writer.get_extra_info("socket").setsockopt(*_UNSENT_LIMIT, 100_000)
        began = loop.time()
        writer.write(data)
        writer.write_eof()
        echoed = asyncio.create_task(reader.read())
        await asyncio.sleep(2)
        assert 450_000 < acknowledged_bytes(writer) == network.received_bytes["192.0.2.1"] < 500_000
        assert 350_000 < writer.transport.get_write_buffer_size() < 450_000
        small_writer.write(b"x")
        await small_reader.readexactly(1)
        seen["small"] = loop.time() - began - 2
        assert await echoed == data
        seen["large"] = loop.time() - began
        for each in (writer, small_writer):
            each.close()

    run(world, echo(world), client)
    assert 0.1 < seen["small"] < 0.3
    assert 4 < seen["large"] < 4.3
    assert network.sent_bytes[thin_host] == network.received_bytes[thin_host] == len(data) + 1


def test_connections_share_a_thin_link_evenly(world):
    ended_at = []

    async def transfer():
        reader, writer = await dial(world)
        writer.write(bytes(500_000))
        await reader.readexactly(500_000)
        ended_at.append(world.scheduler.now)
        writer.close()

    async def client(loop):
        world.network.limit_bandwidth(loop.machine.address, 2e6)
        await asyncio.gather(transfer(), transfer())

    run(world, echo(world), client)
    assert ended_at == pytest.approx([4.25, 4.25], abs=0.2)


@pytest.mark.parametrize(
    ("options", "writes", "expected_s"),
    [
        ({}, True, 924.6),
        ({"TCP_USER_TIMEOUT": 5000}, True, 5),
        ({"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}, False, 16),
        ({"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3, "TCP_USER_TIMEOUT": 5000}, False, 12),
    ],
)
def test_a_forgotten_connection_is_silent_until_it_times_out_and_new_ones_work(world, options, writes, expected_s):
    lasted_s = []

    async def client(loop):
        reader, writer = await dial(world)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        await asyncio.sleep(30.5)  # Answered probes do no harm.
        writer.write(b"x")
        await reader.readexactly(1)
        began = loop.time()
        world.network.forget_connections(loop.machine.address)
        writer.write(b"x" * writes)
        new_reader, new_writer = await dial(world)
        new_writer.write(b"y")
        assert await new_reader.readexactly(1) == b"y"
        new_writer.close()
        world.network.retransmit()
        with pytest.raises(TimeoutError):
            await reader.read(1)
        lasted_s.append(loop.time() - began)

    run(world, echo(world), client)
    assert lasted_s == pytest.approx([expected_s], abs=0.05)
