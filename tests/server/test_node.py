"""A single node's driver, peer links and client backpressure."""

import asyncio
import errno
import socket
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from harness.waiting import eventually_async
from msgspec.structs import replace

from paxoskv.core import operations
from paxoskv.core.address import Address
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import StorageError
from paxoskv.core.results import Result
from paxoskv.paxos import ballot, register
from paxoskv.paxos.context import NUMBERS
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Fetched, Proposals, Registers
from paxoskv.runtime import listening
from paxoskv.runtime.logs import NodeLog
from paxoskv.runtime.output_backlog import OutputBacklog, OutputBudget
from paxoskv.server import config
from paxoskv.server.checkpointer import slice_limits
from paxoskv.server.clients import connection as client_connection
from paxoskv.server.clients.connection import ClientConnection
from paxoskv.server.lifecycle.run import is_loopback_only
from paxoskv.server.modes import MODES
from paxoskv.server.monitoring import monitor
from paxoskv.server.monitoring.monitor import HANGS
from paxoskv.server.node import Node
from paxoskv.server.peers import outgoing as peer_outgoing
from paxoskv.server.peers.link import PeerLink, PeerTarget
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local.launcher import free_base_port
from paxoskv.wire import client as wire
from paxoskv.wire import framing
from paxoskv.wire import peer as peer_wire
from paxoskv.wire.checksums import add_checksum


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    """Node 1 of three, with a real disk but no peers or listening ports."""
    base = free_base_port(1)
    entries = [
        (number, f"127.0.0.1:{base + number}", f"127.0.0.1:{base + 100 + number}", f"node-{number}")
        for number in (1, 2, 3)
    ]
    path = tmp_path / "cluster.toml"
    path.write_text(config.render("c", "paxos", entries))
    loaded = config.load(path)
    storage = await SqliteStorage.open(tmp_path / "node-1", Identity("c", 1, "paxos", (1, 2, 3)))
    await storage.remember(lambda membership: membership.joined(True))
    options = config.Options()
    engine = MODES["paxos"].build(loaded, 1, options, storage)
    # The log has an id that no other test uses.
    made = Node(loaded, 1, options, storage, engine, MODES["paxos"].codec, NodeLog(91, "info"))
    await made.recover()
    yield made
    await made.stop()
    await storage.close()


async def turns(count: int = 5) -> None:
    """Run this many passes of the event loop."""
    for _ in range(count):
        await asyncio.sleep(0)


def a_write(number: int) -> Proposals:
    version = ballot.make_ballot(1, 2) << ballot.STEP_BITS | number
    return Proposals(number, (), (), (), (b"k",), (version,), (register.encode(register.Register()),))


@pytest.mark.interpreted
async def test_a_process_pause_is_not_reported_as_a_hung_disk(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "_INTERVAL_S", 0.02)
    changing_s = 5.0
    monkeypatch.setattr(SqliteStorage, "changing_s", property(lambda _: changing_s))
    logged: list[str] = []
    monkeypatch.setattr(node.monitor, "_log_disk", lambda _, now: logged.append(now))
    node.context.spawn(node.monitor.run())
    await turns()
    time.sleep(0.1)  # noqa: ASYNC251  # The process is paused.
    for _ in range(3):
        await asyncio.sleep(0)
    assert not logged
    await eventually_async(lambda: logged, interval_s=0.001)
    assert logged == [HANGS], "a real hang is still reported"


@pytest.mark.interpreted
async def test_operation_numbers_increase_across_a_restart_after_long_uptime(
    node: Node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A reused number would make a new write look already applied (B13)."""
    monkeypatch.setattr(monitor, "_INTERVAL_S", 0.001)
    engine = node.driver.engine
    assert isinstance(engine, PaxosEngine)
    node.context.spawn(node.monitor.run())
    for count, share in enumerate((0.6, 1.0), 1):
        engine.context._operation_number += int(share * NUMBERS)
        await eventually_async(lambda count=count: node.monitor._reserved >= count, interval_s=0.001)
    await node.stop()
    await node._storage.close()
    storage = await SqliteStorage.open(tmp_path / "node-1", Identity("c", 1, "paxos", (1, 2, 3)))
    await storage.close()
    successor = MODES["paxos"].build(node.context.config, 1, node.context.options, storage)
    assert isinstance(successor, PaxosEngine)
    old, new = operations.Operation(operations.DELETE, b"k"), operations.Operation(operations.DELETE, b"k")
    engine.context.expose(old, 1)
    successor.context.expose(new, 1)
    assert new.number > old.number


async def test_a_node_exits_before_it_uses_unreserved_operation_numbers(node: Node) -> None:
    engine = node.driver.engine
    assert isinstance(engine, PaxosEngine)
    engine.context._operation_number += int(0.95 * NUMBERS)
    with pytest.raises(StorageError, match="running out of operation numbers"):
        node.monitor._reserve_operation_numbers()


async def test_requests_from_one_pass_of_the_event_loop_form_one_batch(node: Node) -> None:
    reply = (node.clients.open_native(), 1)
    for number in range(10):
        node.driver.submit(
            [operations.Operation(operations.GET, b"%d" % number, None, None, node.context.now() + 1000, reply)]
        )
    assert node.status()["batches"]["turns"] == 0
    await turns()
    assert node.status()["batches"] == {"turns": 1, "operations_per_turn": 10.0}


@pytest.mark.interpreted
@pytest.mark.parametrize("offset_s", [-1e6, 1e6])
async def test_the_timer_does_not_depend_on_the_origin_of_the_loop_clock(
    node: Node, monkeypatch: pytest.MonkeyPatch, offset_s: float
) -> None:
    """On macOS, uvloop's clock and time.monotonic() diverge during sleep."""
    monkeypatch.setattr("paxoskv.wire.net.machine.Machine.monotonic", lambda _: time.monotonic() + offset_s)
    monkeypatch.setattr(PaxosEngine, "deadline", lambda _: node.context.now() + 1000)
    node.driver._set_timer()
    assert node.driver._timer is not None
    assert node.driver._timer.when() - asyncio.get_running_loop().time() == pytest.approx(1000, abs=100)


async def test_a_commit_that_completes_before_start_is_processed(node: Node) -> None:
    """The client port is already open while the peer address is being resolved."""
    node.driver.receive(2, [a_write(1)])
    await eventually_async(lambda: node._storage.boundary(), interval_s=0.001)
    await turns()
    assert node.peers.links[2].dropped_frames == 1, "the acknowledgement was sent to the unconnected link"


@pytest.mark.interpreted
@pytest.mark.parametrize("may_trim", [False, True])
async def test_a_partial_checkpoint_does_not_trim_the_journal(
    node: Node, monkeypatch: pytest.MonkeyPatch, may_trim: bool
) -> None:
    monkeypatch.setattr(PaxosEngine, "may_trim", may_trim)
    node.driver.receive(2, [a_write(1)])
    await eventually_async(lambda: node.driver.runner.committed, interval_s=0.001)
    await node.driver.checkpointer._checkpoint()
    assert node.status()["storage"]["journal_rows"] == (0 if may_trim else 1)


async def test_peer_messages_are_ignored_after_stop(node: Node) -> None:
    storage = node._storage
    raised: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: raised.append(context["exception"]))
    node.start()
    node.driver.receive(2, [a_write(1)])
    await turns()
    assert storage.boundary() or storage.changing_s, "the write is journaled"
    await node.stop()
    node.driver.receive(2, [a_write(2)])
    await storage.close()
    await turns()
    assert not raised


@pytest.mark.skipif(sys.platform != "linux", reason="TCP_USER_TIMEOUT is Linux'")
async def test_peer_connections_have_a_tcp_user_timeout(node: Node) -> None:
    """TCP's retransmission backoff would otherwise delay recovery from a partition."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(
            lambda: node.peers.links[2]._new_connection(), *server.getsockname()
        )
        timeout_ms = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        transport.abort()
    assert 1000 <= timeout_ms <= 10_000


class NameServer:
    """Knows the addresses of "peer.example"; without any it hangs."""

    def __init__(self) -> None:
        self.hosts: list[str] = []
        self.lookups = 0
        self.over = threading.Event()

    def __call__(self, *_: object, **__: object) -> list[tuple[object, ...]]:
        self.lookups += 1
        if not self.hosts:
            self.over.wait()
        return [(0, 0, 0, "", (host, 0)) for host in self.hosts]


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.over.set()


def link_by_name(node: Node, port: int) -> PeerLink:
    return PeerLink(node.context, node.peers, PeerTarget(2, Address("peer.example", port)))


async def test_a_hung_dns_lookup_is_reported_and_not_repeated(node: Node, name_server: NameServer) -> None:
    """Repeated lookups would occupy all of the loop's threads."""
    link = link_by_name(node, 1)
    for failure in await asyncio.gather(link._connect(), link._connect(), return_exceptions=True):
        assert "no name server answers" in str(failure)
    assert name_server.lookups == 1


async def test_the_last_address_is_reused_while_dns_is_down(node: Node, name_server: NameServer) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        link = link_by_name(node, server.getsockname()[1])
        for name_server.hosts in (["127.0.0.1"], []):
            (await link._connect()).transport.abort()


@pytest.mark.skipif(sys.platform != "linux", reason="it takes a second loopback address, and a backlog that drops")
async def test_an_unresponsive_address_leaves_time_for_the_next(node: Node, name_server: NameServer) -> None:
    name_server.hosts = ["127.0.0.2", "127.0.0.1"]
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as filling:
        port = server.getsockname()[1]
        with socket.create_server(("127.0.0.2", port), backlog=0):
            filling.connect(("127.0.0.2", port))
            transport = (await link_by_name(node, port)._connect()).transport
        assert transport.get_extra_info("peername")[0] == "127.0.0.1"
        transport.abort()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_the_ipv6_wildcard_also_accepts_ipv4() -> None:
    port = free_base_port(1) + 1
    async with await listening.listen(Address("::", port), asyncio.Protocol, "peer") as server:
        assert server.sockets[0].proto == socket.IPPROTO_TCP
        socket.create_connection(("127.0.0.1", port)).close()


async def test_the_ipv6_wildcard_listens_on_ipv4_if_the_kernel_has_no_ipv6(monkeypatch) -> None:
    class WithoutIpv6(socket.socket):
        def __init__(self, family=-1, *arguments, **options):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *arguments, **options)

    monkeypatch.setattr(socket, "socket", WithoutIpv6)
    port = free_base_port(1) + 1
    async with await listening.listen(Address("::", port), asyncio.Protocol, "peer") as server:
        assert [each.getsockname() for each in server.sockets] == [("0.0.0.0", port)]


@pytest.mark.parametrize(
    ("hosts", "bound", "expected"),
    [
        (("n1", "n2"), "127.0.1.1", True),
        (("n1", "n2"), "10.0.0.1", False),
        (("n1", "n1"), "127.0.1.1", False),
        (("127.0.0.1", "127.0.0.2"), "127.0.0.1", False),
        (("localhost", "127.0.0.1"), "::1", False),
    ],
)
def test_a_name_that_binds_loopback_alone_is_noticed(
    tmp_path: Path, hosts: tuple[str, str], bound: str, expected: bool
) -> None:
    entries = [(number, f"{host}:{number}", f"{host}:1{number}", f"{number}") for number, host in enumerate(hosts, 1)]
    path = tmp_path / "cluster.toml"
    path.write_text(config.render("c", "paxos", entries))
    assert is_loopback_only(config.load(path), 1, [Address(bound, 11)]) is expected


def test_a_lagging_checkpoint_writes_larger_slices() -> None:
    normal = slice_limits(0, 8 << 20, False)
    assert slice_limits(16 << 20, 8 << 20, False) == normal
    behind = slice_limits((16 << 20) + 1, 8 << 20, False)
    assert slice_limits(0, 8 << 20, True) == behind, "otherwise memory grows to four times its bound"
    assert all(more > 4 * usual for usual, more in zip(normal, behind, strict=True))


class FakeTransport(asyncio.Transport):
    """A transport whose reader is controlled by the test."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__({"socket": connection})
        self.written: list[bytes] = []
        self.unread_bytes = 0
        self.bytes_read_per_poll = 0
        """Bytes that the reader consumes at each call of `get_write_buffer_size`."""
        self.is_receiving = True
        """Whether the node is reading from this transport."""
        self.is_aborted = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))
        self.unread_bytes += len(data)

    def get_write_buffer_size(self) -> int:
        self.unread_bytes = max(self.unread_bytes - self.bytes_read_per_poll, 0)
        return self.unread_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        self.is_receiving = False

    def resume_reading(self) -> None:
        self.is_receiving = True

    def is_closing(self) -> bool:
        return self.is_aborted

    def abort(self) -> None:
        self.is_aborted = True

    def close(self) -> None:
        self.is_aborted = True


@pytest.fixture
def transport() -> Iterator[FakeTransport]:
    with socket.socket() as connection:
        yield FakeTransport(connection)


def link_on(node: Node, transport: FakeTransport) -> PeerLink:
    """Return the link to node 2, connected to a fake transport."""
    link = node.peers.links[2]
    outgoing = node.peers.links[2]._new_connection()
    outgoing.connection_made(transport)
    link._connection = outgoing
    transport.written.clear()
    transport.unread_bytes = 0
    return link


@pytest.mark.usefixtures("without_garbage_collector")
async def test_a_refused_connection_is_freed_without_the_garbage_collector(
    node: Node, transport: FakeTransport
) -> None:
    outgoing = node.peers.links[2]._new_connection()
    outgoing.connection_made(transport)
    outgoing.data_received(framing.pack((peer_wire.GOODBYE, "wrong cluster", True)))
    outgoing.connection_lost(None)
    assert repr(outgoing.handshake.exception()) == "IdTaken('wrong cluster')"
    handshake = weakref.ref(outgoing.handshake)
    del outgoing
    assert handshake() is None


async def test_the_connection_to_a_peer_ends_with_its_incarnation(node: Node, transport: FakeTransport) -> None:
    hello = replace(node.peers.hello(), node=2, storage_uuid="another")
    link_on(node, transport)._connected(hello)
    node.peers.on_accepted(hello)
    assert not transport.is_aborted
    node.peers.on_accepted(replace(hello, incarnation=hello.incarnation + 1))
    assert transport.is_aborted


@pytest.mark.interpreted
async def test_a_restarted_peer_is_redialed_immediately(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[asyncio.Future[object]] = []

    async def connect() -> object:
        attempts.append(asyncio.get_running_loop().create_future())
        return await attempts[-1]

    monkeypatch.setattr(node.peers.links[2], "_connect", connect)
    node.context.spawn(node.peers.links[2].run())
    await turns()
    node.peers.on_accepted(replace(node.peers.hello(), node=2, storage_uuid="another"))
    await turns()
    assert [attempt.cancelled() for attempt in attempts] == [True, False]


async def test_reconnecting_does_not_mark_a_silent_peer_as_up(node: Node, transport: FakeTransport) -> None:
    """A firewall may block only the incoming direction."""
    engine = node.driver.engine
    assert isinstance(engine, PaxosEngine)
    hello = replace(node.peers.hello(), node=2, storage_uuid="another")
    link = link_on(node, transport)
    link._connected(hello)
    assert 2 in engine.context.up
    while not transport.is_aborted:
        link.check_liveness()
    link._connected(hello)
    assert (link.state, engine.context.up) == ("silent", set())
    incoming = node.peers.listener.accept()
    incoming.connection_made(transport)
    incoming.data_received(peer_wire.pack_hello(hello))
    assert (link.state, engine.context.up) == ("up", {2})


@pytest.mark.interpreted
async def test_frames_to_a_stalled_peer_are_dropped_after_a_timeout(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(node.context, "now", lambda: now)
    link = link_on(node, transport)
    outgoing = link._connection
    assert outgoing is not None
    outgoing.pause_writing()
    now += 0.9 * peer_outgoing._BLOCKED_S_MAX
    link.send([a_write(1)])
    assert (len(transport.written), link.dropped_frames) == (1, 0)
    now += 0.2 * peer_outgoing._BLOCKED_S_MAX
    link.send([a_write(2)])
    assert (len(transport.written), link.dropped_frames) == (1, 1)
    outgoing.resume_writing()
    link.send([a_write(3)])
    assert (len(transport.written), link.dropped_frames) == (2, 1)
    link._connection = None


@pytest.mark.interpreted
async def test_a_peer_on_a_slow_link_gets_everything(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(node.context, "now", lambda: now)
    link = link_on(node, transport)
    outgoing = link._connection
    assert outgoing is not None
    link.send([a_write(0)])
    outgoing.pause_writing()
    transport.bytes_read_per_poll = 1
    for number in range(20):
        now += 0.9 * peer_outgoing._BLOCKED_S_MAX
        link.send([a_write(number)])
    assert link.dropped_frames == 0
    transport.bytes_read_per_poll = 0
    for number in range(3):
        now += 0.9 * peer_outgoing._BLOCKED_S_MAX
        link.send([a_write(number)])
    assert link.dropped_frames == 2
    link._connection = None


@pytest.mark.interpreted
async def test_receipts_show_progress_while_the_kernel_takes_nothing(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(node.context, "now", lambda: now)
    link = link_on(node, transport)
    outgoing = link._connection
    assert outgoing is not None
    outgoing.data_received(peer_wire.pack_hello(node.peers.hello()))
    outgoing.pause_writing()
    for number in range(1, 10):
        now += 0.9 * peer_outgoing._BLOCKED_S_MAX
        outgoing.data_received(add_checksum(peer_wire.pack_receipt(number)))
        link.send([a_write(number)])
    assert (link.dropped_frames, outgoing.stalled_s()) == (0, 0)
    link._connection = None


@pytest.mark.parametrize("fields", [(), (0,), (-1,), (10**9,), ("1",)])
async def test_an_invalid_receipt_breaks_the_connection(
    node: Node, transport: FakeTransport, fields: tuple[object, ...]
) -> None:
    outgoing = node.peers.links[2]._new_connection()
    outgoing.connection_made(transport)
    outgoing.data_received(peer_wire.pack_hello(node.peers.hello()) + add_checksum(peer_wire.pack_receipt(1)))
    assert not transport.is_aborted
    outgoing.data_received(add_checksum(framing.pack((peer_wire.RECEIPT, *fields))))
    assert transport.is_aborted


@pytest.mark.interpreted
@pytest.mark.parametrize("other_keeps_up", [True, False])
async def test_large_proposals_skip_a_lagging_peer_while_a_majority_keeps_up(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch, other_keeps_up: bool
) -> None:
    now = 100.0
    monkeypatch.setattr(node.context, "now", lambda: now)
    link = link_on(node, transport)
    assert link._connection is not None
    with socket.socket() as connection:
        other = node.peers.links[3]
        if other_keeps_up:
            other._connection = node.peers.links[2]._new_connection()
            other._connection.connection_made(FakeTransport(connection))
        large = a_write(1)
        large.accept_registers = (large.accept_registers[0] + bytes(100_000),)
        link.send([large])
        link._connection.pause_writing()
        transport.bytes_read_per_poll = 1000  # The peer reads 1,000 of 100,000 bytes in 0.1 s.
        now += 0.1
        written = len(transport.written)
        link.send([large, a_write(2)])
        link.send([large])
        assert [len(frame) < 1000 for frame in transport.written[written:]] == (
            [True] if other_keeps_up else [False] * 2
        )
        assert link.dropped_frames == (2 if other_keeps_up else 0)
        # A reply to the peer's own request is still sent, because the peer waits for it.
        link.send([Registers((Fetched(1, 1, large.accept_registers[0]),))])
        assert len(transport.written[-1]) > 100_000
        assert link.dropped_frames == (2 if other_keeps_up else 0)
        other._connection = link._connection = None


@pytest.mark.interpreted
async def test_frames_are_dropped_when_the_peer_queue_is_full(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.context, "now", lambda: 100.0)
    link = link_on(node, transport)
    outgoing = link._connection
    assert outgoing is not None
    outgoing.pause_writing()
    transport.unread_bytes = peer_outgoing._QUEUE_BYTES_MAX
    link.send([a_write(1)])
    assert (len(transport.written), link.dropped_frames) == (1, 0)
    link.send([a_write(2)])
    assert (len(transport.written), link.dropped_frames) == (1, 1)
    # A long queue causes no drops while the peer is reading.
    outgoing.resume_writing()
    link.send([a_write(3)])
    assert (len(transport.written), link.dropped_frames) == (2, 1)
    link._connection = None


def client_on(node: Node, transport: FakeTransport) -> ClientConnection:
    client = node.clients.open_native()
    client.connection_made(transport)
    return client


def answer(client: ClientConnection, size: int) -> None:
    client.completed(wire.Request(1, operations.GET, b"k", None, None, 1000), Result(operations.OK, bytes(size), 0))
    client.flush()


@pytest.mark.interpreted
async def test_the_engine_learns_the_output_backlog(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[int] = []
    monkeypatch.setattr(PaxosEngine, "set_output_backlog", lambda _, value_bytes: told.append(value_bytes))
    client = client_on(node, transport)
    answer(client, 100_000)
    client.pause_writing()
    node.driver.submit(())
    await turns()
    assert set(told) == {transport.unread_bytes}
    told.clear()
    transport.unread_bytes = 0
    client.resume_writing()
    node.driver.submit(())
    await turns()
    assert not told


@pytest.mark.interpreted
async def test_the_output_backlog_of_a_stalled_client_is_bounded(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_connection, "_BACKLOG_BYTES_MAX", 10_000)
    client = client_on(node, transport)
    answer(client, 20_000)
    assert not transport.is_aborted, "the client may still be reading"
    transport.unread_bytes = 0
    client.pause_writing()
    answer(client, 9_000)
    assert not transport.is_aborted
    answer(client, 1_000)
    assert transport.is_aborted
    client.connection_lost(None)


@pytest.mark.interpreted
async def test_a_stalled_client_is_paused_and_then_closed(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_connection, "BACKLOG_S_MAX", 0.0)
    client = client_on(node, transport)
    answer(client, 1000)
    client.pause_writing()
    assert not transport.is_receiving
    client.resume_writing()
    assert transport.is_receiving
    await turns(100)
    assert not transport.is_aborted, "the client caught up in time"
    client.pause_writing()
    await turns(100)
    assert transport.is_aborted
    client.connection_lost(None)


@pytest.mark.interpreted
@pytest.mark.parametrize("why", ["the rest does not come", "it trickles", "the node does not read", "it has come"])
async def test_an_unfinished_frame_times_out(
    node: Node, transport: FakeTransport, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    monkeypatch.setattr(client_connection, "STALL_CHECK_S", 0.0)
    client = client_on(node, transport)
    frame = framing.pack((wire.FAULT, 1, "x" * 100, None))
    client.data_received(frame[:5])
    if why == "the node does not read":
        client.pause_writing()
    elif why == "it has come":
        client.data_received(frame[5:])
    for at in range(5, 25):
        if why == "it trickles":
            client.data_received(frame[at : at + 1])
        await asyncio.sleep(0)
    assert transport.is_aborted is (why == "the rest does not come")
    client.connection_lost(None)


async def test_the_stalled_client_with_the_largest_backlog_is_evicted_first() -> None:
    budget = OutputBudget(9000)
    with socket.socket() as connection:
        reading, most, little = transports = [FakeTransport(connection) for _ in range(3)]
    for transport, size in zip(transports, (3000, 2000, 1000), strict=True):
        unread = OutputBacklog(transport, 1e9, transport.abort, budget)
        unread.written_bytes = transport.unread_bytes = size
        unread.watch()
    reading.bytes_read_per_poll = 1
    assert [budget.make_room(False) for _ in range(6)] == [0, 0, 0, 0, 0, 0], "no request has been refused yet"
    assert [budget.make_room(True) for _ in range(2)] == [1, 0]
    assert (reading.is_aborted, most.is_aborted, little.is_aborted) == (False, True, False)
    for unread in list(budget.backlogs):
        unread.unwatch()


async def test_a_client_that_starves_others_of_reply_space_is_evicted(node: Node, transport: FakeTransport) -> None:
    unread = OutputBacklog(transport, 1e9, transport.abort, node.driver.output_budget)
    unread.written_bytes = transport.unread_bytes = node.context.options.capacity.answer_bytes - 1
    unread.watch()
    engine = node.driver.engine
    assert isinstance(engine, PaxosEngine)
    for _ in range(10):
        engine.context.overloaded += 1
        node.monitor._evict_slow_clients()
    assert not transport.is_aborted, "this client did not cause the operation overload"
    engine.set_output_backlog(transport.unread_bytes)
    for _ in range(2):
        engine.context.answer(operations.Operation(operations.GET, b"k"), Result(operations.OK, bytes(1 << 20), 1))
    node.monitor._evict_slow_clients()
    assert transport.is_aborted


async def test_a_paused_client_with_a_small_backlog_is_not_evicted() -> None:
    budget = OutputBudget(8000)
    with socket.socket() as connection:
        reading, pausing = FakeTransport(connection), FakeTransport(connection)
    for transport, size in ((reading, 9000), (pausing, 300)):
        unread = OutputBacklog(transport, 1e9, transport.abort, budget)
        unread.written_bytes = transport.unread_bytes = size
        unread.watch()
    reading.bytes_read_per_poll = 1
    assert not any([budget.make_room(True) for _ in range(10)])
    for unread in list(budget.backlogs):
        unread.unwatch()


async def test_the_stall_timeout_starts_at_the_last_byte_read(
    transport: FakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    timers: list[tuple[float, Callable[[], None]]] = []
    monkeypatch.setattr(
        asyncio.get_running_loop(), "call_later", lambda delay, *call: timers.append((delay, partial(*call)))
    )
    unread = OutputBacklog(transport, 30.0, transport.abort, OutputBudget(1 << 30))
    unread.written_bytes = transport.unread_bytes = 100_000
    unread.watch()
    transport.unread_bytes -= 1
    waited_s = 0.0
    while not transport.is_aborted:
        delay_s, call = timers.pop()
        waited_s += delay_s
        call()
    monkeypatch.undo()
    assert 30 <= waited_s < 32


@pytest.mark.skipif(sys.platform != "linux", reason="others do not say what a socket has not sent")
async def test_a_reader_below_the_wakeup_threshold_is_not_considered_stalled() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.settimeout(10)
        client.connect(server.getsockname())
        accepted, _ = server.accept()
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(asyncio.Protocol, accepted)
        unread = OutputBacklog(transport, 1e9, transport.abort, OutputBudget(1 << 30))
        unread.written_bytes = 16 << 20
        transport.write(bytes(unread.written_bytes))
        checks = []
        # The event loop does not run here, so the transport never refills the socket.
        for _ in range(10):
            wanted = 32 * 1024
            while wanted:
                wanted -= len(client.recv(wanted))
            checks.append(unread.sample_idle())
        transport.abort()
        await turns()
    assert not any(checks)


async def test_a_slow_client_stays_connected_while_it_makes_progress(transport: FakeTransport) -> None:
    given_up: list[bool] = []
    unread = OutputBacklog(transport, 0.0, lambda: given_up.append(True), OutputBudget(1 << 30))
    unread.written_bytes += 100_000
    transport.write(bytes(100_000))
    transport.bytes_read_per_poll = 1
    unread.watch()
    await turns(100)
    transport.bytes_read_per_poll = 0
    for _ in range(100):
        # New output matches what the client reads, so the backlog stays constant.
        unread.written_bytes += 1
        await asyncio.sleep(0)
    assert not given_up
    await turns(100)
    assert given_up == [True]


async def test_loads_are_batched_while_storage_is_busy(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[list[bytes]] = []
    answers: asyncio.Queue[int] = asyncio.Queue()

    async def load(keys: list[bytes]) -> dict[bytes, None]:
        asked.append(keys[:])
        return dict.fromkeys(keys[: await answers.get()])

    monkeypatch.setattr(node._storage, "load", load)
    assert isinstance(node.driver.engine, PaxosEngine)
    for keys in ([b"a", b"b"], [b"c"], [b"d"]):
        node.driver.engine.storage.load(keys)
        node.driver.receive(2, [])
        await turns()
    assert asked == [[b"a", b"b"]]
    answers.put_nowait(1)
    await turns()
    assert sorted(asked[1:]) == [[b"b"], [b"c", b"d"]]


async def test_a_peer_is_suspected_after_consecutive_silent_checks(node: Node, transport: FakeTransport) -> None:
    link = node.peers.links[2]
    link_on(node, transport)
    node.peers.registry.incarnations[2] = 1
    node.peers.on_reachable(2)
    reachable = node.driver.engine.context.up  # type: ignore[attr-defined]
    for _ in range(3):
        for _ in range(4):
            link.check_liveness()
        assert (link.state, reachable) == ("up", {2})
        link.record_activity()
    for _ in range(5):
        link.check_liveness()
    assert (link.state, reachable) == ("silent", set())
    link.record_activity()
    assert (link.state, reachable) == ("up", {2})


@pytest.mark.interpreted
@pytest.mark.parametrize(("hears_us", "checks"), [(None, 15), (False, 4), (True, None)])
async def test_a_link_reconnects_after_silence_in_either_direction(
    node: Node, hears_us: bool | None, checks: int | None
) -> None:
    """A stuck proxy may accept data without forwarding it."""
    link = node.peers.links[2]
    with socket.create_server(("127.0.0.1", 0)) as server:
        loop = asyncio.get_running_loop()
        transport, link._connection = await loop.create_connection(
            lambda: node.peers.links[2]._new_connection(), *server.getsockname()
        )
        link._connection.stalled_s = lambda: 10.0  # No receipt confirms what it has sent.
        link.record_heartbeat(False)  # A node that resumes from a pause reads a stale heartbeat first.
        link.record_heartbeat(True)
        given_up_at = None
        for check in range(1, 30):
            if hears_us is not None:
                link.record_activity()
                link.record_heartbeat(hears_us)
            link.check_liveness()
            if transport.is_closing():
                given_up_at = check
                break
        transport.abort()
    assert given_up_at == checks
