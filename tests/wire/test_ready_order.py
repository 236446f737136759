"""The stamps of a Unix socket's input. Blocking the event loop leaves the kernel in the same state as a freeze."""

import asyncio
import contextlib
import socket
import sys
import time

import pytest

from paxoskv.gateway.listeners import OWNER_ONLY, UnixListener
from paxoskv.runtime import loops, pauses, ready_order
from paxoskv.runtime.ready_order import ReadyOrder
from paxoskv.wire.net.machine import real_monotonic

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs epoll and timerfd")
STEP_S, TIMERS = 0.01, 8


class Reader(asyncio.Protocol):
    """Records the bound of each read, by its bytes."""

    def __init__(self, stage):
        self.stage = stage

    def connection_made(self, transport):
        self.transport = transport
        self.stage.transports.append(transport)

    def data_received(self, data):
        self.stage.bounds[data] = self.stage.order.arrived_after(self.transport)


class Stage:
    def __init__(self, path, stack):
        self.path, self.stack, self.order = path, stack, ReadyOrder()
        self.transports, self.bounds, self.sent_at = [], {}, {}

    def connect(self):
        line = self.stack.enter_context(socket.socket(socket.AF_UNIX))
        line.connect(str(self.path))
        return line

    def send(self, line, data):
        line.sendall(data)
        self.sent_at[data] = real_monotonic()

    async def settle(self):
        """Let the loop accept, poll and read everything."""
        for _ in range(20):
            await asyncio.sleep(0)

    def block_for_a_timer(self):
        """Block until another timer has certainly expired, and return a time before that expiry."""
        began = real_monotonic()
        time.sleep(3 * STEP_S)
        return began


@pytest.fixture
def play(monkeypatch, tmp_path_factory):
    """Run a script, and check that no bound is later than its input. Returns the bounds."""
    monkeypatch.setattr(ready_order, "_STEP_S", STEP_S)

    def play(script, timers=200):
        monkeypatch.setattr(ready_order, "_TIMERS", timers)

        async def main():
            with contextlib.ExitStack() as stack:
                stage = Stage(tmp_path_factory.mktemp("order") / "s", stack)
                listener = UnixListener(stage.path, lambda: Reader(stage), "test", OWNER_ONLY, stage.order)
                await listener.open()
                stack.callback(listener.close)
                stack.callback(stage.order.close)
                stack.callback(lambda: [each.abort() for each in stage.transports])
                stage.order.start()
                await stage.settle()
                await script(stage)
                await stage.settle()
            assert [data for data, at in stage.sent_at.items() if stage.bounds[data] > at] == []
            assert not stage.order._held
            return stage.bounds

        return loops.run(main)

    return play


@pytest.mark.parametrize("is_open", [True, False])
def test_input_is_dated_by_the_last_timer_before_it(play, is_open):
    times = []

    async def script(stage):
        line = stage.connect() if is_open else None
        await stage.settle()
        times.append(stage.block_for_a_timer())
        stage.send(line or stage.connect(), b"a")
        stage.block_for_a_timer()

    assert play(script)[b"a"] > times[0]


def test_waiting_connections_take_the_date_of_the_first_and_a_later_one_has_its_own(play):
    times = []

    async def script(stage):
        for data in (b"a", b"b", b"c"):
            stage.send(stage.connect(), data)
            times.append(stage.block_for_a_timer())
        await stage.settle()
        stage.send(stage.connect(), b"later")

    bounds = play(script)
    assert bounds[b"a"] == bounds[b"b"] == bounds[b"c"] < times[-1] < bounds[b"later"]


@pytest.mark.parametrize("passes", range(6))
def test_a_pause_at_any_step_of_an_accept_does_not_make_input_younger(play, passes):
    async def script(stage):
        line = stage.connect()
        for _ in range(passes):
            await asyncio.sleep(0)
        stage.send(line, b"a")
        stage.block_for_a_timer()

    play(script)


def test_a_pause_just_after_the_end_of_flow_control_does_not_make_input_younger(play):
    async def script(stage):
        line = stage.connect()
        await stage.settle()
        clock = pauses.Pauses()
        sender, [transport] = pauses.Sender(clock), stage.transports
        clock.ready_order, sender.transport = stage.order, transport
        transport.pause_reading()
        stage.send(line, b"a")
        await stage.settle()
        sender.record_resumed_reading()
        transport.resume_reading()
        stage.block_for_a_timer()

    play(script)


@pytest.mark.parametrize("passes", range(1, 4))
def test_a_second_pause_that_outlasts_the_ring_does_not_make_input_younger(play, passes):
    async def script(stage):
        line = stage.connect()
        await stage.settle()
        time.sleep((TIMERS + 1) * STEP_S)  # noqa: ASYNC251
        for _ in range(passes):
            await asyncio.sleep(0)
        stage.send(line, b"a")
        time.sleep((TIMERS + 1) * STEP_S)  # noqa: ASYNC251

    play(script, TIMERS)


def test_input_after_the_rings_end_is_dated_too_early_and_the_ring_then_starts_again(play):
    times = []

    async def script(stage):
        line = stage.connect()
        await stage.settle()
        time.sleep((TIMERS + 1) * STEP_S)  # noqa: ASYNC251
        times.append(stage.block_for_a_timer())
        stage.send(line, b"a")
        await stage.settle()
        times.append(stage.block_for_a_timer())
        stage.send(line, b"b")

    bounds = play(script, TIMERS)
    assert bounds[b"a"] < times[0] < times[1] < bounds[b"b"]


async def test_asyncios_own_loop_is_not_supported():
    assert ReadyOrder.is_supported() == (not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop))


class UnixTransport(asyncio.Transport):
    def __init__(self):
        super().__init__({"sockname": "kv.sock"})


@pytest.mark.parametrize(("size", "stamp"), [(20, 10), (5000, 2)])
async def test_input_that_a_full_unix_socket_has_held_back_keeps_the_date_of_the_first_read(monkeypatch, size, stamp):
    """The pause lasts from second 100 to 110, and the socket becomes ready after the timer of second 102."""
    machine = type("Machine", (), {"now": 100.0, "monotonic": lambda self: self.now, "cpu_s": lambda _: 0.0})()
    monkeypatch.setattr(asyncio.get_running_loop(), "machine", machine, raising=False)
    clock, order = pauses.Pauses(), ReadyOrder()
    sender = pauses.Sender(clock)
    clock.ready_order, sender.transport = order, UnixTransport()
    clock.start()
    machine.now, order.latest = 110.0, 102.0
    sender.record_read(size)
    order.latest = 109.0
    sender.record_read(20)
    assert sender.stamp == 2
    while clock.is_catching_up():  # noqa: ASYNC110
        await asyncio.sleep(0)
    sender.record_read(20)
    assert sender.stamp == stamp
