"""Which input of a Unix socket counts as old after a pause. The sockets and libuv are real, and the clock is not."""

import asyncio
import contextlib
import socket
import sys

import pytest

from paxoskv.gateway import listeners
from paxoskv.runtime import loops
from paxoskv.runtime.pauses import Pauses, Sender

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="relies on the length of Linux's accept queue")
BACKLOG = 100
"""Several times the passes for which `Pauses` alone takes a new connection for an old one."""
PAUSE_S, TIMEOUT_S = 10, 3


class Machine:
    now = 100.0

    def monotonic(self):
        return self.now

    def cpu_s(self):
        return 0.0


class Reader(asyncio.Protocol):
    """Records for each read whether a write in it would be refused."""

    def __init__(self, stage):
        self.stage, self.sender = stage, Sender(stage.pauses)

    def connection_made(self, transport):
        self.sender.transport = transport
        self.stage.stack.callback(transport.abort)

    def data_received(self, data):
        self.sender.record_read(len(data))
        self.stage.refusals.append(self.sender.has_abandoned(self.sender.stamp, TIMEOUT_S))


class Stage:
    def __init__(self, path, stack):
        self.machine = asyncio.get_running_loop().machine = Machine()
        self.path, self.stack, self.pauses, self.refusals = path, stack, Pauses(), []
        self.pauses.start()

    def connect(self):
        line = self.stack.enter_context(socket.socket(socket.AF_UNIX))
        line.setblocking(False)
        line.connect(str(self.path))
        return line

    def fill_accept_queue(self):
        with contextlib.suppress(BlockingIOError):
            while True:
                self.connect().sendall(b"write")

    async def settle(self):
        for _ in range(2 * BACKLOG):
            await asyncio.sleep(0)


@pytest.fixture
def play(monkeypatch, tmp_path_factory):
    """Run a script beside a listener, and return the refusals."""
    monkeypatch.setattr(listeners, "_BACKLOG", BACKLOG)

    async def main(script):
        with contextlib.ExitStack() as stack:
            stage = Stage(tmp_path_factory.mktemp("gw") / "s", stack)
            listener = listeners.UnixListener(stage.path, lambda: Reader(stage), "test", 0o600, stage.pauses)
            await listener.open()
            stack.callback(listener.close)
            await script(stage)
            await stage.settle()
        return stage.refusals

    return lambda script: loops.run(lambda: main(script))


def test_a_full_accept_queue_is_old_after_each_pause_and_a_later_connection_is_not(play):
    async def script(stage):
        for _ in range(2):
            stage.fill_accept_queue()
            stage.machine.now += PAUSE_S
            await stage.settle()
            stage.connect().sendall(b"write")
            await stage.settle()

    assert play(script) == ([True] * (BACKLOG + 1) + [False]) * 2


def test_refusals_end_although_the_accept_queue_never_empties(play):
    async def script(stage):
        stage.fill_accept_queue()
        stage.machine.now += PAUSE_S
        for _ in range(BACKLOG):
            await asyncio.sleep(0)
            stage.fill_accept_queue()

    refusals = play(script)
    assert all(refusals[: BACKLOG + 1])
    assert set(refusals[BACKLOG + 32 :]) == {False}


@pytest.mark.parametrize(("size", "is_next_refused"), [(20, False), (5000, True)])
def test_input_that_a_full_socket_may_have_held_back_is_old_for_a_second(play, size, is_next_refused):
    async def script(stage):
        line = stage.connect()
        await stage.settle()
        for data, seconds in [(bytes(size), PAUSE_S), (b"a", 0.6), (b"b", 0.6)]:
            line.sendall(data)
            stage.machine.now += seconds
            await stage.settle()

    assert play(script) == [True, is_next_refused, False]
