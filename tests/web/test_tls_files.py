"""The certificate of a server, whose files are replaced while it is in use."""

import os
import ssl
from pathlib import Path

import pytest
from tests.cluster.transport.certificates import Authority

from perdure.core.errors import InvalidConfiguration
from perdure.web.tls_files import certificate_of_server


def _name_shown(server: ssl.SSLContext, authority: Path) -> str:
    """Returns the name in the certificate that a new client sees."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    trusting = ssl.create_default_context(cafile=authority)
    trusting.check_hostname = False
    client = trusting.wrap_bio(to_client, to_server)
    for side in [client, server.wrap_bio(to_server, to_client, server_side=True)] * 3:
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    found = client.getpeercert()
    assert found is not None
    return str(found["subjectAltName"][0][1])


def test_new_connections_use_replaced_files(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority("ours")
    files = authority.issue(tmp_path / "a", "node", "old.example")
    certificate = certificate_of_server(files.certificate, files.key)
    assert _name_shown(certificate.get(), files.authority) == "old.example"
    other = authority.issue(tmp_path / "b", "node", "new.example")
    os.replace(other.certificate, files.certificate)  # the key is still the old one
    for _ in range(2):
        assert _name_shown(certificate.get(), files.authority) == "old.example"
    assert [record.message for record in caplog.records] == ["tls.files.refused"]
    os.replace(other.key, files.key)
    assert _name_shown(certificate.get(), files.authority) == "new.example"


def test_file_that_is_missing_for_a_while(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path, "node", "node.example")
    certificate = certificate_of_server(files.certificate, files.key)
    context = certificate.get()
    away = files.key.rename(tmp_path / "away")
    assert certificate.get() is context
    away.rename(files.key)
    assert certificate.get() is context


def test_first_files_have_to_be_usable(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path, "node")
    with pytest.raises(InvalidConfiguration, match="contains no private key"):
        certificate_of_server(files.certificate, files.certificate).get()


def test_versions_before_tls_1_2_are_refused(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path, "node")
    context = certificate_of_server(files.certificate, files.key).get()
    assert context.minimum_version >= ssl.TLSVersion.TLSv1_2
