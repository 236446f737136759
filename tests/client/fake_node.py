"""A fake node backed by a dictionary. It speaks the real protocol on real sockets and misbehaves on demand.

Nodes that share a dictionary act as a cluster.
"""

import asyncio
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from harness.waiting import TIMEOUT_S

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.wire import client as wire
from paxoskv.wire import framing

VALUE_BYTES_MAX = 1024 * 1024
FRAME_BYTES_MAX = 3 * 1024 * 1024

Store = dict[bytes, tuple[bytes | None, int, int]]


class FakeNode:
    """Behaves correctly unless one of its fault attributes is set. They may be changed at any time."""

    def __init__(self, store: Store | None = None, node: int = 1) -> None:
        self.store: Store = {} if store is None else store
        self.node = node
        self.cluster = "fake"
        self.cluster_id = "a" * 32
        """Empty before the cluster has formed."""
        self.port = 0
        self.cluster_map = None
        self.map_epoch = 0
        self.node_capabilities: tuple[str, ...] = wire.NODE_CAPABILITIES
        self.capabilities: tuple[str, ...] = ()
        """The features that the cluster has enabled."""
        self.wall_ms = 1_000_000
        self.settled_ids: list[bytes] = []
        self.silent_at_hello = False
        """Accepts connections but never sends HELLO."""
        self.after_hello: bytes | None = None
        """Bytes to send right after HELLO, before dropping the connection."""
        self.instead_of_hello: bytes | None = None
        self.leader_hint: int | None = None
        """The leader hint to send right after HELLO. `send_leader_hint` sends later ones."""
        self.refuse_with: int | None = None
        """The status that every request gets; nothing is executed."""
        self.hang = False
        """Receives requests but neither executes nor answers them."""
        self.cut_before_execute = False
        """Drops the connection at the first request, without executing it."""
        self.execute_then_cut = False
        """Executes requests, then drops the connection instead of answering."""
        self.goodbye: str | None = None
        """If set, requests are answered with a GOODBYE frame that gives this reason."""
        self.instead_of_answers: bytes | None = None
        self.close_after_answers = False
        """Closes the connection after sending `instead_of_answers`, which may be a partial frame."""
        self.answer_as: Callable[[int], tuple[Any, ...]] | None = None
        """Builds the answer from the request id, instead of executing the request."""
        self.backwards = False
        """Answers the requests of a frame in reverse order, one frame per answer."""
        self.hold = False
        """Executes requests but holds their answers until `release`."""
        self.page_keys: int | None = None
        """Maximum keys per scan page, regardless of the requested limit. If None, scans get no reply."""
        self.scans_seen: list[tuple[Any, ...]] = []
        """The SCAN frames without their type."""
        self.status_json: object = json.dumps({"node": node, "mode": "fake"})
        self.seen: list[wire.Request] = []
        self.logins_seen = 0
        self.statuses_seen = 0
        """The number of status requests received."""
        self.frames: list[int] = []
        """The number of requests of each REQUESTS frame."""
        self.frame_bytes_seen = 0
        self.connections: set[_Session] = set()
        self.accepted = 0
        self._changed = asyncio.Event()
        self._held: list[tuple[_Session, bytes]] = []
        self._server: asyncio.Server | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self) -> FakeNode:
        """Start listening. After `stop`, reuse the same port."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _Session(self), "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def stop(self) -> None:
        """Stop listening, and drop every connection."""
        if self._server is not None:
            self._server.close()
            self._server = None
        for session in list(self.connections):
            session.cut()
        await self.until(lambda: not self.connections)

    async def __aenter__(self) -> FakeNode:
        return await self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def until(self, happened: Callable[[], bool]) -> None:
        """Wait until the condition holds, checking it after each event on this node."""
        async with asyncio.timeout(TIMEOUT_S):
            while not happened():
                self._changed.clear()
                await self._changed.wait()

    def is_idle(self) -> bool:
        """Whether no client is connected."""
        return not self.connections

    def release(self) -> None:
        """Send the answers that were held."""
        self.hold = False
        for session, frame in self._held:
            session.write(frame)
        self._held.clear()

    def hello(self) -> bytes:
        """Encode this node's handshake."""
        return wire.pack_node_hello(
            wire.NodeHello(
                self.cluster,
                self.node,
                1024,
                VALUE_BYTES_MAX,
                self.cluster_id,
                (*self.node_capabilities, *self.capabilities),
                self.map_epoch,
                self.wall_ms,
            )
        )

    def learn_id(self, cluster_id: str) -> None:
        """Adopt a cluster id and announce it on every connection."""
        self.cluster_id = cluster_id
        for session in self.connections:
            session.write(self.hello())

    def announce(self, cluster_map) -> None:
        """Adopt a cluster map and announce its epoch on every connection."""
        self.cluster_map, self.map_epoch = cluster_map, cluster_map.epoch
        for session in self.connections:
            session.write(self.hello())

    def send_leader_hint(self, number: object) -> None:
        """Send a leader hint to all connected clients."""
        for session in self.connections:
            session.write(framing.pack((wire.WRITES_TO, number)))

    # Called by sessions.

    def changed(self) -> None:
        self._changed.set()

    def take(self, session: _Session, requests: list[wire.Request]) -> None:
        self.frames.append(len(requests))
        self.seen.extend(requests)
        self.changed()
        if self.hang:
            return
        if self.cut_before_execute:
            session.cut()
        elif self.instead_of_answers is not None:
            session.write(self.instead_of_answers)
            if self.close_after_answers:
                session.close()
        elif self.goodbye is not None:
            session.write(framing.pack((wire.GOODBYE, self.goodbye)))
            session.close()
        else:
            answers = [self._answer(request) for request in requests]
            if self.execute_then_cut:
                session.cut()
                return
            frames = [wire.pack_answers(answers)]
            if self.backwards:
                frames = [wire.pack_answers([answer]) for answer in reversed(answers)]
            for frame in frames:
                self._send_or_hold(session, frame)

    def _send_or_hold(self, session: _Session, frame: bytes) -> None:
        if self.hold:
            self._held.append((session, frame))
        else:
            session.write(frame)

    def take_scan(self, session: _Session, body: tuple[Any, ...]) -> None:
        identifier, start, end, cursor, keys_only, _, limit = body
        self.scans_seen.append(body)
        self.changed()
        if self.hang or self.page_keys is None:
            return
        if self.cut_before_execute:
            session.cut()
            return
        if self.refuse_with is not None:
            session.write(
                framing.pack((wire.PAGE, identifier, self.refuse_with, b"because the test says so", (), None))
            )
            return
        most = self.page_keys if limit is None else min(limit, self.page_keys)
        keys = sorted(key for key in self.store if key >= (cursor or start or b"\0") and (end is None or key < end))
        items = []
        for key in keys[:most]:
            value, version, expires_at = self.store[key]
            if value is not None:
                items.append((key, None if keys_only else value, version, expires_at))
        following = keys[most] if len(keys) > most else None
        self._send_or_hold(session, framing.pack((wire.PAGE, identifier, operations.OK, b"", items, following)))

    def _answer(self, request: wire.Request) -> wire.Answer:
        identifier, key = request.id, request.key
        if self.answer_as is not None:
            return cast(wire.Answer, self.answer_as(identifier))
        if self.refuse_with is not None:
            return wire.Answer(identifier, self.refuse_with, b"because the test says so", 0)
        now_ms = time.time_ns() // 1_000_000
        value, version, expires_at = self.store.get(key, (None, 0, 0))
        if 0 != expires_at <= now_ms:
            value, version, expires_at = None, 0, 0
        operation = Operation(request.kind, key, request.argument, request.condition)
        operation.expiry = request.expiry if request.lifetime_ms is None else now_ms + request.lifetime_ms
        done = operations.evaluate(operation, value, version, expires_at, VALUE_BYTES_MAX)
        if done.effect:
            # The counter is in the store, so that nodes that share it never issue the same version twice.
            counter = self.store.get(b"", (None, 0, 0))[1] + 1
            self.store[b""] = (None, counter, 0)
            version = 0 if done.value is None else counter
            expires_at = done.expires_at
            self.store[key] = (done.value, version, expires_at)
        return wire.Answer(identifier, done.status, done.result, version, expires_at, max(expires_at - now_ms, 0))


class _Session(asyncio.Protocol):
    def __init__(self, node: FakeNode) -> None:
        self._node = node
        self._frames = framing.FrameBuffer(FRAME_BYTES_MAX)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._node.connections.add(self)
        self._node.accepted += 1
        self._node.changed()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._node.connections.discard(self)
        self._node.changed()

    def write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    def cut(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def pause_reading(self) -> None:
        assert self._transport is not None
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        assert self._transport is not None
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        node = self._node
        for frame in self._frames.feed(data):
            node.frame_bytes_seen = max(node.frame_bytes_seen, len(frame))
            body = framing.unpack(frame)
            if body[0] == wire.REQUESTS:
                node.take(self, wire.parse_requests(frame))
            elif body[0] == wire.SETTLED:
                node.settled_ids += wire.parse_settled(body).ids
            elif body[0] == wire.SCAN:
                node.take_scan(self, body[1:])
            elif body[0] in (wire.STATUS, wire.PING):
                node.statuses_seen += 1
                node.changed()
                if not node.hang:
                    self.write(
                        framing.pack((body[0], body[1], node.status_json if body[0] == wire.STATUS else node.wall_ms))
                    )
            elif body[0] == wire.CALL and body[2] == "login":
                node.logins_seen += 1
                node.changed()
                self.write(framing.pack((wire.REPLY, body[1], 0, framing.encode(None))))
            elif body[0] == wire.CALL:
                self.write(framing.pack((wire.REPLY, body[1], 0, framing.encode(node.cluster_map.encode()))))
            elif body[0] == wire.FAULT:
                self.write(framing.pack((wire.FAULT, body[1], "no faults here" if body[2] == "none" else "")))
            elif body[0] == wire.HELLO and node.instead_of_hello is not None:
                self.write(node.instead_of_hello)
            elif body[0] == wire.HELLO and not node.silent_at_hello:
                route = framing.pack((wire.WRITES_TO, node.leader_hint)) if node.leader_hint is not None else b""
                self.write(node.hello() + route + (node.after_hello or b""))
                if node.after_hello is not None:
                    self.close()


class ThreadedNodes:
    """Fake nodes on an event loop in a separate thread, for testing blocking code."""

    def __init__(self, loop: asyncio.AbstractEventLoop, nodes: list[FakeNode]) -> None:
        self._loop = loop
        self.nodes = nodes

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes)

    @property
    def store(self) -> Store:
        return self.nodes[0].store

    def until(self, happened: Callable[[FakeNode], bool]) -> None:
        """Wait until the condition holds for the first node."""
        node = self.nodes[0]
        asyncio.run_coroutine_threadsafe(node.until(lambda: happened(node)), self._loop).result()

    def do(self, action: Callable[[FakeNode], None]) -> None:
        """Apply the action to every node, on the nodes' thread."""

        async def act() -> None:
            for node in self.nodes:
                action(node)

        asyncio.run_coroutine_threadsafe(act(), self._loop).result()


@contextmanager
def threaded_nodes(count: int) -> Iterator[ThreadedNodes]:
    """Run `count` fake nodes that share one dictionary."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="fake nodes")
    thread.start()

    async def start() -> list[FakeNode]:
        store: Store = {}
        return [await FakeNode(store, node=number + 1).start() for number in range(count)]

    async def stop(nodes: list[FakeNode]) -> None:
        for node in nodes:
            await node.stop()

    try:
        nodes = asyncio.run_coroutine_threadsafe(start(), loop).result(10)
        try:
            yield ThreadedNodes(loop, nodes)
        finally:
            asyncio.run_coroutine_threadsafe(stop(nodes), loop).result(10)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
