"""`status` and errors tell a TLS problem, a login problem and a rejection from an outage."""

import asyncio
from datetime import timedelta

import pytest
from client.fake_node import FakeNode
from client.tls_node import TlsNode
from harness.native import NativeConnection, node_in_thread
from harness.waiting import until_status

import paxoskv
from paxoskv.core import errors
from paxoskv.core.address import Address
from paxoskv.server.auth.login import Authenticator
from paxoskv.wire import client as wire
from paxoskv.wire import framing, users
from paxoskv.wire.security.users import Rights


@pytest.fixture(autouse=True)
def patient_handshake(monkeypatch):
    """A first attempt that times out would have the cause "unreachable"."""
    monkeypatch.setattr("paxoskv.client.nodes.link.CONNECT_S", 30)


@pytest.fixture
def real_node(tmp_path):
    with node_in_thread(tmp_path) as (_, address):
        yield Address(*address)


async def causes(endpoints, **options):
    kv = paxoskv.connect(endpoints, timeout=30, **options)
    try:
        return [status.get("cause") for status in await kv.status()]
    finally:
        await kv.close()


async def error_of_get(endpoints, cause, **options):
    kv = paxoskv.connect(endpoints, timeout=30, **options)
    try:
        assert [status["cause"] for status in await kv.status()] == [cause]
        with pytest.raises(errors.NotReached) as raised:
            await kv.get("k", timeout=0.01)
    finally:
        await kv.close()
    assert raised.type is errors.NotReached
    return str(raised.value)


@pytest.mark.parametrize(
    ("flaw", "words"), [({"lifetime": timedelta(minutes=-1)}, "has expired"), ({"ca": "other"}, "not signed")]
)
async def test_a_bad_certificate_is_a_tls_problem(tmp_path, flaw, words):
    async with TlsNode(tmp_path) as node:
        trusted = node.ca_file("ca")
        assert await causes(node.address, tls=trusted) == [None]
        node.issue(**flaw)
        error = await error_of_get(node.address, "tls", tls=trusted)
    assert error.startswith("no TLS connection could be established")
    assert words in error


async def test_tls_on_one_side_only_is_a_tls_problem(tmp_path, real_node):
    async with TlsNode(tmp_path) as node:
        assert "requires TLS" in await error_of_get(node.address, "tls")
    assert "plain text" in await error_of_get(str(real_node), "tls", tls=node.ca_file("ca"))


@pytest.mark.parametrize("tls", [False, True])
async def test_a_proxy_with_nothing_behind_it_is_unreachable(tls):
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as proxy:
        error = await error_of_get(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}", "unreachable", tls=tls)
    assert error.startswith("no node could be reached")


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (wire.TOO_MANY, "refused"),
        (framing.pack((wire.GOODBYE, f"this node accepts at most 1 connections; {wire.FULL}")), "refused"),
        (framing.pack((wire.HELLO, 99)), "refused"),
        (framing.pack((wire.GOODBYE, "authentication required: no login within 30 s")), "login"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "unreachable"),
    ],
)
async def test_a_rejected_handshake_is_classified(node, reply, cause):
    node.instead_of_hello = reply
    assert await causes(node.address) == [cause]


async def test_a_node_of_another_cluster_is_refused_until_it_stops(pair):
    pair[1].cluster_id = "b" * 32
    await pair[1].stop()
    async with paxoskv.connect([node.address for node in pair], timeout=30) as kv:
        await kv.put("k", "v")
        for action, cause in ((pair[1].start, "refused"), (pair[1].stop, "unreachable")):
            await action()
            await until_status(kv, lambda nodes, cause=cause: nodes[1]["cause"] == cause)


async def test_a_refused_login_raises_unless_another_node_is_connected(real_node):
    login = {"user": "root", "password": "wrong"}
    with NativeConnection(real_node) as admin:
        endpoint = str(real_node)
        with pytest.raises(errors.AuthenticationFailed, match="no users"):
            await causes(endpoint, **login)
        admin.call(users.ADD, users.UserChange("root", "pw", Rights(admin=True)))
        with pytest.raises(errors.AuthenticationFailed, match="authentication required"):
            await causes(endpoint)
        async with FakeNode() as other:
            assert await causes([endpoint, other.address], **login) == ["login", None]


@pytest.mark.parametrize(
    ("refusal", "cause", "summary"),
    [(errors.Overloaded, "login", "the login"), (errors.Unavailable, "refused", "the connection")],
)
async def test_a_lockout_is_a_login_problem_but_unread_users_are_not(real_node, monkeypatch, refusal, cause, summary):
    async def refuse(*_):
        raise refusal("not now")

    monkeypatch.setattr(Authenticator, "log_in", refuse)
    error = await error_of_get(str(real_node), cause, user="root", password="pw")
    assert error.startswith(f"no node accepted {summary}")
