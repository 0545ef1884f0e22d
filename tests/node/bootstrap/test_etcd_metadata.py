"""Settings for etcd: which of them belong together, and the files that they name."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from perdure.core.errors import InvalidConfiguration
from perdure.node.bootstrap.etcd_metadata import read_settings
from perdure.node.config.resolution import resolve

_HERE = {"PERDURE_ETCD__ENDPOINTS": "127.0.0.1:2379"}


def settings(environment: Mapping[str, str]) -> object:
    return read_settings(resolve(None, {**_HERE, **environment}, {}).config)


def test_default_prefix_has_cluster_name() -> None:
    config = resolve(None, {**_HERE, "PERDURE_CLUSTER_NAME": "shop"}, {}).config
    assert read_settings(config).prefix == "perdure/shop/"


def test_password_and_certificate_files_are_read(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret\n", encoding="utf-8-sig")
    (tmp_path / "ca").write_bytes(b"pem")
    environment = {
        "PERDURE_ETCD__USER": "me",
        "PERDURE_ETCD__PASSWORD_FILE": str(tmp_path / "password"),
        "PERDURE_ETCD__TLS_AUTHORITY_FILE": str(tmp_path / "ca"),
        "PERDURE_ETCD__PREFIX": "mine/",
    }
    found = read_settings(resolve(None, {**_HERE, **environment}, {}).config)
    assert found.password is not None
    assert (found.user, found.password.reveal(), found.prefix) == ("me", "secret", "mine/")
    assert (found.authority, found.certificate, found.key) == (b"pem", None, None)


@pytest.mark.parametrize(
    ("environment", "word"),
    [
        ({"PERDURE_CLUSTER__MEMBERS": "n1=127.0.0.1:5123"}, "mutually exclusive"),
        ({"PERDURE_ETCD__USER": "me"}, "password-file"),
        ({"PERDURE_ETCD__PASSWORD_FILE": "/tmp/x"}, "etcd.user"),
        ({"PERDURE_ETCD__TLS_KEY_FILE": "/tmp/x"}, "tls-certificate-file"),
        (
            {"PERDURE_ETCD__TLS_KEY_FILE": "/x", "PERDURE_ETCD__TLS_CERTIFICATE_FILE": "/x"},
            "not encrypted",
        ),
        ({"PERDURE_ETCD__TLS_AUTHORITY_FILE": "/nowhere/ca.pem"}, "can't be read"),
    ],
)
def test_contradicting_settings_are_rejected(environment: Mapping[str, str], word: str) -> None:
    with pytest.raises(InvalidConfiguration, match=word):
        settings(environment)
