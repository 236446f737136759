"""The client's TLS context, peer identities and explanations of failed handshakes.

A node's certificate directory has the layout of a Kubernetes TLS secret. The certificate names its cluster and node in
URI subject alternative names: by id, or by peer address for a node that gets its id only when it joins.
"""

import os
import ssl
from typing import Final
from urllib.parse import quote

from paxoskv.core.errors import ConfigurationError

CA_FILE: Final = "ca.crt"
CERTIFICATE_FILE: Final = "tls.crt"
KEY_FILE: Final = "tls.key"
WARNING_DAYS_MAX: Final = 30
"""How early a node warns that a long-lived certificate expires."""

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
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        reason = "it is not a PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise ConfigurationError(f"cannot load the CA certificate {ca}: {reason}") from None
    return context


def explain_failure(error: OSError) -> str:
    """Name the cause of a TLS failure. "It" is the other side."""
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = _VERIFICATION_CAUSES.get(error.verify_code, f"its certificate is invalid: {error.verify_message}")
    elif reason := getattr(error, "reason", None):
        cause = _CAUSES.get(reason, reason.lower().replace("_", " "))
    else:
        cause = error.strerror or str(error) or "it closed the connection during the handshake"
    return f"TLS failed: {cause}"
