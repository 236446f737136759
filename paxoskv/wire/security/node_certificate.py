"""Loads a node's certificate directory, and finds out whether peers and clients would accept it."""

import contextlib
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NoReturn

from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.security import tls
from paxoskv.wire.security.memory_file import open_memory_file

_REMEDY: Final = "copy all three files of this node's directory from `paxoskv certs`"
_WRONG_ISSUER: Final = f"is not signed by a CA in {tls.CA_FILE}, or that file lacks the root CA; {_REMEDY}"
_NOT_YET_VALID: Final = "or its CA is not valid yet; check the clocks"
_EXPIRED: Final = "or its CA has expired; check the clock, and renew it with `paxoskv certs`"
# By OpenSSL's X509_V_ERR code.
_WRONG_USAGE_OR_HOST: Final = (26, 62, 64)
_FLAWS: Final = {
    9: _NOT_YET_VALID,
    10: _EXPIRED,
    26: "is not valid for both server and client authentication; issue one with both extended key usages",
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _WRONG_ISSUER),
}


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The node that a certificate has to name."""

    cluster: str
    node: int
    address: str | None
    """The peer address. None if the local map is too old to list the node: any address of the cluster then matches."""

    @property
    def uris(self) -> tuple[str, str]:
        """The names by id and by address. Either is enough."""
        return tls.node_uri(self.cluster, self.node), tls.address_uri(self.cluster, self.address or "")

    def is_among(self, names: Sequence[str]) -> bool:
        """Whether a certificate with these URI names belongs to the node."""
        return any(name in self.uris or (self.address is None and name.startswith(self.uris[1])) for name in names)


@dataclass(frozen=True, slots=True)
class Role:
    """What a node needs its certificate for. A joining node does not know its names yet."""

    identity: PeerIdentity | None = None
    client_host: str = ""
    """The host that the node advertises to clients."""
    has_peers: bool = True


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The contents of a certificate directory."""

    directory: Path
    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)

    @classmethod
    def read(cls, directory: Path) -> CertificateFiles:
        """Raises ConfigurationError."""
        contents = []
        for name in (tls.CA_FILE, tls.CERTIFICATE_FILE, tls.KEY_FILE):
            try:
                contents.append((directory / name).read_bytes())
            except OSError as error:
                raise ConfigurationError(
                    f"cannot read {directory / name}: {error.strerror}; {_REMEDY}, and let the node's user read them"
                ) from None
        return cls(directory, *contents)


class NodeCertificate:
    """The TLS contexts built from one reading of a certificate directory."""

    def __init__(self, files: CertificateFiles) -> None:
        """Raises ConfigurationError if the files are malformed, or the key is not the certificate's."""
        from paxoskv.wire.security import chain  # Importing `cryptography` is slow, and only TLS needs it.

        self.files = files
        self.client_port = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.peer_port = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.dial = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.dial.check_hostname = False  # Peers are identified by URI, which also works through a proxy.
        for context in (self.client_port, self.peer_port, self.dial):
            context.options |= ssl.OP_NO_RENEGOTIATION
            _present(context, files)
        for context in (self.peer_port, self.dial):
            context.verify_mode = ssl.CERT_REQUIRED
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            _trust(context, files)
        self.peer_port.num_tickets = 0  # A resumed session would skip certificate verification.
        self.expires_at: float | None = None
        """When the certificate or one of its issuers expires, in Unix seconds. None if only OpenSSL can parse it."""
        self.warning_at: float | None = None
        """From when to warn of that expiry. It is known whenever `expires_at` is."""
        self._starts_at: float | None = None
        self._names: list[str] | None = None
        with contextlib.suppress(Exception):  # OpenSSL has accepted the files. What cannot be parsed here is unknown.
            own = chain.parse_first(files.certificate)
            self._starts_at = own.not_valid_before_utc.timestamp()
            issuers = chain.parse(files.certificate), chain.parse(files.ca)
            self.warning_at = chain.valid_until(own, *issuers, end_of=chain.warning_date).timestamp()
            self.expires_at = chain.valid_until(own, *issuers).timestamp()
            self._names = chain.uris(own)

    def find_flaws(self, role: Role) -> list[str]:
        """Return the reasons why a peer, or else a client, with the same CA file would refuse the certificate now."""
        flaws, identity = [], role.identity
        if role.has_peers and identity is not None and self._names is not None and not identity.is_among(self._names):
            flaws.append(
                f"belongs to another cluster or node: it names neither {' nor '.join(identity.uris)}; {_REMEDY}"
            )
        try:
            _shake_hands(self.dial, self.peer_port if role.has_peers else self.client_port)
        except ssl.SSLError as error:
            flaws.append(_describe(error))
            # OpenSSL reports only its first error.
            if self._starts_at is not None and time.time() < self._starts_at:
                flaws.append(_NOT_YET_VALID)
            if self.expires_at is not None and time.time() > self.expires_at:
                flaws.append(_EXPIRED)
        return [f"{self.files.directory / tls.CERTIFICATE_FILE} {flaw}" for flaw in dict.fromkeys(flaws)]

    def covers(self, host: str) -> bool:
        """Whether this is a server certificate for the host name or IP address, whatever its issuer and dates."""
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        with _pinned(self.files.directory / tls.CERTIFICATE_FILE, self.files.certificate) as path:
            client.load_verify_locations(path)
        try:
            _shake_hands(client, self.client_port, host)
        except ssl.SSLError as error:
            return getattr(error, "verify_code", None) not in _WRONG_USAGE_OR_HOST
        return True

    def trusts(self, other: NodeCertificate) -> bool:
        """Whether the other certificate is valid under this one's CA file."""
        try:
            _shake_hands(self.dial, other.client_port)
        except ssl.SSLError:
            return False
        return True

    def add_cas(self, files: CertificateFiles) -> None:
        """Also trust the CAs in these files. Raises ConfigurationError."""
        if files.ca not in self.files.ca:
            self.files = replace(self.files, ca=self.files.ca + b"\n" + files.ca)
            for context in (self.peer_port, self.dial):
                _trust(context, files)


def _describe(error: ssl.SSLError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return _FLAWS.get(error.verify_code, f"is invalid: {error.verify_message}; {_REMEDY}")
    return f"cannot be used with TLS 1.3 ({error.reason}); {_REMEDY}"


def _shake_hands(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None = None) -> None:
    """Run a handshake in memory. Raises SSLError."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server, False, host), server.wrap_bio(to_server, to_client, True)
    while True:
        for side in sides:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
                if side.server_side:  # In TLS 1.3 the server finishes last.
                    return
        if not to_client.pending:
            raise ssl.SSLEOFError


@contextlib.contextmanager
def _pinned(path: Path, content: bytes) -> Iterator[Path]:
    """Yield a path with the content that was read from `path`, because `ssl` loads keys only from files.

    Without Linux's in-memory files it is `path` itself, so that no key is written to a temporary directory. If the
    file has changed meanwhile, the next reload notices.
    """
    with contextlib.ExitStack() as stack:
        if (file := open_memory_file()) is not None:
            with contextlib.suppress(OSError):
                stack.enter_context(file).write(content)
                file.flush()
                path = copy if (copy := Path(f"/proc/self/fd/{file.fileno()}")).exists() else path
        yield path


def _trust(context: ssl.SSLContext, files: CertificateFiles) -> None:
    ca = files.directory / tls.CA_FILE
    try:
        with _pinned(ca, files.ca) as path:
            context.load_verify_locations(path)
    except OSError as error:
        reason = "it is not a PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(f"cannot load the CA certificate {ca}: {reason}; {_REMEDY}") from None


def _present(context: ssl.SSLContext, files: CertificateFiles) -> None:
    certificate, key = files.directory / tls.CERTIFICATE_FILE, files.directory / tls.KEY_FILE

    def refuse_to_prompt() -> NoReturn:
        raise ConfigurationError(f"the key {key} is encrypted; store it without a passphrase")

    try:
        with _pinned(certificate, files.certificate) as certificate_path, _pinned(key, files.key) as key_path:
            context.load_cert_chain(certificate_path, key_path, refuse_to_prompt)
    except OSError as error:
        reason = "they are not a matching pair of PEM files" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(
            f"cannot load the certificate {certificate} and key {key}: {reason}; {_REMEDY}"
        ) from None
