"""A small certificate authority for one cluster."""

import contextlib
import ipaddress
import os
import secrets
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.wire.security import chain, tls

CA_KEY_FILE: Final = "ca.key"
CA_LIFETIME: Final = timedelta(days=3650)
_CLOCK_SKEW: Final = timedelta(hours=1)
_PEM: Final = serialization.Encoding.PEM


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate that has been written."""

    directory: Path
    hosts: list[str]
    expires_at: datetime
    """The end of its own validity, or of the CA's if that is earlier."""
    is_renewal: bool


@dataclass(frozen=True, slots=True)
class Terms:
    """What the operator has chosen for a certificate."""

    hosts: list[str]
    lifetime: timedelta


class Authority:
    """The CA in a directory, which is created if there is none. All methods raise ConfigurationError."""

    def __init__(self, directory: Path) -> None:
        certificate_path, key_path = directory / tls.CA_FILE, directory / CA_KEY_FILE
        try:
            self.is_new = not certificate_path.exists() and not key_path.exists()
            if self.is_new:
                _create_authority(certificate_path, key_path)
            # During a CA rotation the file also lists the other CA, after this one.
            self._trusted = certificate_path.read_bytes()
            self._certificate = chain.parse_first(self._trusted)
            key = serialization.load_pem_private_key(key_path.read_bytes(), None)
        except OSError as error:
            raise ConfigurationError(f"cannot read {error.filename}: {error.strerror}") from None
        except chain.PARSE_ERRORS:
            raise ConfigurationError(f"{certificate_path} and {key_path} must be unencrypted PEM files") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ConfigurationError(f"{key_path} must be an ECDSA or RSA key")
        if key.public_key() != self._certificate.public_key():
            raise ConfigurationError(f"{key_path} is not the key of {certificate_path}")
        self._key = key
        try:
            self._name = self._certificate.subject
        except chain.PARSE_ERRORS:
            raise ConfigurationError(
                f"the name of the CA {certificate_path} has an unsupported encoding, such as T61String; issue the "
                "certificates with the CA's own tools, as described in docs/guides/secure.md in the paxoskv source"
            ) from None
        trusted = chain.parse(self._trusted)
        self.has_root = chain.has_root(self._certificate, trusted)
        """False for an intermediate CA whose root is not in the file."""
        self.expires_at = chain.valid_until(self._certificate, [], trusted)
        if self.expires_at < datetime.now(UTC):
            raise ConfigurationError(
                f"the CA {certificate_path} expired on {self.expires_at:%Y-%m-%d}; create a new one in another "
                "directory with --dir, and see docs/guides/secure.md in the paxoskv source"
            )

    def issue(
        self, directory: Path, cluster: str, node: int, peer: Address, hosts: Sequence[str], lifetime: timedelta
    ) -> Issued:
        """Write a node's certificate directory. `node` is 0 for a node that gets its id when it joins.

        The host names of a certificate that is already there are kept, because clients may be using them.
        """
        uris = [tls.address_uri(cluster, str(peer)), *([tls.node_uri(cluster, node)] if node else [])]
        return self._issue(directory, uris, [*hosts, peer.host], lifetime)

    def issue_shared(
        self, directory: Path, cluster: str, peers: Sequence[Address], hosts: Sequence[str], lifetime: timedelta
    ) -> Issued:
        """Write one directory for the nodes at all these peer addresses, and at those that it already names."""
        addresses = dict.fromkeys([*peers, *issued_peers(directory, cluster)])
        uris = [tls.address_uri(cluster, str(peer)) for peer in addresses]
        return self._issue(directory, uris, [*hosts, *[peer.host for peer in addresses]], lifetime)

    def _issue(self, directory: Path, uris: Sequence[str], hosts: Sequence[str], lifetime: timedelta) -> Issued:
        previous = _read_certificate(directory)
        kept = _hosts(previous) if previous else []
        names = [
            *dict.fromkeys(map(_host_name, [*hosts, *kept])),
            *map(x509.UniformResourceIdentifier, uris),
        ]
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = (
            _builder(_subject("paxoskv node"), key, lifetime, is_ca=False)
            .issuer_name(self._name)
            .add_extension(self._key_identifier(), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        write_file(directory / tls.CA_FILE, self._trusted, 0o644)
        write_file(directory / tls.KEY_FILE, _encode_key(key), 0o600)
        write_file(directory / tls.CERTIFICATE_FILE, certificate.public_bytes(_PEM), 0o644)
        expires_at = min(certificate.not_valid_after_utc, self.expires_at)
        return Issued(directory, _hosts(certificate), expires_at, previous is not None)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """OpenSSL finds the issuer by this identifier, and CAs derive theirs from their key in different ways."""
        try:
            own = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        except (x509.ExtensionNotFound, *chain.PARSE_ERRORS):
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def issued_peers(directory: Path, cluster: str) -> list[Address]:
    """Return the peer addresses that a directory's certificate names in this cluster."""
    certificate, prefix, peers = _read_certificate(directory), tls.address_uri(cluster, ""), []
    for uri in (chain.uris(certificate) if certificate else None) or []:
        if uri.startswith(prefix):
            with contextlib.suppress(ValueError):
                peers.append(Address.parse(unquote(uri.removeprefix(prefix))))
    return peers


def read_terms(directory: Path) -> Terms | None:
    """Return the terms of a directory's certificate, within the range of `paxoskv certs --days`, or None."""
    if (certificate := _read_certificate(directory)) is None:
        return None
    # Rounding drops the allowance for clock skew, which differs between issuers.
    days = round((certificate.not_valid_after_utc - certificate.not_valid_before_utc) / timedelta(days=1))
    return Terms(_hosts(certificate), timedelta(days=min(max(days, 1), CA_LIFETIME.days)))


def _read_certificate(directory: Path) -> x509.Certificate | None:
    try:
        return next(iter(chain.parse((directory / tls.CERTIFICATE_FILE).read_bytes())), None)
    except OSError:
        return None


def _hosts(certificate: x509.Certificate) -> list[str]:
    names = chain.alternative_names(certificate) or x509.SubjectAlternativeName([])
    return [str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]


def write_file(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically. Its permissions are never wider than `mode`. Raises ConfigurationError."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as private, Path(private, path.name).open("wb") as file:
            os.fchmod(file.fileno(), mode)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
            os.replace(file.name, path)
    except OSError as error:
        raise ConfigurationError(f"cannot write {path}: {error.strerror}") from None


def _create_authority(certificate_path: Path, key_path: Path) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), _subject(f"paxoskv CA {secrets.token_hex(4)}")
    certificate = _builder(name, key, CA_LIFETIME, is_ca=True).issuer_name(name).sign(key, hashes.SHA256())
    write_file(key_path, _encode_key(key), 0o600)
    write_file(certificate_path, certificate.public_bytes(_PEM), 0o644)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, lifetime: timedelta, is_ca: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + lifetime)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        if host and not set(host) & set(" :/,"):
            return x509.DNSName(host.encode("idna").decode())
    except UnicodeError:
        pass
    raise ConfigurationError(f"{host!r} is not a host name or IP address")


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
