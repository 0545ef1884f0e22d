"""Checks the validity periods, private keys and CA signatures of TLS certificates."""

import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)

from perdure.admin.problems.certificates import CertificateFile, certificate_files, read_deciding
from perdure.cli.operations.diagnostics.findings import Finding, Level, ok
from perdure.core.clock import Clock
from perdure.core.limits import CERTIFICATE_EXPIRY_DAYS
from perdure.core.text_files import read_utf8
from perdure.node.bootstrap.own_certificate import is_signed, read_certificates
from perdure.node.config.model import Config

_DAY_S = 86_400


def check_certificates(config: Config, clock: Clock) -> Iterator[Finding]:
    """Checks the configured certificates' validity periods, private keys and CA signatures."""
    cluster = config.cluster
    now = datetime.fromtimestamp(clock.now_ms() / 1000, UTC)
    for file in certificate_files(config):
        yield from _check_dates(file, now)
        if file.key is not None:
            yield from _check_pair(f"{file.key_setting} {file.key}", file.path, file.key)
    if cluster.tls_certificate_file is not None and cluster.tls_authority_file is not None:
        yield from _check_signed(cluster.tls_certificate_file, cluster.tls_authority_file)


def _check_dates(file: CertificateFile, now: datetime) -> Iterator[Finding]:
    where = f"{file.setting} {file.path}"
    try:
        first = read_deciding(file)
    except (OSError, ValueError) as error:
        yield _unreadable(where, error)
        return
    name = first.subject.rfc4514_string() or "a certificate without a name"
    left = (first.not_valid_after_utc - now).total_seconds()
    until = f"{first.not_valid_after_utc:%Y-%m-%d}"
    renew = "renew the certificate; nodes reload it without a restart"
    if left <= 0:
        what = f"{name} expired on {until}"
        yield Finding(Level.CRITICAL, "certificates", what, where, renew)
    elif left < CERTIFICATE_EXPIRY_DAYS * _DAY_S:
        what = f"{name} expires on {until}, in {int(left // _DAY_S)} days"
        yield Finding(Level.WARNING, "certificates", what, where, renew)
    elif first.not_valid_before_utc > now:
        what = f"{name} is not valid before {first.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        advice = "check this machine's clock"
        yield Finding(Level.CRITICAL, "certificates", what, where, advice)
    else:
        yield ok("certificates", f"{name} is valid until {until}", where)


def _check_pair(where: str, certificate: Path, key_file: Path) -> Iterator[Finding]:
    try:
        first = x509.load_pem_x509_certificates(read_utf8(certificate))[0]
    except (OSError, ValueError):
        return  # reported by _check_dates
    try:
        key = load_pem_private_key(read_utf8(key_file), None)
    except (OSError, ValueError, TypeError, ssl.SSLError) as error:
        yield _unreadable(where, error)
        return
    form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if key.public_key().public_bytes(*form) != first.public_key().public_bytes(*form):
        yield Finding(
            Level.CRITICAL,
            "certificates",
            "the private key doesn't match the certificate",
            where,
            f"use the private key that belongs to {certificate}",
        )


def _check_signed(certificate: Path, authority: Path) -> Iterator[Finding]:
    """Reports a certificate that wasn't signed by the cluster's CA.

    This problem is otherwise hard to diagnose, because nodes drop untrusted peers silently.
    """
    try:
        is_trusted = is_signed(read_certificates(certificate), read_certificates(authority))
    except (OSError, ValueError):
        return  # reported by _check_dates
    if not is_trusted:
        yield Finding(
            Level.CRITICAL,
            "certificates",
            f"the certificate isn't signed by {authority}, so other nodes will reject "
            "connections from this node",
            f"cluster.tls-certificate-file {certificate}",
            "have the cluster's certificate authority sign it, and append any intermediate "
            "certificates to the file",
        )


def _unreadable(where: str, error: Exception) -> Finding:
    reason = getattr(error, "strerror", None) or str(error)
    what = f"the file can't be read: {reason}"
    return Finding(
        Level.CRITICAL, "certificates", what, where, "set the path to a readable PEM file"
    )
