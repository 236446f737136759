"""The byte stream under a `Connection`: signs of life, flow control, and lending it to a blocking caller."""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from paxoskv.client.nodes.causes import Cause
from paxoskv.client.nodes.receiving import ReceivingProtocol
from paxoskv.wire import framing
from paxoskv.wire.net.sockets import keep_alive, newest_input_age_s
from paxoskv.wire.security.tls_stream import TlsStream

_BUFFER_BYTES: Final = 1024 * 1024


class NodeStream(ReceivingProtocol):
    """The state of the transport to one node.

    This is a base class so that requests reach the state without another call. The subclass parses the bytes. It calls
    `_record_input` when some arrive, and `_reclaim` before it uses the transport.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self.is_silent = False
        """Whether the node is SILENT. `Health` sets this, and any data from the node clears it."""
        self.closed = False
        self.heard = True
        """Whether data has arrived since `Health` last checked the connection."""
        self.heard_at = 0.0
        self.writable = True
        """False while the transport is above its high-water mark; submitting then only grows its buffer."""
        self.on_room: Callable[[], object] | None = None
        """Called when `writable` becomes true again."""
        self.on_heard: Callable[[], object] | None = None
        """Called when `is_silent` ends."""
        self.on_needed: Callable[[], object] | None = None
        """The callback that takes the connection back from a blocking caller before any use. None unless it is lent."""
        self.transferred_at = 0.0
        """When a receipt, or a part of a long frame, last arrived."""
        self._is_paused = False
        self.reason = "the node closed the connection"
        self.cause: Cause = "unreachable"
        """The category of the failure that has ended the connection. `reason` has the text."""

    @property
    def transport(self) -> asyncio.Transport:
        """The transport of an open connection."""
        assert self._transport is not None
        return self._transport

    def unread_s(self) -> float:
        """Return for how long the input that has just been read had waited for this process, at the least."""
        return 0.0 if self._transport is None else newest_input_age_s(self._transport)

    def send_frame(self, frame: tuple[object, ...]) -> None:
        """Send one frame now, unless the connection is closing."""
        self._reclaim()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(framing.pack(frame))

    # Lending (see `blocking.loan`).

    def pause(self, on_needed: Callable[[], object]) -> None:
        """Stop reading, so that a borrower can use the socket. `on_needed` must call `resume` or `close`."""
        self.on_needed, self._is_paused = on_needed, True
        self.transport.pause_reading()

    def resume(self, data: bytes) -> None:
        """Resume reading after a loan. `data` has the bytes that the borrower has read but not handled."""
        if data:
            # Parse `data` in a later callback, because `resume` may run in the middle of any use of any connection.
            self.loop.call_soon(self._resume_with, data)
        else:
            self._is_paused = False
            if self._transport is not None and not self._transport.is_closing():
                self._transport.resume_reading()

    def _resume_with(self, data: bytes) -> None:
        if not self.closed:
            self.data_received(data)
        self.resume(b"")

    def _reclaim(self) -> None:
        if self.on_needed is not None:
            self.on_needed()

    # asyncio.Protocol callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        keep_alive(transport)
        self._transport.set_write_buffer_limits(high=_BUFFER_BYTES)
        if isinstance(transport, TlsStream):
            transport.on_partial_record = self._record_transfer

    def pause_writing(self) -> None:
        self.writable = False

    def resume_writing(self) -> None:
        self.writable = True
        if self.on_room is not None:
            self.on_room()

    def _record_input(self) -> None:
        self.heard, self.heard_at = True, self.loop.time()
        if self.is_silent:
            self.is_silent = False
            if self.on_heard is not None:
                self.on_heard()

    def _record_transfer(self) -> None:
        self._record_input()
        self.transferred_at = self.heard_at
