"""Loads a node's certificate directory, and finds out whether peers would accept it."""

import contextlib
import os
import ssl
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.security import tls

_REMEDY: Final = "copy all three files of this node's directory from `paxoskv certs`"
_WRONG_ISSUER: Final = f"is not signed by a CA in {tls.CA_FILE}; {_REMEDY}"
# By OpenSSL's X509_V_ERR code.
_FLAWS: Final = {
    9: "or its CA is not valid yet; check the clocks",
    10: "or its CA has expired; check the clock, and renew it with `paxoskv certs`",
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
class CertificateFiles:
    """The contents of a certificate directory."""

    directory: Path
    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)

    @classmethod
    def read(cls, directory: Path) -> "CertificateFiles":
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
        for context in (self.peer_port, self.dial):
            context.verify_mode = ssl.CERT_REQUIRED
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            _trust(context, files)
        for context in (self.client_port, self.peer_port, self.dial):
            context.options |= ssl.OP_NO_RENEGOTIATION
            _present(context, files)
        self.peer_port.num_tickets = 0  # A resumed session would skip certificate verification.
        self.expires_at: float | None = None
        """When the certificate or one of its issuers expires, in Unix seconds. None if only OpenSSL can parse it."""
        self._names: list[str] | None = None
        if presented := chain.parse(files.certificate):
            self.expires_at = chain.valid_until(presented[0], presented[1:], chain.parse(files.ca)).timestamp()
            self._names = chain.uris(presented[0])

    def find_flaws(self, identity: PeerIdentity | None) -> list[str]:
        """Return the reasons why a peer with the same CA file would refuse the certificate now."""
        flaws = []
        if identity is not None and self._names is not None and not identity.is_among(self._names):
            flaws.append(
                f"belongs to another cluster or node: it names neither {' nor '.join(identity.uris)}; {_REMEDY}"
            )
        try:
            _shake_hands(self.dial, self.peer_port)
        except ssl.SSLCertVerificationError as error:
            flaws.append(_FLAWS.get(error.verify_code, f"is invalid: {error.verify_message}; {_REMEDY}"))
        except ssl.SSLError as error:
            flaws.append(f"cannot be used with TLS 1.3 ({error.reason}); {_REMEDY}")
        return [f"{self.files.directory / tls.CERTIFICATE_FILE} {flaw}" for flaw in flaws]


def _shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    """Run a handshake in memory. Raises SSLError."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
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
        with contextlib.suppress(AttributeError, OSError):
            file = stack.enter_context(open(os.memfd_create(path.name), "wb"))
            file.write(content)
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
