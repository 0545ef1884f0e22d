"""With a certificate, other machines can send credentials only over TLS."""

import json
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace
from tests.access.conftest import KEYS, access_file, bearer
from tests.admin.api.running_node import RunningNode, request
from tests.cluster.transport.certificates import Authority

from perdure.access import authenticator
from perdure.access.plaintext import is_plaintext_from_elsewhere
from perdure.node.config.enums import MetricsAccess
from perdure.node.config.model import AuthConfig, Config
from perdure.node.config.tls_settings import TlsConfig


class _Connection(dict[str, object]):
    get_extra_info = dict[str, object].get


@pytest.mark.parametrize(
    ("peer", "own", "has_tls", "is_exposed"),
    [
        (("192.0.2.2", 1), ("192.0.2.1", 2), False, True),
        (("2001:db8::2", 1, 0, 0), ("2001:db8::1", 2, 0, 0), False, True),
        (("::ffff:192.0.2.2", 1, 0, 0), ("::ffff:192.0.2.1", 2, 0, 0), False, True),
        (("192.0.2.2", 1), ("192.0.2.1", 2), True, False),
        (("192.0.2.1", 1), ("192.0.2.1", 2), False, False),
        (("127.0.0.1", 1), ("127.0.0.2", 2), False, False),
        (("::ffff:127.0.0.1", 1, 0, 0), ("::ffff:127.0.0.2", 2, 0, 0), False, False),
        ("", "/data/admin.sock", False, False),
        (None, None, False, False),
    ],
)
def test_only_other_machines_need_tls(peer, own, has_tls: bool, is_exposed: bool) -> None:
    connection = _Connection(peername=peer, sockname=own, ssl_object=has_tls or None)
    assert is_plaintext_from_elsewhere(cast(Any, connection)) == is_exposed


@pytest.mark.slow
@pytest.mark.parametrize(("has_tls", "required"), [(True, None), (True, False), (False, None)])
def test_every_port_refuses_keys_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls: bool, required: bool | None
) -> None:
    monkeypatch.setattr(authenticator, "is_plaintext_from_elsewhere", lambda _: True)
    files = Authority("us").issue(tmp_path, "localhost", "localhost")
    tls = TlsConfig(certificate_file=files.certificate, key_file=files.key, required=required)
    (tmp_path / "access.toml").write_text(access_file())

    def configure(config: Config) -> Config:
        auth = AuthConfig(access_file=tmp_path / "access.toml")
        config = replace(config, auth=auth, metrics_access=MetricsAccess.CLOSED)
        return replace(config, tls=tls) if has_tls else config

    node = RunningNode(tmp_path / "data", configure=configure)
    node.start()
    try:
        urls = (node.ingress_url, node.admin_url, node.node_url)
        ingress, admin, metrics = (url.replace("https:", "http:") for url in urls)
        sign_in = json.dumps({"key": KEYS["admin"]}).encode()
        responses = [
            request(ingress, "POST", "/Shop/buy", b"", bearer("admin")),
            request(ingress, "GET", "/perdure/connect/hash-seed", b"", bearer("admin")),
            request(admin, "GET", "/services", b"", bearer("admin")),
            request(metrics, "GET", "/metrics", b"", bearer("admin")),
            request(
                admin, "POST", "/perdure/session", sign_in, {"content-type": "application/json"}
            ),
        ]
        for_handler = request(ingress, "POST", "/Shop/buy", b"", {"authorization": "Bearer own"})
    finally:
        node.stop()
    assert for_handler.status == 404
    if has_tls and required is None:
        for response in responses:
            assert response.status == 401
            assert b"AUTH0007" in response.body and b"PERDURE_TLS__REQUIRED=false" in response.body
    else:
        assert [response.status for response in responses] == [404, 200, 200, 200, 204]
