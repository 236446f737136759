"""Reads names and validity periods from PEM certificates. OpenSSL, not this module, decides what is trusted.

`cryptography` is stricter than OpenSSL, and parses names and extensions only when they are read. Any read may fail.
"""

import contextlib
import re
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from paxoskv.wire.security import tls

_PEM_BLOCK: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
PARSE_ERRORS: Final = (
    ValueError,
    TypeError,
    KeyError,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)


def parse(pem: bytes) -> list[x509.Certificate]:
    """Return a file's certificates. Malformed ones are skipped, because OpenSSL tolerates some in CA bundles."""
    certificates = []
    for block in _PEM_BLOCK.findall(pem):
        with contextlib.suppress(*PARSE_ERRORS):
            certificates.append(x509.load_pem_x509_certificate(block))
    return certificates


def parse_first(pem: bytes) -> x509.Certificate:
    """Return a file's first certificate. Raises one of PARSE_ERRORS."""
    return x509.load_pem_x509_certificate(pem)


def alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName | None:
    """Return the subject alternative names, or None if the extensions cannot be parsed."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])
    except PARSE_ERRORS:
        return None


def uris(certificate: x509.Certificate) -> list[str] | None:
    """Return the URIs among the subject alternative names, or None if they are unknown."""
    names = alternative_names(certificate)
    return None if names is None else names.get_values_for_type(x509.UniformResourceIdentifier)


def has_root(certificate: x509.Certificate, trusted: Sequence[x509.Certificate]) -> bool:
    """Whether the certificate is self-signed, or leads to one of `trusted` that is."""
    rest = [each for each in trusted if each != certificate]
    return _has_signed(certificate, certificate) or any(
        _has_signed(each, certificate) and has_root(each, rest) for each in rest
    )


def warning_date(certificate: x509.Certificate) -> datetime:
    """Return from when a certificate counts as expiring.

    Automatic renewal usually replaces a certificate when a third of its lifetime is left, so the warning comes later.
    """
    end = certificate.not_valid_after_utc
    return end - min(timedelta(days=tls.WARNING_DAYS_MAX), abs(end - certificate.not_valid_before_utc) / 4)


def valid_until(
    certificate: x509.Certificate,
    intermediates: Sequence[x509.Certificate],
    trusted: Sequence[x509.Certificate],
    end_of: Callable[[x509.Certificate], datetime] = lambda each: each.not_valid_after_utc,
) -> datetime:
    """Return when the first certificate on the path to a root expires. Of several paths, the longest-lived counts."""
    end = end_of(certificate)
    if _has_signed(certificate, certificate):
        return end
    for candidates in (trusted, intermediates):  # OpenSSL also prefers a trusted issuer.
        if issuers := [each for each in candidates if _has_signed(each, certificate)]:
            # No issuer is used twice, so CAs that have signed each other cannot cause a loop.
            others, roots = [[each for each in group if each not in issuers] for group in (intermediates, trusted)]
            return min(end, max(valid_until(issuer, others, roots, end_of) for issuer in issuers))
    return end


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:  # The names differ, or the signature cannot be checked here.
        with contextlib.suppress(*PARSE_ERRORS):
            return certificate.issuer == issuer.subject
        return False
    return True
