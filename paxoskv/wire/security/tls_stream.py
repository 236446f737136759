"""Runs an asyncio protocol over `ssl.SSLObject`.

asyncio's own TLS transport does not suit a node. It hides failed handshakes from the server, cannot answer a plain-text
client or half-close, allocates 256 KiB per connection, and leaves the socket's buffer out of `get_write_buffer_size`,
on which flow control depends. This layer buffers no output, so flow control stays with the TCP transport.
The client uses it too, because the blocking client needs `encrypt` and `decrypt`.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from paxoskv.core.address import unmap
from paxoskv.wire.net.sockets import has_hung_up
from paxoskv.wire.security.tls import explain_failure

HANDSHAKE_S_MAX: Final = 10.0
HANDSHAKE_RECORD: Final = 0x16
"""The first byte that a TLS client sends."""
_RECORD_BYTES: Final = 16 * 1024
# A memory BIO never shrinks, so large writes pass through it in chunks.
_CHUNK_BYTES: Final = 8 * _RECORD_BYTES


class TlsStream(asyncio.Transport, asyncio.Protocol):
    """The protocol of a TCP transport, and the transport of an application protocol."""

    tcp: asyncio.Transport

    def __init__(
        self,
        context: ssl.SSLContext,
        factory: Callable[[], asyncio.Protocol],
        plain_text_reply: Callable[[bytes], bytes] | None = None,
        server_name: str | None = None,
    ) -> None:
        """`factory` is called after the handshake. A server answers plain-text input with `plain_text_reply`.

        A client whose context checks host names needs `server_name`.
        """
        super().__init__()
        self.handshake: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Resolves to the cause of a failure, or to an empty string."""
        self.remote_host = "?"
        self.has_received = False
        self.on_partial_record: Callable[[], None] | None = None
        """Called for input that completes no record. On a thin link, one record can take longer than a timeout."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = server_name is None and context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, server_name)
        self._factory: Callable[[], asyncio.Protocol] | None = factory
        self._timer: asyncio.TimerHandle | None = None
        """The handshake timeout. None until there is a TCP transport."""
        self._plain_text_reply = plain_text_reply
        self._application: asyncio.Protocol | None = None
        self._error: OSError | None = None
        self._input_ended = self._output_ended = False
        self._has_close_notify = False
        """Set before the application gets the data that precedes the other side's close_notify."""

    # Called by the TCP transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.tcp = cast(asyncio.Transport, transport)
        self.remote_host = unmap((transport.get_extra_info("peername") or "?")[0])
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S_MAX, self.fail, "the TLS handshake timed out")
        if self._error is None:
            self._advance()
        else:
            self.tcp.abort()

    def data_received(self, data: bytes) -> None:
        is_first, self.has_received = not self.has_received, True
        if is_first and self._plain_text_reply is not None and data[0] != HANDSHAKE_RECORD:
            self.tcp.write(self._plain_text_reply(data))
            self.fail("it sent plain text to a TLS port")
        elif is_first and self._tls.server_side and has_hung_up(self.tcp):
            # In a storm of connections, the accept queue fills with those whose clients have given up. A handshake
            # for each would delay the others until they give up too.
            self.fail("it closed the connection before the TLS handshake could begin")
        elif not self._input_ended:
            self._incoming.write(data)
            self._advance()

    def eof_received(self) -> bool:
        # Requests and frames carry their length, so a missing close_notify cannot truncate one unnoticed.
        if not self._input_ended:
            self._input_ended = True
            if self._application is None or not self._application.eof_received():
                self.close()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake("it closed the connection during the TLS handshake")
        application, self._application, self.on_partial_record = self._application, None, None
        if application is not None:
            application.connection_lost(self._error or exc)

    def pause_writing(self) -> None:
        if self._application is not None:
            self._application.pause_writing()

    def resume_writing(self) -> None:
        if self._application is not None:
            self._application.resume_writing()

    # Encryption.

    def fail(self, reason: str) -> None:
        """Break the connection, after trying to send the TLS alert that tells the other side why."""
        self._error = ConnectionAbortedError(reason)
        self._end_handshake(reason)
        if self._timer is not None:
            self._flush()
            self.tcp.abort()

    def _end_handshake(self, failure: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self.handshake.done():
            self.handshake.set_result(failure)

    def _advance(self) -> None:
        records: list[bytes] = []
        has_ended = False
        try:
            if self._factory is not None:
                self._tls.do_handshake()
                self._end_handshake("")
                # The factory may hold the protocol, which refers to this stream. Such a cycle would keep the TLS
                # buffers until a full garbage collection, which a node rarely runs.
                self._application, self._factory = self._factory(), None
                self._application.connection_made(self)
            while self._incoming.pending and not has_ended:
                records.append(self._tls.read(_RECORD_BYTES))
                has_ended = not records[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            has_ended = True
        except ssl.SSLError as error:
            self.fail(explain_failure(error))
        self._flush()
        self._has_close_notify = has_ended
        if self._application is not None and not self.tcp.is_closing():
            if data := b"".join(records):
                self._application.data_received(data)
            elif self.on_partial_record is not None and not has_ended:
                self.on_partial_record()
        if has_ended:
            self.eof_received()

    def _flush(self) -> None:
        if self._outgoing.pending:
            data = self._outgoing.read()
            if not self.tcp.is_closing():
                self.tcp.write(data)

    # For a thread that uses the socket itself, while the TCP transport is idle. Both may raise SSLError.

    def encrypt(self, data: bytes) -> bytes:
        """Return the bytes to send."""
        records = []
        for start in range(0, len(data), _CHUNK_BYTES):
            self._tls.write(data[start : start + _CHUNK_BYTES])
            records.append(self._outgoing.read())
        return b"".join(records)

    def decrypt(self, data: bytes) -> bytes:
        """Return the content of the records that these received bytes complete."""
        self._incoming.write(data)
        content = b""
        try:
            while self._incoming.pending and (record := self._tls.read(_RECORD_BYTES)):
                content += record
        except ssl.SSLWantReadError, ssl.SSLZeroReturnError:
            pass
        return content

    # Called by the application protocol.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._output_ended or self._error is not None:
            return
        try:
            for start in range(0, len(data), _CHUNK_BYTES):
                self._tls.write(data[start : start + _CHUNK_BYTES])
                self._flush()
        except ssl.SSLError as error:
            self.fail(explain_failure(error))

    def write_eof(self) -> None:
        if not self._output_ended:
            self._output_ended = True
            with contextlib.suppress(ssl.SSLError):  # The other side's close_notify is not awaited.
                self._tls.unwrap()
            self._flush()

    def close(self) -> None:
        self.write_eof()
        self.tcp.close()

    def abort(self) -> None:
        self.tcp.abort()

    def is_closing(self) -> bool:
        return self.tcp.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "close_notify":
            return self._has_close_notify
        return self._tls.getpeercert() if name == "peercert" else self.tcp.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._application = cast(asyncio.Protocol, protocol)

    def pause_reading(self) -> None:
        self.tcp.pause_reading()

    def resume_reading(self) -> None:
        self.tcp.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self.tcp.get_write_buffer_size()
