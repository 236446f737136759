"""A node's use of TLS: its ports, outgoing peer connections and peer identities."""

import asyncio
import contextlib
import ssl
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address, unmap
from paxoskv.core.errors import ConfigurationError, ProtocolError
from paxoskv.runtime.logs import Log
from paxoskv.server.auth.reload import Reloader
from paxoskv.server.monitoring.repeats import Repeats
from paxoskv.wire import client, framing, peer, peer_refusal
from paxoskv.wire.peer_refusal import Incompatible
from paxoskv.wire.security.node_certificate import NodeCertificate, PeerIdentity, Role
from paxoskv.wire.security.tls_stream import TlsStream

Factory = Callable[[], asyncio.Protocol]

_RELOAD_INTERVAL_S: Final = 1.0
_PROBE_S_MAX: Final = 2.0
_PEER_MEMORY_S: Final = 30.0
"""How long an address counts as a peer's after the last connection or attempt. Links redial much sooner."""
_LOG_INTERVAL_S: Final = 10.0
PEER_HANDSHAKES_MAX: Final = 32
_CLIENT_HANDSHAKES_MAX: Final = 1024
HTTP_HANDSHAKES_MAX: Final = 32
HTTP_NEEDS_CERTIFICATE: Final = "--http-tls uses the node's certificate; give --tls-dir, or leave --http-tls out"


class NodeTls:
    """Without a certificate directory, connections pass through in plain text."""

    def __init__(self, directory: Path | None, log: Log, get_role: Callable[[], Role] = Role) -> None:
        """Raises ConfigurationError if the directory cannot be loaded."""
        self.on_peer_machine: Callable[[int, str], None] = lambda node, host: None
        """Gets a peer's id and the IP address at which it has shown its certificate."""
        self._log = log
        self._reloader = Reloader(directory, log, get_role, self._probe_peers) if directory else None
        self._dialed: weakref.WeakKeyDictionary[TlsStream, Address] = weakref.WeakKeyDictionary()
        self._peer_seen_at: dict[Address, float] = {}
        self._client_handshakes = _Handshakes("client", log)
        self._peer_handshakes = _Handshakes("peer", log)

    @property
    def _certificate(self) -> NodeCertificate | None:
        return self._reloader.current if self._reloader else None

    @property
    def reload_error(self) -> str:
        """Why the files on disk would not work after a restart. Empty if they are valid and in use."""
        return self._reloader.error if self._reloader else ""

    @property
    def expires_at(self) -> float | None:
        """When the certificate in use or one of its issuers expires, in Unix seconds. None without TLS."""
        return self._certificate.expires_at if self._certificate else None

    @property
    def warning_at(self) -> float | None:
        """From when to warn of that expiry, in Unix seconds."""
        return self._certificate.warning_at if self._certificate else None

    @property
    def dial_context(self) -> ssl.SSLContext | None:
        """The context for connecting to a peer port."""
        return self._certificate.dial if self._certificate else None

    def accept_client(self, factory: Factory, free_connections: int, is_http: bool = False) -> asyncio.Protocol:
        """Create the protocol for a connection to the client port, or to the HTTP API."""
        if self._certificate is None:
            return factory()
        stream = TlsStream(
            self._certificate.client_port, factory, _reply_to_plain_http if is_http else _reply_to_plain_client
        )
        return self._client_handshakes.add(stream, min(free_connections, _CLIENT_HANDSHAKES_MAX))

    def accept_peer(self, factory: Factory) -> asyncio.Protocol:
        """Create the protocol for a connection to the peer port."""
        if self._certificate is None:
            return factory()
        stream = TlsStream(self._certificate.peer_port, factory, _reply_to_plain_peer)
        return self._peer_handshakes.add(stream, PEER_HANDSHAKES_MAX)

    def secure_http(self, factory: Factory) -> Factory:
        """Wrap the HTTP port's protocol factory in TLS. Raises ConfigurationError if the node has no certificate."""
        if self._certificate is None:
            raise ConfigurationError(HTTP_NEEDS_CERTIFICATE)
        handshakes = _Handshakes("http client", self._log)

        def accept() -> asyncio.Protocol:
            assert self._certificate is not None
            stream = TlsStream(self._certificate.client_port, factory, _reply_to_plain_http)
            return handshakes.add(stream, HTTP_HANDSHAKES_MAX)

        return accept

    async def dial[ProtocolT: asyncio.Protocol](
        self, factory: Callable[[], ProtocolT], host: str, port: int
    ) -> ProtocolT:
        """Connect to a peer port. Raises OSError, or ProtocolError if the TLS handshake fails."""
        if self._certificate is None:
            return (await asyncio.get_running_loop().create_connection(factory, host, port))[1]
        protocol, address = factory(), Address(host, port)
        self._peer_seen_at[address] = time.monotonic()
        self._dialed[await _connect(self._certificate.dial, protocol, address)] = address
        return protocol

    def check_peer(self, transport: asyncio.BaseTransport, cluster: str, node: int, address: str | None) -> None:
        """Raise ProtocolError unless the peer's certificate is for this cluster, and for this id or peer address.

        `address` is None if the local map is too old to list the node. Any address of the cluster then matches.
        """
        if self._certificate is None:
            return
        alternatives = transport.get_extra_info("peercert").get("subjectAltName", ())
        names = [name for kind, name in alternatives if kind == "URI"]
        identity = PeerIdentity(cluster, node, address)
        if not identity.is_among(names):
            raise Incompatible(
                f"the certificate belongs to another cluster or node: it names {framing.shown(names)}, not "
                f"{' or '.join(identity.uris)}; issue one with `paxoskv certs`",
                peer_refusal.WRONG_CERTIFICATE,
                node,
            )
        # An incoming connection may have passed through a proxy that also carries other machines' connections.
        if transport in self._dialed and (peername := transport.get_extra_info("peername")):
            self.on_peer_machine(node, unmap(peername[0]))

    async def reload_on_change(self) -> None:
        """Use replaced files for new connections, once they are valid."""
        while self._reloader is not None:
            await asyncio.sleep(_RELOAD_INTERVAL_S)
            await self.reload(back_off=True)

    async def reload(self, back_off: bool = False) -> None:
        """Check the files once. With `back_off`, most calls skip files that were rejected and have not changed."""
        assert self._reloader is not None
        await self._reloader.poll(back_off)

    async def _probe_peers(self, context: ssl.SSLContext) -> dict[Address, bool | None]:
        now = time.monotonic()
        self._peer_seen_at = {each: at for each, at in self._peer_seen_at.items() if now - at < _PEER_MEMORY_S}
        self._peer_seen_at |= {address: now for stream, address in self._dialed.items() if not stream.is_closing()}
        peers = sorted(self._peer_seen_at)
        return dict(zip(peers, await asyncio.gather(*[_probe(context, each) for each in peers]), strict=True))


class _Handshakes:
    """Limits the handshakes in progress on one port, and logs those that fail."""

    def __init__(self, port: str, log: Log) -> None:
        self._port = port
        self._log = log
        self._pending: dict[asyncio.Future[str], TlsStream] = {}
        self._next_log_at: dict[str, float] = {}
        self._repeats = Repeats()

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
        if not reason or not stream.has_received or now < self._next_log_at.get(reason, 0.0):
            return
        if self._port != "peer" or self._repeats.record_failure(stream.remote_host, reason, now):
            self._next_log_at[reason] = now + _LOG_INTERVAL_S
            self._log.warning(f"{self._port} refused", address=stream.remote_host, reason=reason)


async def _connect(context: ssl.SSLContext, protocol: asyncio.Protocol, address: Address) -> TlsStream:
    """Raises OSError, or ProtocolError if the TLS handshake fails."""
    stream = TlsStream(context, lambda: protocol)
    await asyncio.get_running_loop().create_connection(lambda: stream, *address)
    try:
        failure = await stream.handshake
    except asyncio.CancelledError:
        stream.abort()
        raise
    if failure:
        raise ProtocolError(failure)
    return stream


class _Verdict(asyncio.Protocol):
    """Learns whether the server accepts the client's certificate, which TLS 1.3 checks after the client's handshake.

    A server that does answers the end of the input with a clean close. One that does not sends an alert.
    """

    def __init__(self) -> None:
        self.is_accepted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.is_accepted.done():
            self.is_accepted.set_result(exc is None)


async def _probe(context: ssl.SSLContext, address: Address) -> bool | None:
    """Return whether this node and a peer accept each other, or None if the peer does not answer."""
    verdict = _Verdict()
    try:
        async with asyncio.timeout(_PROBE_S_MAX):
            with contextlib.closing(await _connect(context, verdict, address)) as stream:
                stream.write_eof()
                return await verdict.is_accepted
    except ProtocolError:
        return False
    except OSError:
        return None


def _reply_to_plain_client(data: bytes) -> bytes:
    reason = "this port requires TLS, but the client sent plain text"
    if data[0] in client.REDIS_FIRST_BYTES:
        return f"-ERR {reason}; use rediss:// or --tls\r\n".encode()
    return framing.pack((client.GOODBYE, f"{reason}; set PAXOSKV_TLS_CA to the cluster's CA certificate"))


def _reply_to_plain_http(_data: bytes) -> bytes:
    body = b"this port requires TLS; use https://\n"
    head = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: %d\r\nConnection: close\r\n\r\n"
    return head % len(body) + body


def _reply_to_plain_peer(_data: bytes) -> bytes:
    return framing.pack((peer.GOODBYE, "this port requires TLS, but the peer sent plain text; give it a certificate"))
