"""One outgoing connection to a peer: its handshake, its progress and its backlog.

Progress is what the peer's process has read, as its receipts report. TCP's acknowledgements would say less: they also
come from a stuck proxy and from the kernel of a paused process.
"""

import asyncio
import contextlib
import copy
import math
from typing import Final, cast

from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.peers.node_interface import PeerHost
from paxoskv.wire import framing, peer
from paxoskv.wire.checksums import CheckedFrameBuffer, CorruptFrame, FirstFrame, add_checksum
from paxoskv.wire.net.sockets import discard_unsent, keep_alive, limit_unsent, set_user_timeout

# Frames are dropped when a peer has read nothing for this long or has this much queued. The engines tolerate loss, and
# a paused node then has less to process when it resumes.
_BLOCKED_S_MAX: Final = 0.5
_BLOCKED_BYTES: Final = 256 * 1024
_QUEUE_BYTES_MAX: Final = 32 * 1024 * 1024
# Minimum interval for estimating a peer's read rate.
_RATE_SAMPLE_S: Final = 0.05
# A backlog above the path test's padding is a slow transfer if it exceeds what the last receipt covered.
_TRANSFER_BYTES: Final = 16 * 1024
_UNACKNOWLEDGED: Final = "the peer has acknowledged no data for several seconds"


class Outgoing(asyncio.Protocol):
    """An outgoing connection. It receives only the handshake reply, receipts and GOODBYE."""

    def __init__(self, context: NodeContext, host: PeerHost, node: int) -> None:
        self._context = context
        self._host = host
        self._node = node
        loop = asyncio.get_running_loop()
        self.handshake: asyncio.Future[tuple[int, peer.PeerHello]] = loop.create_future()
        self.handshake_s = 0.0
        """How long the peer took to answer the handshake."""
        self.lost: asyncio.Future[str] = loop.create_future()
        self._first_frame = FirstFrame(context.config.limits.frame_bytes_max)
        self._frames: CheckedFrameBuffer | None = None
        """Reads what follows the peer's handshake."""
        self._error = ProtocolError("the connection was closed")
        self.written_bytes = 0
        self.delivered_bytes = 0
        self._waiting_since = 0.0
        """The time of the last receipt, or of the first write after everything was delivered."""
        self.transferred_at = -math.inf
        """When a receipt last showed the progress of a slow transfer."""
        self.is_blocked = False
        """Whether the write buffer is over its high-water mark."""
        self._taken_bytes = 0
        self._taken_at = 0.0
        """When the blocked connection last made progress."""
        self._blocked_at = 0.0
        self._taken_before = 0
        """Bytes that the kernel had taken when the connection became blocked."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        set_user_timeout(transport)
        limit_unsent(transport)
        self.transport.set_write_buffer_limits(high=_BLOCKED_BYTES)
        self.write(peer.pack_hello(self._host.hello_for(self._node)))

    def write(self, frame: bytes) -> None:
        """Send a frame. The transport must not be closing."""
        if self._frames is not None:
            frame = add_checksum(frame)
        if self.delivered_bytes == self.written_bytes:
            self._waiting_since = self._context.now()
        self.written_bytes += len(frame)
        self.transport.write(frame)

    def stalled_s(self) -> float:
        """Return how long undelivered data has made no progress."""
        return self._context.now() - self._waiting_since if self.delivered_bytes < self.written_bytes else 0.0

    def pause_writing(self) -> None:
        self.is_blocked = True
        self._taken_at = self._blocked_at = self._context.now()
        self._taken_bytes = self._taken_before = self.written_bytes - self.transport.get_write_buffer_size()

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
            if self._frames is None:
                fields, data = self._first_frame.feed(data)
                if not fields:
                    return
                self._frames = self._finish_handshake(*peer.parse_hello(fields))
            for body in map(framing.unpack, self._frames.feed(data)):
                if body[0] == peer.RECEIPT:
                    self._record_receipt(peer.parse_receipt(body))
                else:
                    peer.parse_hello(body)  # Raises for a GOODBYE. A repeated handshake is ignored.
        except ProtocolError as error:
            self._error = copy.copy(error)  # Without the traceback, which refers to this connection.
            if isinstance(error, CorruptFrame):
                self._host.on_corrupt_frame(self._node)
            elif isinstance(error, peer.Refused):
                # The certificate is readable only while the connection is open.
                with contextlib.suppress(ProtocolError):
                    self._context.check_certificate(self.transport, self._node)
                    self._host.on_refused(self._node, error)
            self.transport.abort()

    def _finish_handshake(self, version: int, hello: peer.PeerHello) -> CheckedFrameBuffer:
        """Pass the peer's handshake on, and return the reader of its later frames."""
        peer.check_release(hello)  # The later frames of an older release would look damaged.
        self.handshake_s = self._context.now() - self._waiting_since
        if not self.handshake.done():
            self.handshake.set_result((version, hello))
        return CheckedFrameBuffer(self._context.config.limits.frame_bytes_max)

    def _record_receipt(self, received_bytes: int) -> None:
        if not self.delivered_bytes < received_bytes <= self.written_bytes:
            raise ProtocolError(f"a receipt for {received_bytes} bytes, of which {self.written_bytes} were sent")
        is_slow = self.written_bytes - received_bytes > max(received_bytes - self.delivered_bytes, _TRANSFER_BYTES)
        self.delivered_bytes = received_bytes
        # On a thin link the kernel takes data in bursts that are too far apart to show progress.
        self._waiting_since = self._taken_at = now = self._context.now()
        if is_slow:
            self.transferred_at = now

    def abort(self, reason: str) -> None:
        """Break the connection."""
        self._error = ProtocolError(reason)
        self.transport.abort()

    def discard(self, reason: str) -> None:
        """Break the connection, and keep the kernel from sending the rest beside its replacement."""
        if not self.transport.is_closing():
            discard_unsent(self.transport)
            self.abort(reason)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self._error = ProtocolError(_UNACKNOWLEDGED if isinstance(exc, TimeoutError) else str(exc))
        if not self.handshake.done():
            self.handshake.set_exception(self._error)
            self.handshake.exception()  # Mark it retrieved; the waiter may be gone.
        if not self.lost.done():
            self.lost.set_result(str(self._error))
