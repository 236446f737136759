"""A blocking native connection without retries or client-side checks, and an in-process node to use it on."""

import asyncio
import contextlib
import socket
import threading

import msgspec

from harness.waiting import eventually
from paxoskv.core import errors
from paxoskv.core.cluster.membership import Identity
from paxoskv.runtime.logs import NodeLog
from paxoskv.server import config
from paxoskv.server.membership.cluster_state import enable_founding_features
from paxoskv.server.modes import MODES
from paxoskv.server.node import Node
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.wire import client as wire
from paxoskv.wire import framing


class NativeConnection(contextlib.ExitStack):
    def __init__(self, address, context=None):
        super().__init__()
        self.socket = socket.create_connection(address, timeout=60)
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_hostname=address[0])
        self.enter_context(self.socket)
        self.input = self.enter_context(self.socket.makefile("rb"))

    def send(self, *frame):
        self.socket.sendall(framing.pack(frame))

    def receive(self):
        return framing.unpack(self.input.read(int.from_bytes(self.input.read(4))))

    def ask(self, *frame):
        self.send(*frame)
        return self.receive()

    def run(self, kind, key, argument=None, condition=None, expiry=None, retry=b"", timeout_ms=30_000):
        request = wire.Request(1, kind, key, argument, condition, timeout_ms, expiry, None, retry)
        return wire.Answer(*self.ask(wire.REQUESTS, [request])[1][0])

    def try_call(self, name, request=None):
        return wire.parse_reply(self.ask(wire.CALL, 1, name, framing.encode(request)))

    def call(self, name, request=None):
        reply = self.try_call(name, request)
        if reply.status:
            raise errors.BY_STATUS[reply.status](reply.payload.decode())
        return msgspec.msgpack.decode(reply.payload)

    def scan(self, limit=None):
        """Return all keys, and the cursors of all pages."""
        keys, cursors, cursor = [], [], None
        while True:
            _, _, status, reason, items, cursor = self.ask(wire.SCAN, 1, b"", None, cursor, True, 30_000, limit)
            assert status == 0, reason
            keys += [item[0] for item in items]
            if cursor is None:
                return keys, cursors
            cursors.append(cursor)


@contextlib.contextmanager
def node_in_thread(folder, limits=""):
    """Yield a one-node cluster whose code a test can patch, and its client address."""
    path = folder / "cluster.toml"
    path.write_text(config.render("c", "paxos", [(1, "127.0.0.1:1", "127.0.0.1:2", "data")]) + limits)
    loaded, options, mode = config.load(path), config.Options(), MODES["paxos"]

    async def start():
        storage = await SqliteStorage.open(folder / "data", Identity("c", 1, "paxos", (1,)))
        await enable_founding_features(storage)
        engine = mode.build(loaded, 1, options, storage)
        node = Node(loaded, 1, options, storage, engine, mode.codec, NodeLog(1, "error"))
        await node.recover()
        node.start()
        return storage, node, await loop.create_server(node.clients.accept, "127.0.0.1", 0)

    async def stop():
        server.close()
        await node.stop()
        await storage.close()

    loop = asyncio.new_event_loop()
    storage, node, server = loop.run_until_complete(start())
    # The pause clock reads its thread's CPU time, so it must start again in the thread that takes over the loop.
    thread = threading.Thread(target=lambda: (node.context.pauses.start(), loop.run_forever()))
    thread.start()
    try:
        eventually(lambda: node.cluster.has_stored_id)
        yield node, server.sockets[0].getsockname()
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(stop())
        loop.close()
