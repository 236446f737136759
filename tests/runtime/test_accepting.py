"""Ports accept connections in bursts. These tests need libuv and real sockets, so they count iterations and answers."""

import asyncio
import contextlib
import gc
import itertools
import resource
import selectors
import signal
import socket
from unittest.mock import Mock

import pytest
from harness.processes import running_cluster
from harness.waiting import TIMEOUT_S

from paxoskv.core.address import Address
from paxoskv.runtime.listening import BURST, SMALL_BURST, Port
from paxoskv.runtime.monitoring_port import CONNECTIONS_MAX
from paxoskv.server.monitoring.app import HttpServer
from paxoskv.tools.local.launcher import api_address, http_address

uvloop = pytest.importorskip("uvloop")
CLIENTS = 100


def connect_all(stack, address, count=CLIENTS):
    return [stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(count)]


def is_closed(client):
    client.setblocking(False)
    try:
        return client.recv(1) == b""
    except OSError as error:
        return isinstance(error, ConnectionResetError)


class Crowd(contextlib.ExitStack):
    """A port with clients that have all connected before it accepts the first."""

    async def open(self, factory=None, **options):
        self.transports = []
        self.port = Port(Address("127.0.0.1", 0), factory or self.accept, "client", Mock(), **options)
        await self.port.open()
        self.callback(self.port.close)
        self.clients = connect_all(self, self.port.bound[0])

    def accept(self):
        def connection_made(transport):
            self.transports.append(transport)
            self.callback(transport.abort)

        return Mock(asyncio.Protocol, connection_made=connection_made)

    async def iterate(self):
        """Return the number of new connections in each loop iteration that had any."""
        totals = []
        for _ in range(2 * CLIENTS):
            totals.append(len(self.transports))
            await asyncio.sleep(0)
        return [after - before for before, after in itertools.pairwise(totals) if after > before]

    def limit_files(self, limit):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def run(script):
    errors = []

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        with Crowd() as crowd:
            await script(crowd)

    gc.collect()  # A socket that is collected during the script would free a descriptor.
    uvloop.run(main())
    assert not errors


def next_descriptor():
    with socket.socket() as probe:
        return probe.fileno()


@pytest.mark.parametrize("burst", [BURST, SMALL_BURST])
def test_a_port_accepts_bounded_bursts_in_order_and_without_nagles_algorithm(burst):
    async def script(crowd):
        await crowd.open(burst=burst)
        assert max(await crowd.iterate()) == burst
        for transport, client in zip(crowd.transports, crowd.clients, strict=True):
            assert transport.get_extra_info("peername") == client.getsockname()
            assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    run(script)


def test_a_port_that_closes_during_a_burst_closes_the_rest_of_it():
    async def script(crowd):
        def accept():
            asyncio.get_running_loop().call_soon(crowd.port.close)
            return crowd.accept()

        await crowd.open(accept)
        served = sum(await crowd.iterate())
        assert served < CLIENTS
        assert sum(map(is_closed, crowd.clients)) == CLIENTS - served

    run(script)


def test_a_burst_leaves_the_upper_half_of_the_descriptors_alone():
    async def script(crowd):
        await crowd.open()
        crowd.limit_files(2 * next_descriptor())
        assert await crowd.iterate() == [1] * CLIENTS

    run(script)


def test_a_port_without_descriptors_sheds_its_queue_silently_and_recovers():
    async def script(crowd):
        await crowd.open()
        crowd.limit_files(next_descriptor() + 1)
        assert await crowd.iterate() == [1]
        assert all(map(is_closed, crowd.clients[1:]))
        for client in crowd.clients:
            client.close()
        connect_all(crowd, crowd.port.bound[0], 1)
        assert await crowd.iterate() == [1]

    run(script)


def test_bursts_do_not_exceed_the_monitoring_ports_limit():
    async def script(crowd):
        server = HttpServer(Mock())
        await server.start()
        await crowd.open(server.accept, burst=SMALL_BURST)
        await crowd.iterate()
        assert [each for each in crowd.clients if not is_closed(each)] == crowd.clients[-CONNECTIONS_MAX:]
        await server.close()

    run(script)


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("accepting"), nodes=1, http=True, api=True) as cluster:
        yield cluster


def send_at_once(stack, cluster, address, request):
    cluster.signal(1, signal.SIGSTOP)
    try:
        clients = connect_all(stack, address)
        for client in clients:
            client.sendall(request)
    finally:
        cluster.signal(1, signal.SIGCONT)
    return clients


@pytest.mark.parametrize("port", ["client", "api"])
def test_new_connections_do_not_wait_for_many_answers_to_the_others(single, port):
    node = single.config.node(1)
    address, request, reply = {
        "client": (node.client, b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", b"$-1"),
        "api": (api_address(node), b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 404"),
    }[port]
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        waiting, answers = set(send_at_once(stack, single, address, request)), 0
        for client in waiting:
            selector.register(client, selectors.EVENT_READ)
        while waiting:
            ready = selector.select(TIMEOUT_S)
            assert ready
            for key, _ in ready:
                data = key.fileobj.recv(4096)
                assert data
                answers += data.count(reply)
                waiting.discard(key.fileobj)
                key.fileobj.sendall(request * data.count(reply))
    assert CLIENTS <= answers <= 3 * CLIENTS


@pytest.mark.parametrize("path", [b"/livez", b"/readyz"])
def test_simultaneous_probes_do_not_evict_each_other(single, path):
    with contextlib.ExitStack() as stack:
        address = http_address(single.config.node(1))
        for client in send_at_once(stack, single, address, b"GET %s HTTP/1.0\r\n\r\n" % path):
            assert b" 200 " in client.recv(100)
