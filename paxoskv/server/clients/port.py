"""The client port: protocol detection, the connection limit and graceful disconnection."""

import asyncio
import contextlib
from typing import Final, cast

from paxoskv.core.errors import Overloaded, ProtocolError
from paxoskv.frontends.connections import Connections
from paxoskv.frontends.login_gate import LOGIN_S_MAX
from paxoskv.frontends.redis.connection import RedisConnection
from paxoskv.frontends.redis.session import Sessions
from paxoskv.runtime.resources import extra_peer_files
from paxoskv.server.clients.connection import ClientConnection
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import client as wire
from paxoskv.wire import framing
from paxoskv.wire.net.sockets import keep_alive
from paxoskv.wire.security.tls_stream import HANDSHAKE_RECORD

# A few connections over the limit get time to reveal their protocol, so that the error can be sent in it.
# Those of `paxoskv health` and `paxoskv status` are served instead.
_EXCESS_GRACE_S: Final = 1.0
_HELLO_BYTES_MAX: Final = 4096
_DISCONNECT_S_MAX: Final = 1.0


class Clients(Connections):
    """Tracks all connections on the client port, and those of the HTTP API, which share its limit."""

    def __init__(self, context: NodeContext, dispatcher: Dispatcher) -> None:
        super().__init__(dispatcher, Sessions(context.options.redis_serial, context.options.script_worker))
        self.undetected: dict[ProtocolDetector, None] = {}
        self._status_only: set[ClientConnection] = set()
        self._context = context
        self._dispatcher = dispatcher
        self._native: dict[ClientConnection, None] = {}
        self._leader_hint = 0
        self._disconnected = asyncio.Event()
        self._files = dispatcher.resources.clients_max
        self.update_limit()

    def update_limit(self) -> None:
        """Leave file descriptors for the links to all current members."""
        self._dispatcher.resources.clients_max = max(
            self._files - extra_peer_files(len(self._context.cluster_map.members)), 1
        )

    @property
    def count(self) -> int:
        """The number of open connections."""
        return len(self.undetected) + len(self._native) + len(self.redis.connections) + len(self.http)

    @property
    def is_over_limit(self) -> bool:
        """Whether the newest client must be refused. Connections that only read the status take no client's place."""
        return self.count - len(self._status_only) > self.limit

    def accept(self) -> ProtocolDetector:
        """Create the protocol for a new connection."""
        return ProtocolDetector(self, self._dispatcher)

    def open_redis(self) -> RedisConnection:
        """Create the protocol for a Redis client."""
        return RedisConnection(self._dispatcher, self.redis)

    def open_native(self, is_excess: bool = False) -> ClientConnection:
        """Create the protocol for a native client."""
        connection = ClientConnection(self._context, self._dispatcher, self._on_native_closed)
        if is_excess:
            connection.restrict_to_status()
            self._status_only.add(connection)
            self.excess[connection] = connection.abort
        self._native[connection] = None
        return connection

    def _on_native_closed(self, connection: ClientConnection) -> None:
        self._native.pop(connection, None)
        self._status_only.discard(connection)
        self.excess.pop(connection, None)
        self._disconnected.set()

    def announce_leader(self, leader_hint: int) -> None:
        """Tell native clients if the leader has changed."""
        if leader_hint != self._leader_hint:
            self._leader_hint = leader_hint
            for connection in self._native:
                connection.send_leader_hint()

    def announce_cluster_state(self) -> None:
        """Tell native clients if the cluster id or the features have changed."""
        for connection in self._native:
            connection.refresh_hello()

    def announce_time(self) -> None:
        """Tell native clients that the time has stepped. They put it in their operation ids."""
        for connection in self._native:
            connection.refresh_hello(even_if_unchanged=True)

    def announce_shutdown(self) -> None:
        """Ask native clients to send no more requests."""
        for connection in list(self._native):
            connection.leave()

    async def wait_disconnected(self) -> None:
        """Give clients time to disconnect. Closing first would leave the outcome of unread requests unknown."""
        leaving = self.leave()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_DISCONNECT_S_MAX):
                while self._native:
                    self._disconnected.clear()
                    await self._disconnected.wait()
                await asyncio.gather(*leaving)

    async def close(self) -> None:
        """Close all connections and stop the script worker."""
        for native in list(self._native):
            native.close()
        for detector in list(self.undetected):
            detector.close()
        await self.close_front_ends()


class ProtocolDetector(asyncio.Protocol):
    """Holds a connection until its first byte shows whether it is native or Redis."""

    def __init__(self, clients: Clients, dispatcher: Dispatcher) -> None:
        self._clients = clients
        self._dispatcher = dispatcher
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._received = b""
        """The beginning of a HELLO that arrives over the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        self._clients.undetected[self] = None
        if self._clients.is_over_limit:
            self._timer = asyncio.get_running_loop().call_later(_EXCESS_GRACE_S, self._refuse)
            self._clients.add_excess(self, self._refuse)
        elif self._dispatcher.access.requires_login:
            self._timer = asyncio.get_running_loop().call_later(LOGIN_S_MAX, self.close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()

    def data_received(self, data: bytes) -> None:
        transport = self._transport
        assert transport is not None
        data = self._received + data
        if data[0] == HANDSHAKE_RECORD:
            reason = "the client uses TLS, but this node has no certificate"
            self._dispatcher.resources.log_refusal(reason)
            transport.write(framing.pack((wire.GOODBYE, reason)))
            transport.close()
            return
        is_redis = data[0] in wire.REDIS_FIRST_BYTES
        is_excess = self._clients.is_over_limit
        if is_excess:
            is_admitted = False if is_redis else _is_status_only(data)
            if is_admitted is None:
                self._received = data
                return
            if not is_admitted:
                self._refuse(is_redis)
                return
        self._release()
        connection = self._clients.open_redis() if is_redis else self._clients.open_native(is_excess)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(data)

    def _release(self) -> None:
        self._clients.undetected.pop(self, None)
        self._clients.excess.pop(self, None)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def _refuse(self, is_redis: bool = True) -> None:
        """Reject a connection over the limit. The native client also understands the Redis error."""
        self._clients.excess.pop(self, None)
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        reason = f"this node accepts at most {self._dispatcher.resources.clients_max} connections; {wire.FULL}"
        transport.write(wire.TOO_MANY if is_redis else framing.pack((wire.GOODBYE, reason)))
        self._dispatcher.resources.count_request("connection", Overloaded.status)
        self._dispatcher.resources.log_refusal(reason)
        transport.close()

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()


def _is_status_only(data: bytes) -> bool | None:
    """Whether a native client's first frame is a HELLO that offers STATUS_ONLY. None if that frame is incomplete."""
    try:
        frames = framing.FrameBuffer(_HELLO_BYTES_MAX).feed(data)
        if not frames:
            return None
        body = framing.unpack(frames[0])
        return body[0] == wire.HELLO and wire.STATUS_ONLY in wire.parse_hello(body).capabilities
    except ProtocolError:
        return False
