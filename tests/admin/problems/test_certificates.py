"""Expiry of certificate files."""

import os
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace
from tests.cluster.transport.certificates import Authority

from perdure.admin.problems.certificates import CertificateReader
from perdure.core.clock import SystemClock
from perdure.node.config.model import Config


def read(reader: CertificateReader) -> dict[str, int]:
    """Returns the years in which the files expire."""
    return {
        each.setting: datetime.fromtimestamp(each.expires_at_ms / 1000, UTC).year
        for each in reader.read()
    }


def test_expiry_follows_replaced_files(tmp_path: Path) -> None:
    authority = Authority("ours")
    authority.last_year = 2031
    files = authority.issue(tmp_path, "node-1")
    plain = Config()
    settings = replace(
        plain.cluster,
        tls_certificate_file=files.certificate,
        tls_key_file=files.key,
        tls_authority_file=files.authority,
    )
    reader = CertificateReader(replace(plain, cluster=settings), SystemClock())
    known = {"cluster.tls-certificate-file": 2031, "cluster.tls-authority-file": 2120}
    assert read(reader) == known

    files.certificate.write_text("half a certific")
    assert read(reader) == known  # as for connections, the previous one counts
    files.certificate.unlink()
    assert read(reader) == known
    authority.last_year = 2041
    authority.issue(tmp_path, "node-1")
    os.utime(files.certificate, ns=(1, 1))
    assert read(reader) == {**known, "cluster.tls-certificate-file": 2041}


def test_chain_ends_with_first_and_authorities_with_last_certificate(tmp_path: Path) -> None:
    """While an authority is replaced, its file has the old one and the new one."""
    authority = Authority("new")
    authority.last_year = 2031
    files = authority.issue(tmp_path, "node-1")
    both = files.certificate.read_bytes() + files.authority.read_bytes()
    files.certificate.write_bytes(both)
    files.authority.write_bytes(both)
    plain = Config()
    settings = replace(
        plain.cluster, tls_certificate_file=files.certificate, tls_authority_file=files.authority
    )
    reader = CertificateReader(replace(plain, cluster=settings), SystemClock())
    assert read(reader) == {
        "cluster.tls-certificate-file": 2031,
        "cluster.tls-authority-file": 2120,
    }


def test_pair_that_does_not_fit_is_a_fault(tmp_path: Path) -> None:
    authority = Authority("ours")
    files, other = (authority.issue(tmp_path / name, "node-1") for name in "ab")
    plain = Config()
    settings = replace(plain.tls, certificate_file=files.certificate, key_file=files.key)
    reader = CertificateReader(replace(plain, tls=settings), SystemClock())
    assert reader.faults() == ()
    away = files.key.rename(tmp_path / "away")
    (fault,) = reader.faults()
    assert (fault.setting, "No such file" in fault.reason) == ("tls.certificate-file", True)
    other.key.rename(files.key)
    (fault,) = reader.faults()
    assert "KEY_VALUES_MISMATCH" in fault.reason
    away.rename(files.key)
    assert reader.faults() == ()


def test_node_without_certificates() -> None:
    reader = CertificateReader(Config(), SystemClock())
    assert (reader.read(), reader.faults()) == ((), ())
