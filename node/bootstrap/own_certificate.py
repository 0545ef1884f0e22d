"""Diagnoses problems with this node's own TLS certificate.

Peers silently close the connection when they don't trust a certificate, so only the certificate's
owner can report what is wrong.
"""

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from perdure.cluster.transport.authentication import TlsFiles
from perdure.core.text_files import read_utf8

if TYPE_CHECKING:  # imported only by nodes that have certificates
    from cryptography import x509


def find_certificate_fault(files: TlsFiles, now_ms: int) -> str | None:
    """Returns the reason why peers would reject this node's certificate.

    Returns None if no problem is found. Unreadable files also give None, because the transport
    reports them.
    """
    try:
        chain = read_certificates(files.certificate)
        authorities = read_certificates(files.authority)
    except (OSError, ValueError):
        return None  # the transport reports it
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    for certificate in chain:
        if certificate.not_valid_after_utc <= now:
            until = f"{certificate.not_valid_after_utc:%Y-%m-%d}"
            return f"this node's certificate {files.certificate} expired on {until}: renew it"
        if certificate.not_valid_before_utc > now:
            since = f"{certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
            return (
                f"this node's certificate {files.certificate} is not valid before {since}: check "
                "this machine's clock"
            )
    if not is_signed(chain, authorities):
        return (
            f"this node's certificate {files.certificate} isn't signed by {files.authority}, so "
            "other nodes reject it: have it signed by the cluster's certificate authority"
        )
    return None


def read_certificates(path: Path) -> "list[x509.Certificate]":
    """Returns the certificates in a PEM file.

    Raises:
        OSError, ValueError: The file can't be read, or has no certificate in PEM form.
    """
    from cryptography import x509

    return x509.load_pem_x509_certificates(read_utf8(path))


def is_signed(chain: "list[x509.Certificate]", authorities: "list[x509.Certificate]") -> bool:
    """Returns whether the leaf certificate chains up to one of the trusted authorities."""
    return _is_trusted(chain[0], chain[1:], authorities)


def _is_trusted(
    signed: "x509.Certificate",
    between: "list[x509.Certificate]",
    trusted: "list[x509.Certificate]",
) -> bool:
    if signed in trusted or any(_has_signed(issuer, signed) for issuer in trusted):
        return True
    return any(
        _has_signed(issuer, signed)
        and _is_trusted(issuer, [each for each in between if each != issuer], trusted)
        for issuer in between
    )


def _has_signed(issuer: "x509.Certificate", signed: "x509.Certificate") -> bool:
    from cryptography.exceptions import InvalidSignature

    try:
        signed.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True
