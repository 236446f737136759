"""Invalid input closes its connection and affects nothing else."""

import asyncio
import contextlib
import socket

import msgpack
import pytest
from harness.waiting import eventually_async
from msgspec.structs import replace

import paxoskv
from paxoskv.core import errors, operations
from paxoskv.runtime import partial_requests
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.wire import client, framing, peer
from paxoskv.wire.peer_refusal import REFUSAL_KINDS


def _frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


HOSTILE = {
    "a length of 4 GiB": b"\xff\xff\xff\xff",
    "a length of zero": b"\x00\x00\x00\x00",
    "a length just over the limit": (3 * 1024 * 1024 + 1).to_bytes(4, "big"),
    "no msgpack": _frame(b"\xc1\xc1\xc1"),
    "deep nesting": _frame(b"\x91" * 100_000),
    "nesting too deep for repr": _frame(b"\x91" * 1000 + b"\x00"),
    "a version nested too deeply for repr": _frame(b"\x92\x00" + b"\x91" * 1000 + b"\x00"),
    "a peer's version nested too deeply for repr": _frame(b"\x92\x10" + b"\x91" * 1000 + b"\x00"),
    "a command nested too deeply for repr": _frame(b"\x94\x08\x01" + b"\x91" * 1000 + b"\xc0\xc0"),
    "a command with an argument nested too deeply for repr": _frame(b"\x94\x08\x01\xa1x" + b"\x91" * 1000 + b"\xc0"),
    "a fault with an argument nested too deeply for repr": _frame(b"\x94\x04\x01\xa1x" + b"\x91" * 1000 + b"\xc0")
    + _frame(b"\xc1"),
    "an array that claims four billion elements": _frame(b"\xdd\xff\xff\xff\xff"),
    "a million empty maps": _frame(b"\xdd\x00\x0f\x42\x40" + b"\x80" * 1_000_000),
    "a text": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "a number": _frame(b"\x07"),
    "an unknown kind": framing.pack((99, 1)),
    "malformed requests": framing.pack((client.REQUESTS, (1, 2, 3))),
    "a request with a wrong argument": framing.pack((client.REQUESTS, ((1, 4, b"k", b"not a number", None, 1000),))),
    "a request with an endless timeout": framing.pack((client.REQUESTS, ((1, 0, b"k", None, None, 2**40),))),
    "more requests than may be in flight": framing.pack((client.REQUESTS, ((1, 0, b"k", None, None, 1000),) * 8193)),
    "a hello of another version": framing.pack((client.HELLO, 999)),
    "a peer's frame without a hello": framing.pack((peer.FRAME, "x", 1, 1, 1, 1)),
}


async def test_scans_over_the_connection_limit_are_refused(
    cluster: LocalCluster,
) -> None:
    address = cluster.config.node(1).client
    reader, writer = await asyncio.open_connection(address.host, address.port)
    # An unused range: the tombstones that other tests leave in the shared cluster would make the scans time out.
    start, end = b"unused/a", b"unused/b"
    scans = [framing.pack((client.SCAN, number, start, end, None, False, 30_000, None)) for number in range(1000)]
    writer.write(b"".join(scans))
    statuses: dict[int, int] = {}
    while len(statuses) < 1000:
        length = int.from_bytes(await reader.readexactly(4), "big")
        kind, *rest = framing.unpack(await reader.readexactly(length))
        if kind == client.PAGE:
            statuses[rest[0]] = rest[1]
    writer.close()
    found = set(statuses.values())
    assert found == {operations.OK, errors.Overloaded.status}
    assert list(statuses.values()).count(operations.OK) >= 256


async def test_an_invalid_cursor_is_refused_before_it_reaches_peers(cluster: LocalCluster) -> None:
    """An oversized cursor would not fit into a peer frame."""
    address = cluster.config.node(1).client
    reader, writer = await asyncio.open_connection(address.host, address.port)
    following = b"z" * (cluster.config.limits.frame_bytes_max - 100)
    cursor = client.make_cursor(cluster.config.cluster, "paxos", b"", None, following)
    writer.write(framing.pack((client.SCAN, 1, b"", None, cursor, False, 60_000, None)))
    kind = None
    while kind != client.PAGE:
        length = int.from_bytes(await reader.readexactly(4), "big")
        kind, *rest = framing.unpack(await reader.readexactly(length))
    writer.close()
    assert b"begin the scan again" in rest[2]


async def test_unfinished_frames_use_bounded_memory(cluster: LocalCluster) -> None:
    address = cluster.config.node(1).client
    size = cluster.config.limits.frame_bytes_max
    connections = []
    for _ in range(partial_requests.BYTES_MAX // size + 2):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        connections.append((reader, writer))
        writer.write(_frame(bytes(size))[:-1])
        await writer.drain()
    assert b"exceed 256 MiB" in await connections[0][0].read()
    async with paxoskv.connect(str(address), timeout=60) as kv:
        await kv.put("large", bytes(1024 * 1024))
    for _, writer in connections:
        writer.close()


async def test_peer_connections_without_a_handshake_are_closed(cluster: LocalCluster) -> None:
    """They could otherwise exhaust the node's file descriptors."""
    address = cluster.config.node(1).peer
    reader, writer = await asyncio.open_connection(address.host, address.port)
    async with asyncio.timeout(60):
        assert b"no handshake arrived" in await reader.read()
    writer.close()


@pytest.mark.parametrize("bytewise", [False, True])
@pytest.mark.parametrize("what", HOSTILE)
@pytest.mark.parametrize("port", ["client", "peer"])
async def test_hostile_bytes_end_their_connection_and_nothing_else(
    cluster: LocalCluster, port: str, what: str, bytewise: bool
) -> None:
    node = cluster.config.node(1)
    address = node.client if port == "client" else node.peer
    data = HOSTILE[what]
    if bytewise and len(data) > 1000:
        data = data[:1000]  # Parser errors show in the first bytes.
    async with paxoskv.connect(cluster.endpoints[0], discover=False) as bystander:
        await bystander.put("before", "1")
        reader, writer = await asyncio.open_connection(address.host, address.port)
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(ConnectionError):  # The node may close the connection early.
            for part in [data[i : i + 1] for i in range(len(data))] if bytewise else [data]:
                writer.write(part)
                await writer.drain()
            if bytewise and len(HOSTILE[what]) > 1000:
                writer.write_eof()
            await reader.read()  # Read until the node closes the connection.
        writer.close()
        await bystander.put("after", "1")
        assert (await bystander.get("before")).value == b"1"
    assert cluster.nodes[1].process.poll() is None


@pytest.mark.parametrize("port", ["client", "peer"])
@pytest.mark.parametrize(
    "body",
    [
        (b"\xff" * 1_000_000, 1),
        (client.HELLO, b"\xff" * 1_000_000),
        (peer.PEER_HELLO, "x" * 1_000_000),
        (peer.PEER_HELLO, *peer.VERSIONS, "paxos", "x" * 1_000_000, 1, 2, 1, 1, "disk", 0, True, (1, 2, 3), 1, 1),
        (peer.PEER_HELLO, *peer.VERSIONS, "x" * 1_000_000, "c", 1, 2, 1, 1, "disk", 0, True, (1, 2, 3), 1, 1),
        (peer.PEER_HELLO, *peer.VERSIONS, "paxos", "c", 1, 2, 1, 1, "disk", 0, True, (1, 2, 255) * 100_000, 1, 1),
        (peer.PEER_HELLO, *peer.VERSIONS, "paxos", "c", 1, 2, 1, 1, "disk", 0, True, ("x" * 1_000_000,), 1, 1),
        (peer.GOODBYE, "x" * 1_000_000),
    ],
)
async def test_logged_input_is_truncated(cluster: LocalCluster, port: str, body: tuple[object, ...]) -> None:
    node = cluster.config.node(1)
    address = node.client if port == "client" else node.peer
    log = cluster.nodes[1].log_path
    before = log.stat().st_size
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(framing.pack(body))
    await reader.read()
    writer.close()
    assert log.stat().st_size - before < 2000


@pytest.mark.parametrize("port", ["client", "peer"])
async def test_a_truncated_frame_is_logged(cluster: LocalCluster, port: str) -> None:
    node, log = cluster.config.node(2), cluster.nodes[2].log_path
    address = node.client if port == "client" else node.peer
    before = log.stat().st_size
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(_frame(bytes(100))[:7])
    writer.write_eof()
    await reader.read()
    writer.close()
    await eventually_async(lambda: b"middle of a frame" in log.read_bytes()[before:])


def test_a_msgpack_error_without_a_message_is_still_explained() -> None:
    with pytest.raises(errors.ProtocolError, match="not msgpack: FormatError"):
        framing.unpack(b"\xc1")


async def _refusal(cluster: LocalCluster, hello: peer.PeerHello) -> str:
    address = cluster.config.node(1).peer
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(peer.pack_hello(hello))
    body = msgpack.unpackb((await reader.read())[4:])
    writer.close()
    assert body[0] == peer.GOODBYE
    return str(body[1])


async def test_mismatched_handshakes_are_refused_with_the_reason(cluster: LocalCluster) -> None:
    name = cluster.config.cluster
    right = peer.PeerHello("paxos", name, 1, 2, 1, 7, "not its disk", 0, True, (1, 2, 3), 1024, 1 << 20)
    right = replace(right, capabilities=(*peer.CAPABILITIES, REFUSAL_KINDS))
    assert "belongs to cluster 'other'" in await _refusal(cluster, replace(right, cluster="other"))
    assert "raft mode" in await _refusal(cluster, replace(right, mode="raft"))
    assert "a different disk" in await _refusal(cluster, right)
    right = replace(right, node=9)
    more = await _refusal(cluster, replace(right, nodes=(1, 2, 3, 4)))
    assert "nodes 1, 2, 3, 4," in more
    longer = await _refusal(cluster, replace(right, value_bytes_max=2 << 20))
    assert "value_bytes_max = 2097152" in longer
    assert "key_bytes_max = 7, but that of node 1 has 1024" in await _refusal(cluster, replace(right, key_bytes_max=7))
    assert "runs as node 1" in await _refusal(cluster, replace(right, node=1))
    assert "node 9 is not in" in await _refusal(cluster, right)


async def test_a_mutated_peer_frame_never_kills_a_node(cluster: LocalCluster) -> None:
    """A handshake with random bytes changed is refused or harmless."""
    import random

    rng = random.Random(7)
    statuses = await _statuses(cluster)
    for _ in range(60):
        address = cluster.config.node(1).peer
        reader, writer = await asyncio.open_connection(address.host, address.port)
        name, incarnation = cluster.config.cluster, statuses[2]["incarnation"]
        hello = peer.PeerHello("paxos", name, 1, 3, incarnation, incarnation, "x", 0, True, (1, 2, 3), 1024, 1 << 20)
        frame = bytearray(peer.pack_hello(hello))
        for _ in range(rng.randrange(1, 6)):
            frame[rng.randrange(4, len(frame))] = rng.randrange(256)
        writer.write(bytes(frame))
        writer.write_eof()
        await reader.read()
        writer.close()
    async with paxoskv.connect(cluster.endpoints[0], discover=False) as kv:
        await kv.put("still", "alive")
    assert cluster.nodes[1].process.poll() is None


async def _statuses(cluster: LocalCluster) -> list[dict[str, int]]:
    async with paxoskv.connect(cluster.endpoints) as kv:
        return await kv.status()
