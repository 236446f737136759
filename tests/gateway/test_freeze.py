"""After a freeze, a gateway refuses old writes. Only on TCP can it tell, and run, those that have just arrived."""

import contextlib
import http.client
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from harness.gateways import free_addresses, running_gateway
from harness.http_api import open_socket, read_reply
from harness.waiting import eventually

pytestmark = [
    pytest.mark.cluster(private=True, nodes=1),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux dates input"),
]
TIMEOUT_S = 3
"""Of a Redis write. The HTTP requests ask for the same."""
FREEZE_S = 3.5
FRESH_S_MAX = 1.5
"""A write counts as fresh if the gateway answers within this time."""


class Caller:
    """One connection, which increments its own key."""

    def __init__(self, stack, protocol, place, key):
        self.protocol, self.key = protocol, key
        self.line = stack.enter_context(open_socket(place))

    def send(self):
        request = f"POST /v1/incr/{self.key}?timeout={TIMEOUT_S} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        self.line.sendall((request if self.protocol == "http" else f"INCR {self.key}\r\n").encode())

    def receive(self):
        """Return the new count, or None if the write was refused because of the pause."""
        if self.protocol == "http":
            response = http.client.HTTPResponse(self.line)
            response.begin()
            text = read_reply(response).body
        else:
            text = self.line.recv(4096).removeprefix(b":")
        return None if b"was paused" in text else int(text)

    def increment(self):
        self.send()
        return self.receive()


def state_of(pid):
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]


@contextlib.contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: state_of(pid) == "T")
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("family", ["unix", "tcp"])
@pytest.mark.parametrize("old_protocol", ["redis", "http"])
def test_an_old_write_is_refused_and_one_sent_just_before_the_thaw_runs_on_tcp(
    cluster, tmp_path_factory, family, old_protocol
):
    folder = tmp_path_factory.mktemp("gw")
    redis, api = [folder / "redis", folder / "api"] if family == "unix" else free_addresses(2)
    places = {"redis": redis, "http": api}
    [fresh_protocol] = set(places) - {old_protocol}
    with (
        running_gateway(folder, cluster.endpoints, "--listen-redis", redis, "--listen-api", api) as gateway,
        contextlib.ExitStack() as stack,
    ):
        keys = iter(range(1000))

        def connect(protocol):
            return Caller(stack, protocol, places[protocol], f"{family}-{old_protocol}-{next(keys)}")

        # A busy machine may delay the thaw until the fresh writes are old too. Such a round proves only the refusals.
        for _ in range(5):
            old, fresh = [connect(each) for each in places], [connect(each) for each in places]
            assert [each.increment() for each in old + fresh] == [1] * 4
            with frozen(gateway.process.pid):
                old += [connect(old_protocol) for _ in range(3)]
                for each in old:
                    each.send()
                time.sleep(FREEZE_S)
                sent_at = time.monotonic()
                fresh += [connect(fresh_protocol) for _ in range(3)]
                for each in fresh:
                    each.send()
            counts = [each.receive() for each in fresh]
            is_fresh = time.monotonic() - sent_at < FRESH_S_MAX
            assert [each.receive() for each in old] == [None] * 5
            assert [eventually(each.increment) for each in old] == [2, 2, 1, 1, 1], "a refused write has no effect"
            if family == "unix":
                assert counts == [None] * 5
                counts = [eventually(each.increment) for each in fresh]
            if is_fresh or None not in counts:
                break
        assert counts == [2, 2, 1, 1, 1]


def test_old_writes_are_refused_however_many_connections_wait_to_be_accepted(cluster, tmp_path_factory):
    socket = tmp_path_factory.mktemp("gw") / "redis"
    with (
        running_gateway(socket.parent, cluster.endpoints, "--listen-redis", socket) as gateway,
        contextlib.ExitStack() as stack,
    ):
        with frozen(gateway.process.pid):
            callers = [Caller(stack, "redis", socket, f"queued-{number}") for number in range(100)]
            for each in callers:
                each.send()
            time.sleep(FREEZE_S)
        assert [each.receive() for each in callers] == [None] * 100
        assert [eventually(each.increment) for each in callers] == [1] * 100
