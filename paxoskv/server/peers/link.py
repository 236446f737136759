"""The outgoing connection to one peer: reconnection, failure detection and backpressure."""

import asyncio
import contextlib
import copy
import os
from typing import Any, Final, NamedTuple, cast

from paxoskv.core.address import Address
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.peers.host import PeerHost
from paxoskv.wire import framing, peer
from paxoskv.wire.net.names import Name
from paxoskv.wire.net.sockets import keep_alive, limit_unsent, set_user_timeout

_BACKOFF_S_MIN: Final = 0.05
_BACKOFF_S_MAX: Final = 2.0
_CONNECT_TIMEOUT_S: Final = 2.0
# Frames are dropped when a peer has read nothing for this long or has this much queued. The engines tolerate loss, and
# a paused node then has less to process when it resumes.
_BLOCKED_S_MAX: Final = 0.5
_BLOCKED_BYTES: Final = 256 * 1024
_QUEUE_BYTES_MAX: Final = 32 * 1024 * 1024
# In Paxos mode, large proposals skip a peer that lags this much while a majority keeps up. They would only delay its
# votes; hinted handoff fills the gaps.
_LAG_S_MAX: Final = 0.25
_SMALL_BYTES: Final = 4096
# Minimum interval for estimating a peer's read rate.
_RATE_SAMPLE_S: Final = 0.05
# Counted in checks rather than seconds, so that a pause of this node does not make it suspect its peers.
_SUSPECT_CHECKS: Final = 4
# Reconnect after this many silent checks, since a new connection may take a working route.
_RECONNECT_CHECKS: Final = 14
# Reconnect when the peer has reported for this many checks that it receives nothing. A single report may be stale.
_UNHEARD_CHECKS: Final = 3
_LONG_SILENT: Final = "the peer has been silent for several seconds; check that it can reach this node's peer port"
_UNACKNOWLEDGED: Final = (
    "the peer does not acknowledge data; if this recurs while new connections succeed, check the path MTU"
)


class PeerTarget(NamedTuple):
    """A peer's id and the address to dial."""

    id: int
    peer: Address


class PeerLink:
    """Maintains the outgoing connection to one peer."""

    def __init__(self, context: NodeContext, host: PeerHost, target: PeerTarget) -> None:
        self._context = context
        self._host = host
        self.target = target
        self._name = Name(target.peer.host)
        self._connection: _Outgoing | None = None
        self._incarnation = 0
        """The incarnation of the connected peer."""
        self._dialing: asyncio.Timeout | None = None
        """Cancels the current connection attempt."""
        self._wakeup = asyncio.Event()
        self._frame_bytes_max = context.config.limits.frame_bytes_max
        self._header: peer.Header | None = None
        """The last frame's header, which is usually reused."""
        self.dropped_frames = 0
        self.sent_frames = 0
        self.reason = "not connected yet"
        self.refusal = ""
        """The peer's reason, if it refused the latest handshake."""
        self.attempted = asyncio.Event()
        """Set once the first connection attempt has succeeded or failed."""
        self.version = 0
        self.capabilities: tuple[str, ...] = ()
        """The negotiated protocol version and the peer's capabilities, as of the latest handshake."""
        self.silent_checks = 0
        """Liveness checks since data last arrived from the peer."""
        self._unheard_checks: int | None = None
        """Liveness checks since the peer began to report that it receives nothing, or None."""

    @property
    def state(self) -> str:
        """One of "up", "down" and "silent" (connected but unresponsive)."""
        return "down" if self._connection is None else "silent" if self.silent_checks > _SUSPECT_CHECKS else "up"

    @property
    def up(self) -> bool:
        """Whether the peer is connected and responsive."""
        return self.state == "up"

    def check_liveness(self) -> None:
        """Run the failure detector once per heartbeat interval. TCP does not detect a paused peer or a stuck tunnel."""
        connection = self._connection
        if connection is None:
            return
        self.silent_checks += 1
        if self._unheard_checks is not None:
            self._unheard_checks += 1
            if self._unheard_checks > _UNHEARD_CHECKS:
                connection.abort("the peer receives nothing from this node")
                return
        if self.silent_checks > _RECONNECT_CHECKS:
            connection.abort(_LONG_SILENT)
        elif self.silent_checks == _SUSPECT_CHECKS + 1:
            self.reason = "the peer is connected but sends nothing"
            self._context.log.warning("peer silent", peer=self.target.id, address=self.target.peer, reason=self.reason)
            self._host.on_unreachable(self.target.id)

    def record_heartbeat(self, hears: bool) -> None:
        """Record whether the peer reports that it receives this node's data."""
        self._unheard_checks = None if hears else self._unheard_checks or 0
        if self._connection is None:
            self.wake()

    def record_activity(self) -> None:
        """Record that data has arrived from the peer."""
        was_silent = self.state == "silent"
        self.silent_checks = 0
        if was_silent:
            self.reason = ""
            self._context.log.info("peer heard again", peer=self.target.id)
            self._host.on_reachable(self.target.id)

    @property
    def is_writable(self) -> bool:
        """Whether the link is connected and free of backpressure."""
        return self._connection is not None and not self._connection.is_blocked

    def send(self, messages: list[Any]) -> None:
        """Send one iteration's messages, or drop them if the peer is down or too far behind."""
        connection = self._connection
        if connection is None:
            self.dropped_frames += 1
            return
        context = self._context
        incarnation = self._host.incarnation_of(self.target.id)
        header = self._header
        if header is None or header.recipient_incarnation != incarnation:
            header = self._host.hello().header_for(incarnation)
            self._header = header
        transport = connection.transport
        encoded = [context.codec.encode(message) for message in messages]
        if (
            connection.is_blocked
            and connection.lag_s(context.now()) > _LAG_S_MAX
            and self._host.can_skip(self.target.id)
        ):
            kept = [
                each
                for message, each in zip(messages, encoded, strict=True)
                if len(each) <= _SMALL_BYTES or type(message) is not context.codec.shared
            ]
            self.dropped_frames += len(kept) < len(encoded)
            if not kept:
                return
            encoded = kept
        for frame in peer.pack_frames(header, encoded, self._frame_bytes_max):
            # A write can find the connection broken, long before the loop calls connection_lost; uvloop then raises
            # on the next write.
            if transport.is_closing() or (connection.is_blocked and connection.is_stuck(context.now())):
                self.dropped_frames += 1
            else:
                self.sent_frames += 1
                connection.written_bytes += len(frame)
                transport.write(frame)

    def send_if_writable(self, frame: bytes) -> None:
        """Send a frame that its sender repeats, such as a heartbeat, unless it would have to queue."""
        if self.is_writable and self._connection is not None and not self._connection.transport.is_closing():
            self._connection.transport.write(frame)

    def wake(self) -> None:
        """Connect now instead of waiting for the backoff."""
        self._wakeup.set()

    def set_address(self, address: Address) -> None:
        """Use this address for later connections."""
        if address != self.target.peer:
            self.target, self._name = PeerTarget(self.target.id, address), Name(address.host)
            self.wake()

    def record_restart(self, incarnation: int) -> None:
        """Drop connections and attempts that predate the peer's restart. After a power cut they would hang for
        seconds."""
        if self._connection is not None:
            if self._incarnation != incarnation:
                self._connection.abort("the peer has restarted")
        elif self._dialing is not None and not self._dialing.expired():
            self._dialing.reschedule(0)

    async def run(self) -> None:
        """Connect and reconnect until cancelled."""
        backoff = _BACKOFF_S_MIN
        while True:
            self._wakeup.clear()
            reason = refusal = ""
            connection: _Outgoing | None = None
            try:
                connection = await self._dial()
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    self.version, hello = await connection.handshake
                self._context.check_certificate(connection.transport, hello.node)
                self._check_reply(hello)
                self._connection = connection
                backoff = _BACKOFF_S_MIN
                self._connected(hello)
                reason = await connection.lost
            except TimeoutError:
                reason = f"no answer within {_CONNECT_TIMEOUT_S:.0f} s"
            except peer.Refused as error:
                refusal = str(error)
                reason = f"the peer refused: {refusal}"
                if isinstance(error, peer.IdTaken):
                    self._host.on_id_taken()
            except ProtocolError as error:
                reason = str(error)
            except OSError as error:
                reason = error.strerror or str(error)
            finally:
                if connection is not None and connection is not self._connection:
                    connection.transport.abort()
            self.refusal = refusal
            self.attempted.set()
            was_up = self._connection is not None
            self._connection = None
            if was_up:
                self._host.on_unreachable(self.target.id)
            if reason != self.reason:
                # Log each new reason once, not every attempt.
                self.reason = reason
                self._context.log.warning(
                    "peer lost" if was_up else "peer not connected",
                    peer=self.target.id,
                    address=self.target.peer,
                    reason=reason,
                )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff * self._context.machine.rng.uniform(0.5, 1.0)):
                    await self._wakeup.wait()
            backoff = min(backoff * 2, _BACKOFF_S_MAX)

    def _check_reply(self, hello: peer.PeerHello) -> None:
        try:
            self._host.check_hello(hello, expected=self.target.id)
        except peer.Refused as error:
            raise ProtocolError(str(error)) from None  # This node refuses the peer, not the reverse.

    def _connected(self, hello: peer.PeerHello) -> None:
        self._incarnation, self._unheard_checks = hello.incarnation, None
        self.capabilities, self.refusal = hello.capabilities, ""
        self.attempted.set()
        if self.state == "silent":
            # The incoming direction is a separate connection and may still be broken.
            self.silent_checks = _SUSPECT_CHECKS + 1
            self.reason = _LONG_SILENT
        else:
            self.silent_checks = 0
            self.reason = ""
            self._context.log.info("peer connected", peer=hello.node, incarnation=hello.incarnation)
        self._host.on_connected(hello)

    def close(self) -> None:
        """Close the connection after flushing its output."""
        if self._connection is not None:
            self._connection.transport.close()

    def _new_connection(self) -> "_Outgoing":
        return _Outgoing(self._context, self._host.hello())

    async def _dial(self) -> "_Outgoing":
        """Connect, starting over if the peer restarts meanwhile."""
        while True:
            dialing = self._dialing = asyncio.timeout(None)
            try:
                async with dialing:
                    return await self._connect()
            except TimeoutError:
                if not dialing.expired():
                    raise
            finally:
                self._dialing = None

    async def _connect(self) -> "_Outgoing":
        """Connect to one of the peer's addresses. Raises OSError with the reasons."""
        name, port = self.target.peer
        reasons: list[str] = []
        for host, seconds in await self._name.attempts(_CONNECT_TIMEOUT_S):
            try:
                async with asyncio.timeout(seconds):
                    return await self._context.tls.dial(self._new_connection, host, port)
            except OSError as error:
                reason = os.strerror(error.errno) if error.errno else "no answer"
                reasons.append(reason if host == name else f"{host}: {reason}")
        # Sorted, because name servers shuffle addresses, and each new reason is logged.
        raise OSError("; ".join(sorted(reasons)))


class _Outgoing(asyncio.Protocol):
    """An outgoing connection. It receives only the handshake reply or GOODBYE."""

    def __init__(self, context: NodeContext, hello: peer.PeerHello) -> None:
        self._context = context
        self._hello = hello
        loop = asyncio.get_running_loop()
        self.handshake: asyncio.Future[tuple[int, peer.PeerHello]] = loop.create_future()
        self.lost: asyncio.Future[str] = loop.create_future()
        self._frames = framing.FrameBuffer(context.config.limits.frame_bytes_max)
        self._error = ProtocolError("the connection was closed")
        self.is_blocked = False
        """Whether the write buffer is over its high-water mark."""
        self.written_bytes = 0
        self._taken_bytes = 0
        self._taken_at = 0.0
        """When the blocked connection last made progress."""
        self._blocked_at = 0.0
        self._taken_before = 0
        """Bytes delivered when the connection became blocked."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        set_user_timeout(transport)
        limit_unsent(transport)
        self.transport.set_write_buffer_limits(high=_BLOCKED_BYTES)
        self.transport.write(peer.pack_hello(self._hello))

    def pause_writing(self) -> None:
        self.is_blocked = True
        self._taken_at = self._blocked_at = self._context.now()
        self._taken_before = self.written_bytes - self.transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        self.is_blocked = False

    def lag_s(self, now: float) -> float:
        """Estimate the queueing delay of a blocked connection from the peer's read rate."""
        waiting_bytes = self.transport.get_write_buffer_size()
        taken_bytes = self.written_bytes - waiting_bytes - self._taken_before
        seconds = now - self._blocked_at
        return waiting_bytes * seconds / max(taken_bytes, 1) if seconds > _RATE_SAMPLE_S else 0.0

    def is_stuck(self, now: float) -> bool:
        """Whether a blocked connection has stalled for too long or queued too much."""
        waiting_bytes = self.transport.get_write_buffer_size()
        taken_bytes = self.written_bytes - waiting_bytes
        if taken_bytes > self._taken_bytes:
            self._taken_bytes = taken_bytes
            self._taken_at = now
        return now - self._taken_at > _BLOCKED_S_MAX or waiting_bytes > _QUEUE_BYTES_MAX

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._frames.feed(data):
                hello = peer.parse_hello(framing.unpack(body))
                if not self.handshake.done():
                    self.handshake.set_result(hello)
        except ProtocolError as error:
            self._error = copy.copy(error)  # Without the traceback, which refers to this connection.
            self.transport.abort()

    def abort(self, reason: str) -> None:
        """Break the connection."""
        self._error = ProtocolError(reason)
        self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self._error = ProtocolError(_UNACKNOWLEDGED if isinstance(exc, TimeoutError) else str(exc))
        if not self.handshake.done():
            self.handshake.set_exception(self._error)
            self.handshake.exception()  # Mark it retrieved; the waiter may be gone.
        if not self.lost.done():
            self.lost.set_result(str(self._error))
