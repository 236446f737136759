"""A node's use of TLS: its ports, outgoing peer connections, peer identities and certificate reloads."""

import asyncio
import ipaddress
import ssl
import time
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, ProtocolError
from paxoskv.server.monitoring.logs import Log
from paxoskv.wire import client, framing, peer
from paxoskv.wire.security import tls
from paxoskv.wire.security.node_certificate import CertificateFiles, NodeCertificate, PeerIdentity
from paxoskv.wire.security.tls_stream import TlsStream

ProtocolT = TypeVar("ProtocolT", bound=asyncio.Protocol)
Factory = Callable[[], asyncio.Protocol]

_RELOAD_INTERVAL_S: Final = 1.0
_PROBE_S_MAX: Final = 2.0
_LOG_INTERVAL_S: Final = 10.0
_INVALID: Final = "running with a certificate that peers refuse"
_NOT_RELOADED: Final = "certificates not reloaded"
PEER_HANDSHAKES_MAX: Final = 32
_CLIENT_HANDSHAKES_MAX: Final = 1024
HTTP_HANDSHAKES_MAX: Final = 32
HTTP_NEEDS_CERTIFICATE: Final = "--http-tls uses the node's certificate; give --tls-dir, or leave --http-tls out"


class NodeTls:
    """Without a certificate directory, connections pass through in plain text."""

    def __init__(self, directory: Path | None, log: Log, identify: Callable[[], PeerIdentity] | None = None) -> None:
        """`identify` returns the name under which peers know this node, which a joining node does not have yet.

        Raises ConfigurationError if the directory cannot be loaded. A certificate that peers would refuse is only
        reported: the clock may be wrong at boot, and a node without peers can serve with it.
        """
        self._log = log
        self._identify: Callable[[], PeerIdentity | None] = identify or (lambda: None)
        self._certificate = NodeCertificate(CertificateFiles.read(directory)) if directory else None
        self._flaws = self._certificate.find_flaws(self._identify()) if self._certificate else []
        """The flaws with which the certificate in use was accepted."""
        self.reload_error = ""
        """Why the files on disk would not work after a restart. Empty if they are valid and in use."""
        self._report(self._log.error, _INVALID, self._flaws)
        self._dialed: weakref.WeakKeyDictionary[TlsStream, Address] = weakref.WeakKeyDictionary()
        self._client_handshakes = _Handshakes("client", log)
        self._peer_handshakes = _Handshakes("peer", log)

    @property
    def expires_at(self) -> float | None:
        """When the certificate in use or one of its issuers expires, in Unix seconds. None without TLS."""
        return self._certificate.expires_at if self._certificate else None

    @property
    def dial_context(self) -> ssl.SSLContext | None:
        """The context for connecting to a peer port."""
        return self._certificate.dial if self._certificate else None

    def accept_client(self, factory: Factory, free_connections: int) -> asyncio.Protocol:
        """Create the protocol for a connection to the client port."""
        if self._certificate is None:
            return factory()
        stream = TlsStream(self._certificate.client_port, factory, _reply_to_plain_client)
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

    async def dial(self, factory: Callable[[], ProtocolT], host: str, port: int) -> ProtocolT:
        """Connect to a peer port. Raises OSError, or ProtocolError if the TLS handshake fails."""
        if self._certificate is None:
            return (await asyncio.get_running_loop().create_connection(factory, host, port))[1]
        protocol, address = factory(), Address(host, port)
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
            raise ProtocolError(
                f"the certificate belongs to another cluster or node: it names {framing.shown(names)}, not "
                f"{' or '.join(identity.uris)}; issue one with `paxoskv certs`"
            )

    async def reload_on_change(self) -> None:
        """Use replaced files for new connections, once they are valid."""
        while self._certificate is not None:
            await asyncio.sleep(_RELOAD_INTERVAL_S)
            await self.reload()

    async def reload(self) -> None:
        """Check the files once. Rejected files are checked again each time: the clock or a peer may have caught up."""
        current = self._certificate
        assert current is not None
        try:
            files = await asyncio.to_thread(CertificateFiles.read, current.files.directory)
            if files == current.files and not self.reload_error:
                return
            candidate = current if files == current.files else await asyncio.to_thread(NodeCertificate, files)
        except ConfigurationError as error:
            self._report(self._log.warning, _NOT_RELOADED, [str(error)])
            return
        flaws = await asyncio.to_thread(candidate.find_flaws, self._identify())
        if candidate is not current:
            # A flaw that the node already runs with must not prevent a renewal.
            new_flaws = [flaw for flaw in flaws if flaw not in self._flaws]
            if reasons := new_flaws or await self._find_distrusted_peers(current, candidate):
                self._report(self._log.warning, _NOT_RELOADED, reasons)
                return
            self._log.info("certificates reloaded", path=files.directory)
        self._certificate, self._flaws = candidate, flaws
        self._report(self._log.error, _INVALID, flaws)

    async def _find_distrusted_peers(self, current: NodeCertificate, candidate: NodeCertificate) -> list[str]:
        """Explain which connected peers a new CA file would cut off.

        This takes new handshakes, because a peer may have replaced its certificate since it was connected.
        """
        if candidate.files.ca == current.files.ca:
            return []

        async def is_distrusted(address: Address) -> bool:
            return await _probe(candidate, address) is False and await _probe(current, address) is True

        peers = sorted({address for stream, address in self._dialed.items() if not stream.is_closing()})
        answers = await asyncio.gather(*map(is_distrusted, peers))
        distrusted = ", ".join([str(address) for address, answer in zip(peers, answers, strict=True) if answer])
        reason = (
            f"{candidate.files.directory / tls.CA_FILE} does not trust the peers at {distrusted}; list both the old "
            "and the new CA in it until every node has a new certificate"
        )
        return [reason] if distrusted else []

    def _report(self, log: Callable[..., None], event: str, reasons: Sequence[str]) -> None:
        previous, self.reload_error = self.reload_error, ". ".join(reasons)
        if reasons and self.reload_error != previous:
            log(event, reason=self.reload_error)

    def warn_if_exposed(self, bound: Sequence[Address], has_users: bool) -> None:
        """Warn if the node listens beyond loopback without TLS or without users."""
        exposed = [str(address) for address in bound if not ipaddress.ip_address(address.host).is_loopback]
        missing = [name for name, present in (("TLS", self._certificate), ("users", has_users)) if not present]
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


async def _probe(certificate: NodeCertificate, address: Address) -> bool | None:
    """Return whether a handshake with a peer port succeeds, or None if the port does not answer."""
    try:
        async with asyncio.timeout(_PROBE_S_MAX):
            (await _connect(certificate.dial, asyncio.Protocol(), address)).close()
    except ProtocolError:
        return False
    except OSError:
        return None
    return True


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
