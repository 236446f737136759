"""The proxies that delay traffic between nodes, tested over real sockets."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from paxoskv.tools.compare.links import Links

DELAY_S = 0.05


@pytest.fixture
def echo() -> Iterator[int]:
    """The port of an echo server."""
    server = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        try:
            while True:
                connection, _ = server.accept()
                threading.Thread(target=answer, args=(connection,), daemon=True).start()
        except OSError:
            return

    def answer(connection: socket.socket) -> None:
        with connection:
            while data := connection.recv(65_536):
                connection.sendall(data)

    threading.Thread(target=serve, daemon=True).start()
    yield server.getsockname()[1]
    server.shutdown(socket.SHUT_RDWR)
    server.close()


@pytest.fixture
def links() -> Iterator[Links]:
    found = Links({frozenset((1, 2)): DELAY_S})
    yield found
    found.stop()


def round_trip(port: int, data: bytes) -> tuple[bytes, float]:
    """Send `data`, and return the echo and the seconds until its last byte arrived."""
    with socket.create_connection(("127.0.0.1", port)) as connection:
        began = time.monotonic()
        connection.sendall(data)
        received = b""
        while len(received) < len(data):
            received += connection.recv(65_536)
        return received, time.monotonic() - began


def test_data_between_two_nodes_arrives_intact_and_delayed(links: Links, echo: int) -> None:
    links.register(os.getpid(), 1)
    data = os.urandom(3_000_000)
    received, seconds = round_trip(links.before(2, echo), data)
    assert received == data
    assert seconds >= 2 * DELAY_S, "once in each direction"


def test_the_source_node_is_identified_by_its_process(links: Links, echo: int) -> None:
    """This process is node 3, and only the link between nodes 1 and 2 is delayed."""
    links.register(os.getpid(), 3)
    port = links.before(2, echo)
    assert round_trip(port, b"x")[0] == b"x"
    with socket.create_connection(("127.0.0.1", port)) as connection:
        assert links.pair(2, connection.getsockname()[1], None) == {2, 3}
    assert links.pair(2, 1, None) == {2}, "no registered process owns this port"


def test_a_client_placed_at_a_node_gets_the_delay_of_that_node(links: Links, echo: int) -> None:
    assert round_trip(links.between(1, 2, echo), b"x")[1] >= 2 * DELAY_S


def test_new_delays_apply_to_open_connections(links: Links, echo: int) -> None:
    links.register(os.getpid(), 3)
    with socket.create_connection(("127.0.0.1", links.before(2, echo))) as connection:
        connection.sendall(b"a")
        assert connection.recv(1) == b"a"
        links.set_delays({frozenset((2, 3)): DELAY_S})
        began = time.monotonic()
        connection.sendall(b"b")
        assert connection.recv(1) == b"b"
        assert time.monotonic() - began >= 2 * DELAY_S


def test_the_connections_of_a_node_share_its_bandwidth(links: Links, echo: int) -> None:
    """Node 3 echoes to two callers. Its replies queue, so the last ends after three transfer times instead of two."""
    data = bytes(1000)
    links.limit_bandwidth(len(data) / DELAY_S)
    ports = [links.between(source, 3, echo) for source in (1, 2)]
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        assert [received for received, _ in pool.map(round_trip, ports, [data, data])] == [data, data]
    assert time.monotonic() - began >= 3 * DELAY_S


def test_an_unreachable_peer_closes_the_connection(links: Links) -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        port = links.before(1, not_listening.getsockname()[1])
        with (
            socket.create_connection(("127.0.0.1", port), timeout=20) as connection,
            contextlib.suppress(ConnectionResetError),
        ):
            assert connection.recv(1) == b""
