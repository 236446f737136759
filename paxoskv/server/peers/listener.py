"""The peer port: incoming connections, on which this node receives."""

import asyncio
from typing import Final, cast

from paxoskv.core.address import unmap
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import without_forwarded_writes
from paxoskv.server.monitoring.repeats import Repeats
from paxoskv.server.peers.node_interface import PeerHost
from paxoskv.transactions.notes import Notes
from paxoskv.wire import peer
from paxoskv.wire.checksums import MISMATCH, CheckedFrameBuffer, CorruptFrame, FirstFrame, add_checksum
from paxoskv.wire.net.sockets import keep_alive
from paxoskv.wire.peer_refusal import REFUSAL_KINDS
from paxoskv.wire.scan_cursor import CursorPosition, CursorQuery

_HANDSHAKE_S_MAX: Final = 5.0
_NO_HANDSHAKE: Final = f"no handshake arrived within {_HANDSHAKE_S_MAX:g} s"
# Limit on connections without a handshake, to save file descriptors. The oldest one is dropped first.
_PENDING_MAX: Final = 32
# A frame that takes this long to arrive delays the sender's replies enough for the engine to suspect it.
_PARTIAL_FRAME_S: Final = 0.005
# Usual interval between receipts. It must be well below the time after which the sender suspects a stall.
_RECEIPT_S: Final = 0.1
# How often a handshake that waits for its predecessor to end is checked again.
_SUCCESSION_POLL_S: Final = 0.01
# How a TLS connection begins. As a frame's length, this would be over 350 MiB.
_TLS_HELLO: Final = b"\x16\x03"


class PeerListener:
    """Tracks the incoming connections."""

    def __init__(self, context: NodeContext, host: PeerHost) -> None:
        self.stale_frames = 0
        """Frames dropped because they were addressed to an earlier incarnation of this node."""
        self.corrupt_frames = 0
        """Frames that arrived damaged, on incoming and outgoing connections."""
        self._context = context
        self._host = host
        self._connections: dict[PeerConnection, None] = {}
        self._pending: list[PeerConnection] = []
        self._heartbeat_sources: dict[int, PeerConnection] = {}
        self._refusals = Repeats()
        self._damage = Repeats()

    def accept(self) -> PeerConnection:
        """Create the protocol for a new connection."""
        return PeerConnection(self._context, self._host, self)

    def add(self, connection: PeerConnection) -> None:
        """Track a new connection, which is pending until its handshake."""
        self._connections[connection] = None
        self._pending.append(connection)
        if self._context.stopped:
            connection.abort()  # Accepted just before the port was closed.
        elif len(self._pending) > _PENDING_MAX:
            self._pending.pop(0).abort()

    def clear_pending(self, connection: PeerConnection) -> None:
        """Stop counting a connection against the limit on pending handshakes."""
        if connection in self._pending:
            self._pending.remove(connection)

    def remove(self, connection: PeerConnection) -> None:
        """Forget a closed connection."""
        self._connections.pop(connection, None)
        self._heartbeat_sources = {
            node: each for node, each in self._heartbeat_sources.items() if each is not connection
        }
        self.clear_pending(connection)

    def log_refusal(self, sender: str, reason: str) -> None:
        """Log a refused connection, unless the sender keeps being refused for this reason."""
        if self._refusals.record_failure(sender, reason, self._context.now()):
            self._context.log.warning("peer refused", peer=sender, reason=reason)

    def record_corrupt_frame(self, sender: str) -> None:
        """Count a damaged frame, and log it unless the sender's frames keep arriving damaged."""
        self.corrupt_frames += 1
        if self._damage.record_failure(sender, MISMATCH, self._context.now()):
            self._context.log.warning("corrupt frame", peer=sender, reason=MISMATCH)

    def forget_refusals(self, node: int, host: str) -> None:
        """Record that a peer works, so that its next refusal is logged."""
        self._refusals.record_success(_name_sender(node, host))
        self._refusals.record_success(_name_sender(0, host))

    def is_connected(self, node: int) -> bool:
        """Whether a connection from the peer's latest incarnation is open."""
        incarnation = self._host.incarnation_of(node)
        return any([connection.is_from(node, incarnation) for connection in self._connections])

    def heartbeat_source(self, node: int) -> PeerConnection | None:
        """Return the connection that brought a peer's last heartbeat, if it is open and from the latest incarnation.

        Others may be left over: the peer cannot close a connection that a firewall has forgotten.
        """
        source = self._heartbeat_sources.get(node)
        is_current = source is not None and source.is_from(node, self._host.incarnation_of(node))
        return source if is_current else None

    def record_heartbeat(self, node: int, source: PeerConnection) -> None:
        """Record which connection a peer is using."""
        self._heartbeat_sources[node] = source

    def disconnect(self, node: int) -> None:
        """Close the connections of a node that is no longer a peer."""
        for connection in list(self._connections):
            if connection.is_from(node):
                connection.abort()

    def close(self) -> None:
        """Close all connections."""
        for connection in list(self._connections):
            connection.close()


class PeerConnection(asyncio.Protocol):
    """One incoming connection."""

    def __init__(self, context: NodeContext, host: PeerHost, listener: PeerListener) -> None:
        self._context = context
        self._host = host
        self._listener = listener
        self._first_frame = FirstFrame(context.config.limits.frame_bytes_max)
        self._frames = CheckedFrameBuffer(context.config.limits.frame_bytes_max)
        self._is_refused = False
        self._transport: asyncio.Transport | None = None
        self._hello: peer.PeerHello | None = None
        self._claimed_node = 0
        """The sender of a handshake that has a valid certificate, even if it is refused."""
        self._valid_header: peer.Header | None = None
        self._partial_since = 0.0
        """When the incomplete frame began or was last reported; 0 if there is none."""
        self._is_frame_slow = False
        """Whether the incomplete frame has been reported."""
        self._remote_host = "?"
        self._timer: asyncio.TimerHandle | None = None
        """The handshake's timeout, and later the end of the interval after a receipt."""
        self._wants_refusal_kind = False
        self._has_heartbeat = False
        self._is_held = False
        """Whether the handshake has had to wait for the end of the sender's predecessor."""
        self._received_bytes = self._reported_bytes = 0

    def is_from(self, node: int, incarnation: int | None = None) -> bool:
        """Whether this node, in any or the given incarnation, has completed the handshake."""
        return self._hello is not None and self._hello.node == node and incarnation in (None, self._hello.incarnation)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        self._timer = self._context.loop.call_later(_HANDSHAKE_S_MAX, self._refuse, ProtocolError(_NO_HANDSHAKE))
        if peername := transport.get_extra_info("peername"):
            self._remote_host = unmap(peername[0])
        self._listener.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener.remove(self)
        if self._first_frame.is_partial and not self._is_refused:
            self._log_refusal("the connection ended in the middle of a frame")
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        if self._hello is not None:
            self._host.on_data(self._hello.node)
        self._received_bytes += len(data)
        try:
            if self._received_bytes == len(data) and data.startswith(_TLS_HELLO):
                raise ProtocolError("the peer uses TLS, and this node does not; give both a certificate, or neither")
            if self._hello is None and not self._is_held:
                fields, data = self._first_frame.feed(data)
                if fields:
                    self._handshake(peer.parse_hello(fields)[1])
            if self._hello is None:
                if data:
                    raise ProtocolError("a frame arrived before the handshake was answered")
                return
            bodies = self._frames.feed(data)
            if bodies:
                self._partial_since, self._is_frame_slow = 0.0, False
            elif data:
                self._report_partial_frame()
            for body in bodies:
                self._receive(self._hello, body)
        except ProtocolError as error:
            self._refuse(error)
        if self._timer is None and self._hello is not None:
            self._send_receipt()

    def _write(self, frame: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(frame if self._hello is None else add_checksum(frame))

    def _send_receipt(self) -> None:
        """Report any new bytes now, and those that follow them after an interval."""
        self._timer, transport = None, self._transport
        if self._received_bytes > self._reported_bytes and transport is not None and not transport.is_closing():
            # Receipts are cumulative, so none needs to queue for a peer that does not read them.
            if not transport.get_write_buffer_size():
                self._reported_bytes = self._received_bytes
                self._write(peer.pack_receipt(self._received_bytes))
            self._timer = self._context.loop.call_later(_RECEIPT_S, self._send_receipt)

    def _report_partial_frame(self) -> None:
        now = self._context.now()
        if not self._partial_since:
            self._partial_since = now
        elif self._hello is not None and now - self._partial_since > _PARTIAL_FRAME_S:
            self._partial_since = now
            self._host.on_partial_frame(self._hello.node)
            if not self._is_frame_slow and self._timer is not None:
                # The sender's clients hedge unless it can report the transfer, so the first receipt must not wait.
                self._timer.cancel()
                self._timer = None
            self._is_frame_slow = True

    def _handshake(self, hello: peer.PeerHello) -> None:
        assert self._transport is not None
        self._wants_refusal_kind = REFUSAL_KINDS in hello.capabilities
        self._context.check_certificate(self._transport, hello.node)
        self._claimed_node = hello.node
        try:
            self._host.check_hello(hello)
        except peer.PredecessorRuns:
            self._hold(hello)
            return
        self._listener.clear_pending(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._write(peer.pack_hello(self._host.hello_for(hello.node)))
        self._hello = hello  # From now on, frames have checksums.
        self._host.on_accepted(hello)

    def _hold(self, hello: peer.PeerHello) -> None:
        """Delay a handshake until the predecessor has ended, or has shown that it runs.

        A power cut closes no connection. The rebooted machine resets one as soon as it receives anything on it.
        """
        predecessor = self._listener.heartbeat_source(hello.node)
        assert predecessor is not None
        if not self._is_held:
            self._is_held = True
            # A peer ignores a repeated handshake.
            predecessor._write(peer.pack_hello(self._host.hello()))
        self._context.loop.call_later(_SUCCESSION_POLL_S, self._resume_handshake, hello)

    def _resume_handshake(self, hello: peer.PeerHello) -> None:
        if self._transport is not None and not self._transport.is_closing():
            try:
                self._handshake(hello)
            except ProtocolError as error:
                self._refuse(error)

    def _receive(self, hello: peer.PeerHello, body: bytes) -> None:
        if self._host.incarnation_of(hello.node) != hello.incarnation:
            raise ProtocolError(f"node {hello.node} has restarted since it opened this connection")
        frame = peer.parse_frame(body)
        if not isinstance(frame, peer.Frame):
            if isinstance(frame, peer.Heartbeat):
                self._host.on_heartbeat(hello, frame)
                if not self._has_heartbeat:  # Until now, either side could still refuse the other.
                    self._has_heartbeat = True
                    self._listener.forget_refusals(hello.node, self._remote_host)
                self._listener.record_heartbeat(hello.node, self)
            elif isinstance(frame, Notes):
                self._host.on_notes(hello.node, frame)
            elif isinstance(frame, CursorQuery | CursorPosition):
                self._host.on_cursor_message(hello.node, frame)
            elif not isinstance(frame, peer.Padding):
                self._host.on_queue_message(hello.node, frame)
            return
        header = frame.header
        if header != self._valid_header:
            if header != hello.header_for(header.recipient_incarnation):
                raise ProtocolError("the frame header differs from the connection's HELLO")
            if header.recipient_incarnation != self._host.hello().incarnation:
                # Replies to requests that this node sent before it restarted (B9).
                self._listener.stale_frames += 1
                return
            self._valid_header = header
        messages = [*map(self._context.codec.decode, frame.messages)]
        pauses = self._context.pauses
        if pauses.stamp_peer_input() < pauses.total_s:
            messages = without_forwarded_writes(messages)
        self._host.on_messages(hello.node, messages)

    def _log_refusal(self, reason: str) -> None:
        self._listener.log_refusal(_name_sender(self._claimed_node, self._remote_host), reason)

    def _refuse(self, error: ProtocolError) -> None:
        if isinstance(error, CorruptFrame):
            self._listener.record_corrupt_frame(_name_sender(self._claimed_node, self._remote_host))
        else:
            self._log_refusal(str(error))
        self._is_refused = True
        if self._transport is not None and not self._transport.is_closing():
            is_about_disk = self._claimed_node and isinstance(error, peer.WrongDisk)
            witness = self._host.hello_for(self._claimed_node) if is_about_disk else None
            self._write(peer.pack_goodbye(error, witness, self._wants_refusal_kind))
            self._transport.close()

    def close(self) -> None:
        """Close the connection after flushing its output."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately."""
        if self._transport is not None:
            self._transport.abort()


def _name_sender(node: int, host: str) -> str:
    return f"{node or 'unknown'}@{host}"
