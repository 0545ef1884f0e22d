"""Checks the certificates in the settings: when they expire, and whether they can be used.

A node closes a connection with an expired certificate without a message. So status, metrics and
alerts announce the date before.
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
    """A file with certificates, and the setting that names it. ``key``: None for an authority."""

    setting: str
    path: Path
    key: Path | None = None
    is_authority: bool = False

    @property
    def key_setting(self) -> str:
        """The setting that names ``key``."""
        return self.setting.replace("certificate-file", "key-file")


class CertificateExpiry(msgspec.Struct, frozen=True):
    """The time at which a certificate file expires. ``left_ms`` is negative after that."""

    setting: str
    path: str
    expires_at_ms: int
    left_ms: int


class CertificateFault(msgspec.Struct, frozen=True):
    """The reason why a node can't use the present files of a certificate."""

    setting: str
    reason: str


def certificate_files(config: Config) -> Iterator[CertificateFile]:
    """Yields the certificate files that the settings name."""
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
    """Returns the certificate whose end makes the file useless.

    A chain fails with the first certificate that expires. Of several authorities, one is enough:
    during a change, a file has the old one and the new one.

    Raises:
        OSError, ValueError: the file can't be read, or has no certificate in PEM form.
    """
    from cryptography import x509

    certificates = x509.load_pem_x509_certificates(read_utf8(file.path))
    choose = max if file.is_authority else min
    return choose(certificates, key=lambda each: each.not_valid_after_utc)


class CertificateReader:
    """Checks the certificate files of a node. Only changed files are read again."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._files = tuple(certificate_files(config))
        self._clock = clock
        self._known: dict[CertificateFile, tuple[FileStamp, int]] = {}
        self._checked: dict[CertificateFile, tuple[tuple[FileStamp, ...], str | None]] = {}

    def read(self) -> tuple[CertificateExpiry, ...]:
        """Returns the files that can be read. While a file is replaced, its last value counts."""
        now_ms = self._clock.now_ms()
        for file in self._files:
            try:
                (stamp,) = read_stamps((file.path,))
                if file not in self._known or self._known[file][0] != stamp:
                    until = read_deciding(file).not_valid_after_utc
                    self._known[file] = stamp, _to_ms(until)
            except (InvalidConfiguration, OSError, ValueError):
                continue  # connections go on with the previous certificate, too
        return tuple(
            CertificateExpiry(file.setting, str(file.path), until_ms, until_ms - now_ms)
            for file, (_, until_ms) in self._known.items()
        )

    def faults(self) -> tuple[CertificateFault, ...]:
        """Returns the certificates that can't be used with their keys."""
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
    """Returns why a certificate can't be used with its key, or None."""
    try:
        load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certificate, key)
    except InvalidConfiguration as error:
        return error.message
    return None


def _to_ms(moment: datetime) -> int:
    return int(moment.astimezone(UTC).timestamp() * 1000)
