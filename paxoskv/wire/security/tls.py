"""TLS contexts, peer identities and explanations of failed handshakes.

A node's certificate directory has the layout of a Kubernetes TLS secret. The certificate names its cluster and node in
URI subject alternative names: by id, or by peer address for a node that gets its id only when it joins.
"""

import os
import ssl
from pathlib import Path
from typing import Final, NoReturn
from urllib.parse import quote

from paxoskv.core.errors import ConfigurationError

CA_FILE: Final = "ca.crt"
CERTIFICATE_FILE: Final = "tls.crt"
KEY_FILE: Final = "tls.key"

# By OpenSSL's X509_V_ERR code.
_VERIFICATION_CAUSES: Final = {
    9: "its certificate is not valid yet; check the clocks",
    10: "its certificate has expired; renew it with `paxoskv certs`",
    **dict.fromkeys((2, 7, 18, 19, 20, 21), "its certificate is not signed by the trusted CA; check the CA file"),
    **dict.fromkeys((62, 64), "its certificate is not valid for this host name; use a name that it lists"),
}
_CAUSES: Final = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it reports that our certificate has expired; renew it with `paxoskv certs`",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it rejects our certificate; check the host names and the clocks",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not trust the CA that signed our certificate",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it presented no certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a node certificate, so this is probably a peer port",
    **dict.fromkeys(
        ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"),
        "it answers in plain text; enable TLS on both sides or neither",
    ),
}


def node_uri(cluster: str, node: int) -> str:
    """Return the name that binds a certificate to a node id."""
    return f"{cluster_uri(cluster)}node/{node}"


def address_uri(cluster: str, address: str) -> str:
    """Return the name that binds a certificate to the member at a peer address."""
    return f"{cluster_uri(cluster)}peer/{quote(address, safe=':')}"


def cluster_uri(cluster: str) -> str:
    """Return the common prefix of a cluster's certificate names."""
    return f"paxoskv://cluster/{quote(cluster, safe='')}/"


def client_context(ca: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Return a context that trusts this CA file, or the system's CAs. Raises ConfigurationError."""
    if ca is None:
        return ssl.create_default_context()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _trust(context, ca)
    return context


class NodeContexts:
    """The contexts built from one certificate directory. Raises ConfigurationError."""

    def __init__(self, directory: Path) -> None:
        self.client_port = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.peer_port = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.dial = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.dial.check_hostname = False  # Peers are identified by URI, which also works through a proxy.
        for context in (self.peer_port, self.dial):
            context.verify_mode = ssl.CERT_REQUIRED
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            _trust(context, directory / CA_FILE)
        for context in (self.client_port, self.peer_port, self.dial):
            context.options |= ssl.OP_NO_RENEGOTIATION
            _present(context, directory / CERTIFICATE_FILE, directory / KEY_FILE)
        self.peer_port.num_tickets = 0  # A resumed session would skip certificate verification.


def _trust(context: ssl.SSLContext, ca: str | os.PathLike[str]) -> None:
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        reason = "it is not a PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(f"cannot load the CA certificate {ca}: {reason}") from None


def _present(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    def refuse_to_prompt() -> NoReturn:
        raise ConfigurationError(f"the key {key} is encrypted; store it without a passphrase")

    try:
        context.load_cert_chain(certificate, key, refuse_to_prompt)
    except OSError as error:
        reason = "they are not a matching pair of PEM files" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(f"cannot load the certificate {certificate} and key {key}: {reason}") from None


def explain_failure(error: OSError) -> str:
    """Name the cause of a TLS failure. "It" is the other side."""
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = _VERIFICATION_CAUSES.get(error.verify_code, f"its certificate is invalid: {error.verify_message}")
    elif reason := getattr(error, "reason", None):
        cause = _CAUSES.get(reason, reason.lower().replace("_", " "))
    else:
        cause = error.strerror or str(error) or "it closed the connection during the handshake"
    return f"TLS failed: {cause}"
