"""Monitors the configured TLS certificates for expiry and unusable files.

Connections that use an expired certificate are closed without an explanation, so the status,
metrics and alerts report expiry dates in advance.
"""

import ssl
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import InvalidConfiguration
from perdure.core.text_files import read_utf8
from perdure.node.config.model import Config
from perdure.web.tls_files import FileStamp, load_pair, read_stamps

if TYPE_CHECKING:  # imported only by nodes that have certificates
    from cryptography import x509


class CertificateFile(msgspec.Struct, frozen=True):
    """A certificate file, and the setting that refers to it."""

    setting: str
    path: Path
    # The private key file, or None for a certificate authority.
    key: Path | None = None
    is_authority: bool = False

    @property
    def key_setting(self) -> str:
        """The name of the setting for the private key file."""
        return self.setting.replace("certificate-file", "key-file")


class CertificateExpiry(msgspec.Struct, frozen=True):
    """A certificate file's expiry time. ``left_ms`` is negative once it has expired."""

    setting: str
    path: str
    expires_at_ms: int
    left_ms: int


class CertificateFault(msgspec.Struct, frozen=True):
    """A certificate that can't be loaded with its private key. ``reason`` is the error message."""

    setting: str
    reason: str


def certificate_files(config: Config) -> Iterator[CertificateFile]:
    """Yields all configured certificate files."""
    cluster, etcd, invoker = config.cluster, config.etcd, config.invoker
    for setting, path, key in (
        ("tls.certificate-file", config.tls.certificate_file, config.tls.key_file),
        ("cluster.tls-certificate-file", cluster.tls_certificate_file, cluster.tls_key_file),
        ("etcd.tls-certificate-file", etcd.tls_certificate_file, etcd.tls_key_file),
        ("invoker.tls-certificate-file", invoker.tls_certificate_file, invoker.tls_key_file),
    ):
        if path is not None:
            yield CertificateFile(setting, path, key)
    for setting, path in (
        ("tls.client-authority-file", config.tls.client_authority_file),
        ("cluster.tls-authority-file", cluster.tls_authority_file),
        ("etcd.tls-authority-file", etcd.tls_authority_file),
        ("invoker.tls-authority-file", invoker.tls_authority_file),
    ):
        if path is not None:
            yield CertificateFile(setting, path, is_authority=True)


def read_deciding(file: CertificateFile) -> "x509.Certificate":
    """Returns the certificate that determines when the file expires.

    A chain becomes invalid as soon as any of its certificates expires. A CA bundle remains usable
    until the last one does, because it contains both the old and the new CA during a rotation.

    Raises:
        OSError, ValueError: The file is unreadable, or contains no PEM certificate.
    """
    from cryptography import x509

    certificates = x509.load_pem_x509_certificates(read_utf8(file.path))
    choose = max if file.is_authority else min
    return choose(certificates, key=lambda each: each.not_valid_after_utc)


class CertificateReader:
    """Checks a node's certificate files, rereading them only when they change."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._files = tuple(certificate_files(config))
        self._clock = clock
        self._known: dict[CertificateFile, tuple[FileStamp, int]] = {}
        self._checked: dict[CertificateFile, tuple[tuple[FileStamp, ...], str | None]] = {}

    def read(self) -> tuple[CertificateExpiry, ...]:
        """Returns when each certificate file expires.

        If a file has become unreadable, its last known expiry time is used.
        """
        now_ms = self._clock.now_ms()
        for file in self._files:
            try:
                (stamp,) = read_stamps((file.path,))
                if file not in self._known or self._known[file][0] != stamp:
                    until = read_deciding(file).not_valid_after_utc
                    self._known[file] = stamp, _to_ms(until)
            except (InvalidConfiguration, OSError, ValueError):
                continue  # connections also keep using the previous certificate
        return tuple(
            CertificateExpiry(file.setting, str(file.path), until_ms, until_ms - now_ms)
            for file, (_, until_ms) in self._known.items()
        )

    def faults(self) -> tuple[CertificateFault, ...]:
        """Returns a fault for each certificate that can't be loaded with its private key."""
        faults = ((file.setting, self._find_fault(file)) for file in self._files)
        return tuple(
            CertificateFault(name, reason) for name, reason in faults if reason is not None
        )

    def _find_fault(self, file: CertificateFile) -> str | None:
        if file.key is None:
            return None
        try:
            stamps = read_stamps((file.path, file.key))
            if file not in self._checked or self._checked[file][0] != stamps:
                self._checked[file] = stamps, _try_pair(file.path, file.key)
        except InvalidConfiguration as error:  # a file is missing
            return error.message
        return self._checked[file][1]


def _try_pair(certificate: Path, key: Path) -> str | None:
    """Tries to load a certificate and its key. Returns the error message, or None on success."""
    try:
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate, key)
    except InvalidConfiguration as error:
        return error.message
    return None


def _to_ms(moment: datetime) -> int:
    return int(moment.astimezone(UTC).timestamp() * 1000)
