"""TLS on real sockets: named failures, peer identities and limits."""

import asyncio
import contextlib
import random
import socket
import ssl
import sys
import weakref
from datetime import timedelta
from unittest.mock import Mock

import pytest
from harness.waiting import eventually_async

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, ProtocolError
from paxoskv.server.auth.tls import HTTP_HANDSHAKES_MAX, NodeTls
from paxoskv.wire.security import tls, tls_stream
from paxoskv.wire.security.certificates import Authority

HOST = "127.0.0.1"
EXPIRED = timedelta(minutes=-1)


class Recorder(asyncio.Protocol):
    def __init__(self):
        self.received = bytearray()
        self.is_paused = False
        self.lost = asyncio.get_running_loop().create_future()

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.received += data

    def pause_writing(self):
        self.is_paused = True

    def connection_lost(self, exc):
        self.lost.set_result(exc)


class EchoAtEnd(Recorder):
    def eof_received(self):
        self.transport.write(self.received)


@pytest.fixture
def issue(tmp_path):
    def issue(node=1, ca="ca", lifetime=timedelta(days=1)):
        Authority(tmp_path / ca).issue(tmp_path / str(node), "c", node, Address(HOST, 7500 + node), [], lifetime)
        return tmp_path / str(node)

    return issue


@contextlib.asynccontextmanager
async def listening(factory):
    with contextlib.closing(await asyncio.get_running_loop().create_server(factory, HOST, 0)) as server:
        yield server.sockets[0].getsockname()[1]
    await asyncio.sleep(0.01)  # Let the accepted connections close.


async def client_failure(node, ca, name=HOST):
    context = tls.client_context(ca / tls.CA_FILE)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    async with listening(lambda: node.accept_client(asyncio.Protocol, 9)) as port:
        try:
            _, writer = await asyncio.open_connection(HOST, port, ssl=context, server_hostname=name)
        except OSError as error:
            return tls.explain_failure(error)
        writer.close()
        await writer.wait_closed()
        return ""


async def test_a_client_is_told_why_a_certificate_is_refused(issue):
    good = issue()
    assert await client_failure(NodeTls(good, Mock()), good) == ""
    assert "this host name" in await client_failure(NodeTls(good, Mock()), good, "other.test")
    assert "has expired" in await client_failure(NodeTls(issue(2, lifetime=EXPIRED), Mock()), good)
    assert "trusted CA" in await client_failure(NodeTls(issue(3, "other"), Mock()), good)


@pytest.mark.parametrize(("flaw", "cause"), [({"lifetime": EXPIRED}, "has expired"), ({"ca": "other"}, " CA")])
async def test_both_peers_learn_why_a_handshake_failed(issue, flaw, cause):
    log, factory = Mock(), Mock()
    server, dialer = NodeTls(issue(), log), NodeTls(issue(2, **flaw), Mock())
    async with listening(lambda: server.accept_peer(factory)) as port:
        with pytest.raises((ProtocolError, OSError), match=cause):
            raise await (await dialer.dial(Recorder, HOST, port)).lost
        await eventually_async(lambda: cause in str(log.warning.call_args))
    factory.assert_not_called()


async def test_the_peer_port_requires_a_certificate(issue):
    log, factory, directory = Mock(), Mock(), issue()
    server = NodeTls(directory, log)
    async with listening(lambda: server.accept_peer(factory)) as port:
        context = tls.client_context(directory / tls.CA_FILE)
        _, client = await asyncio.get_running_loop().create_connection(Recorder, HOST, port, ssl=context)
        await client.lost
        await eventually_async(lambda: "presented no certificate" in str(log.warning.call_args))
    factory.assert_not_called()


@pytest.mark.usefixtures("without_garbage_collector")
async def test_a_closed_peer_connection_is_freed_without_the_garbage_collector(issue):
    server, dialer = NodeTls(issue(), Mock()), NodeTls(issue(2), Mock())
    async with listening(lambda: server.accept_peer(asyncio.Protocol)) as port:
        connection = await dialer.dial(Recorder, HOST, port)
        stream = weakref.ref(connection.transport)
        connection.transport.close()
        await connection.lost
        del connection
        await eventually_async(lambda: stream() is None)


async def test_a_certificate_is_bound_to_its_cluster_and_node(issue):
    server, dialer = NodeTls(issue(), Mock()), NodeTls(issue(2), Mock())
    async with listening(lambda: server.accept_peer(asyncio.Protocol)) as port:
        with contextlib.closing((await dialer.dial(Recorder, HOST, port)).transport) as transport:
            dialer.check_peer(transport, "c", 1, "moved:1")
            dialer.check_peer(transport, "c", 9, f"{HOST}:7501")
            for claim in (("c", 3, f"{HOST}:7503"), ("c", 3, f"{HOST}:750"), ("d", 1, f"{HOST}:7501"), ("d", 9, None)):
                with pytest.raises(ProtocolError, match="another cluster or node"):
                    dialer.check_peer(transport, *claim)


async def test_flow_control_and_half_close_work_through_tls(issue):
    node, data = NodeTls(issue(), Mock()), random.Random(1).randbytes(24 << 20)
    async with listening(lambda: node.accept_peer(EchoAtEnd)) as port:
        client = await node.dial(Recorder, HOST, port)
        client.transport.write(data)
        assert client.is_paused
        assert client.transport.get_write_buffer_size() > len(data) // 2
        client.transport.write_eof()
        await client.lost
    assert client.received == data


async def test_pending_handshakes_are_limited_in_number_and_time(issue, monkeypatch):
    node, loop = NodeTls(issue(), Mock()), asyncio.get_running_loop()
    monkeypatch.setattr(tls_stream, "HANDSHAKE_S_MAX", 3600)
    async with listening(lambda: node.accept_client(asyncio.Protocol, 2)) as port, asyncio.timeout(60):
        idle = [
            each for _, each in await asyncio.gather(*[loop.create_connection(Recorder, HOST, port) for _ in range(9)])
        ]
        await eventually_async(lambda: sum(each.lost.done() for each in idle) == 7)
        monkeypatch.setattr(tls_stream, "HANDSHAKE_S_MAX", 0.01)
        await (await loop.create_connection(Recorder, HOST, port))[1].lost
        for each in idle:
            each.transport.close()


def test_keys_are_private_and_a_ca_is_never_overwritten(issue, tmp_path):
    keys = [issue() / tls.KEY_FILE, tmp_path / "ca" / "ca.key"]
    assert {key.stat().st_mode & 0o777 for key in keys} == {0o600}
    keys[1].unlink()
    with pytest.raises(ConfigurationError, match=r"cannot read .*ca\.key"):
        issue()


async def test_the_http_port_follows_reloads_and_limits_handshakes(issue, monkeypatch):
    with pytest.raises(ConfigurationError, match="give --tls-dir"):
        NodeTls(None, Mock()).secure_http(asyncio.Protocol)
    monkeypatch.setattr(tls_stream, "HANDSHAKE_S_MAX", 3600)
    node, loop = NodeTls(issue(), Mock()), asyncio.get_running_loop()
    async with listening(node.secure_http(asyncio.Protocol)) as port, asyncio.timeout(60):
        context = tls.client_context(issue(ca="next") / tls.CA_FILE)
        await node.reload()
        idle = [(await loop.create_connection(Recorder, HOST, port))[1] for _ in range(HTTP_HANDSHAKES_MAX)]
        idle.append((await loop.create_connection(Recorder, HOST, port, ssl=context))[1])
        await idle[0].lost
        for each in idle:
            each.transport.abort()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a close behind unread input")
async def test_a_client_that_has_left_the_accept_queue_costs_no_handshake(issue):
    node, hello = NodeTls(directory := issue(), Mock()), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        tls.client_context(directory / tls.CA_FILE).wrap_bio(ssl.MemoryBIO(), hello, False, HOST).do_handshake()
    async with listening(lambda: node.accept_client(asyncio.Protocol, 9)) as port:
        with socket.create_connection((HOST, port)) as client:  # The node cannot run before the next await.
            client.sendall(hello.read())
            client.shutdown(socket.SHUT_WR)
            assert await asyncio.to_thread(client.recv, 1) == b""
