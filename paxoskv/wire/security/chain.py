"""Reads names and validity periods from PEM certificates. OpenSSL, not this module, decides what is trusted."""

import contextlib
import re
from collections.abc import Sequence
from datetime import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

_PEM_BLOCK: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")


def parse(pem: bytes) -> list[x509.Certificate]:
    """Return a file's certificates. Malformed ones are skipped, because OpenSSL tolerates some in CA bundles."""
    certificates = []
    for block in _PEM_BLOCK.findall(pem):
        with contextlib.suppress(ValueError, x509.InvalidVersion):
            certificates.append(x509.load_pem_x509_certificate(block))
    return certificates


def alternative_names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    """Return the subject alternative names, which are empty if the extension is missing or malformed."""
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return x509.SubjectAlternativeName([])


def uris(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the subject alternative names."""
    return alternative_names(certificate).get_values_for_type(x509.UniformResourceIdentifier)


def valid_until(
    certificate: x509.Certificate, intermediates: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]
) -> datetime:
    """Return when the first certificate on the path to a root expires. Of several paths, the longest-lived counts."""
    end = certificate.not_valid_after_utc
    if certificate.issuer == certificate.subject and _has_signed(certificate, certificate):
        return end
    for candidates in (trusted, intermediates):  # OpenSSL also prefers a trusted issuer.
        if issuers := [each for each in candidates if _has_signed(each, certificate)]:
            # No issuer is used twice, so CAs that have signed each other cannot cause a loop.
            rest = [[each for each in group if each not in issuers] for group in (intermediates, trusted)]
            return min(end, max(valid_until(issuer, *rest) for issuer in issuers))
    return end


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except (ValueError, TypeError, UnsupportedAlgorithm):  # The names differ, or the signature cannot be checked here.
        return certificate.issuer == issuer.subject
    return True
