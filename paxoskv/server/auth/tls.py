"""A node's use of TLS: both ports, outgoing peer connections, peer identities and certificate reloads."""

import asyncio
import contextlib
import ipaddress
import ssl
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, ProtocolError
from paxoskv.server.monitoring.logs import Log
from paxoskv.wire import client, framing, peer
from paxoskv.wire.security import tls
from paxoskv.wire.security.tls_stream import TlsStream

ProtocolT = TypeVar("ProtocolT", bound=asyncio.Protocol)
Factory = Callable[[], asyncio.Protocol]

_RELOAD_INTERVAL_S: Final = 1.0
_LOG_INTERVAL_S: Final = 10.0
PEER_HANDSHAKES_MAX: Final = 32
_CLIENT_HANDSHAKES_MAX: Final = 1024


class NodeTls:
    """Without a certificate directory, connections pass through in plain text."""

    def __init__(self, directory: Path | None, log: Log) -> None:
        """Raises ConfigurationError if the directory cannot be loaded."""
        self._directory = directory
        self._log = log
        self._files = _read_files(directory) if directory else []
        self._contexts = tls.NodeContexts(directory) if directory else None
        self._client_handshakes = _Handshakes("client", log)
        self._peer_handshakes = _Handshakes("peer", log)

    @property
    def dial_context(self) -> ssl.SSLContext | None:
        """The context for connecting to a peer port."""
        return self._contexts.dial if self._contexts else None

    def accept_client(self, factory: Factory, free_connections: int) -> asyncio.Protocol:
        """Create the protocol for a connection to the client port."""
        if self._contexts is None:
            return factory()
        stream = TlsStream(self._contexts.client_port, factory, _reply_to_plain_client)
        return self._client_handshakes.add(stream, min(free_connections, _CLIENT_HANDSHAKES_MAX))

    def accept_peer(self, factory: Factory) -> asyncio.Protocol:
        """Create the protocol for a connection to the peer port."""
        if self._contexts is None:
            return factory()
        stream = TlsStream(self._contexts.peer_port, factory, _reply_to_plain_peer)
        return self._peer_handshakes.add(stream, PEER_HANDSHAKES_MAX)

    async def dial(self, factory: Callable[[], ProtocolT], host: str, port: int) -> ProtocolT:
        """Connect to a peer port. Raises OSError, or ProtocolError if the TLS handshake fails."""
        loop = asyncio.get_running_loop()
        if self._contexts is None:
            return (await loop.create_connection(factory, host, port))[1]
        protocol = factory()
        stream = TlsStream(self._contexts.dial, lambda: protocol)
        await loop.create_connection(lambda: stream, host, port)
        try:
            failure = await stream.handshake
        except asyncio.CancelledError:
            stream.abort()
            raise
        if failure:
            raise ProtocolError(failure)
        return protocol

    def check_peer(self, transport: asyncio.BaseTransport, cluster: str, node: int, address: str | None) -> None:
        """Raise ProtocolError unless the peer's certificate is for this cluster, and for this id or peer address.

        `address` is None if the local map is too old to list the node. Any address of the cluster then matches.
        """
        if self._contexts is None:
            return
        alternatives = transport.get_extra_info("peercert").get("subjectAltName", ())
        names = [name for kind, name in alternatives if kind == "URI"]
        by_id, by_address = tls.node_uri(cluster, node), tls.address_uri(cluster, address or "")
        if not any(name in (by_id, by_address) or (address is None and name.startswith(by_address)) for name in names):
            raise ProtocolError(
                f"the certificate belongs to another cluster or node: it names {framing.shown(names)}, not {by_id} or "
                f"{by_address}; issue one with `paxoskv certs`"
            )

    async def reload_on_change(self) -> None:
        """Use replaced files for new connections. Unusable files leave the previous ones in effect."""
        while self._directory is not None:
            await asyncio.sleep(_RELOAD_INTERVAL_S)
            files = await asyncio.to_thread(_read_files, self._directory)
            if files != self._files:
                self._files = files
                try:
                    self._contexts = await asyncio.to_thread(tls.NodeContexts, self._directory)
                    self._log.info("certificates reloaded", path=self._directory)
                except ConfigurationError as error:
                    self._log.warning("certificates not reloaded", reason=str(error))

    def warn_if_exposed(self, bound: Sequence[Address], has_users: bool) -> None:
        """Warn if the node listens beyond loopback without TLS or without users."""
        exposed = [str(address) for address in bound if not ipaddress.ip_address(address.host).is_loopback]
        missing = [name for name, present in (("TLS", self._contexts), ("users", has_users)) if not present]
        if exposed and missing:
            self._log.warning(
                f"listening beyond loopback without {' or '.join(missing)}",
                addresses=",".join(exposed),
                effect="anyone who can reach this node can read and change all data; see docs/guides/secure.md",
            )


class _Handshakes:
    """Limits the handshakes in progress on one port, and logs those that fail."""

    def __init__(self, port: str, log: Log) -> None:
        self._port = port
        self._log = log
        self._pending: dict[asyncio.Future[str], TlsStream] = {}
        self._next_log_at: dict[str, float] = {}

    def add(self, stream: TlsStream, limit: int) -> TlsStream:
        """Over the limit, drop the oldest handshake, so that idle connections cannot lock others out."""
        if self._pending and len(self._pending) >= limit:
            self._pending.pop(next(iter(self._pending))).fail("too many TLS handshakes are in progress")
        self._pending[stream.handshake] = stream
        stream.handshake.add_done_callback(lambda _: self._finish(stream))
        return stream

    def _finish(self, stream: TlsStream) -> None:
        self._pending.pop(stream.handshake, None)
        reason, now = stream.handshake.result(), time.monotonic()
        # TCP health checks connect without sending anything.
        if reason and stream.has_received and now >= self._next_log_at.get(reason, 0.0):
            self._next_log_at[reason] = now + _LOG_INTERVAL_S
            self._log.warning(f"{self._port} refused", address=stream.remote_host, reason=reason)


def _read_files(directory: Path) -> list[bytes]:
    contents = []
    for name in (tls.CA_FILE, tls.CERTIFICATE_FILE, tls.KEY_FILE):
        with contextlib.suppress(OSError):  # Loading the file reports this.
            contents.append((directory / name).read_bytes())
    return contents


def _reply_to_plain_client(data: bytes) -> bytes:
    reason = "this port requires TLS, but the client sent plain text"
    if data[0] in client.REDIS_FIRST_BYTES:
        return f"-ERR {reason}; use rediss:// or --tls\r\n".encode()
    return framing.pack((client.GOODBYE, f"{reason}; set PAXOSKV_TLS_CA to the cluster's CA certificate"))


def _reply_to_plain_peer(_data: bytes) -> bytes:
    return framing.pack((peer.GOODBYE, "this port requires TLS, but the peer sent plain text; give it a certificate"))
