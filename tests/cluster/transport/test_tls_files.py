"""Certificates and keys as people save them."""

import ssl
from pathlib import Path

import pytest
from tests.cluster.transport.certificates import Authority

from perdure.core.errors import InvalidConfiguration


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_with_byte_order_mark_are_loaded(tmp_path: Path, encoding: str) -> None:
    files = Authority("ours").issue(tmp_path, "node-1")
    for file in (files.certificate, files.key, files.authority):
        file.write_text(file.read_text(), encoding=encoding, newline="\r\n")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files.load(context)
    assert len(context.get_ca_certs()) == 1


def test_key_of_another_certificate_is_refused(tmp_path: Path) -> None:
    """The listener would fail without a reason."""
    authority = Authority("ours")
    files, other = (authority.issue(tmp_path / name, "node-1") for name in "ab")
    files.key.write_bytes(other.key.read_bytes())
    with pytest.raises(InvalidConfiguration, match=r"can't be used with the key .*MISMATCH"):
        files.check()
