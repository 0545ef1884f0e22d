"""``perdure cluster certificate``: nodes accept the certificate that it makes."""

import ssl
from pathlib import Path

from tests.cli.terminal import Terminal
from tests.cli.tls_handshake import connect

from perdure.cli import exit_codes
from perdure.cluster.transport.authentication import make_context
from perdure.cluster.transport.certificates import make_certificates

_SECRET = "a secret of the whole cluster"


def test_node_accepts_the_made_certificate(terminal: Terminal, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text(_SECRET)
    command = ("cluster", "certificate", "--set", f"cluster.secret-file={secret}")
    made = terminal.type(
        *command, "--cluster-name", "shop", "--out", str(tmp_path / "made"), "--json"
    )
    assert made.code == 0, made.err
    client = ssl.create_default_context(cafile=made.json["authority"])
    client.load_cert_chain(made.json["certificate"], made.json["key"])
    node = make_certificates("shop", _SECRET.encode())
    session = connect(client, make_context(node, ssl.PROTOCOL_TLS_SERVER), made.json["server_name"])
    assert session.version() == "TLSv1.3"
    assert session.getpeercert()


def test_certificate_needs_a_secret(terminal: Terminal, tmp_path: Path) -> None:
    done = terminal.type("cluster", "certificate", "--out", str(tmp_path))
    assert done.code == exit_codes.CONFIGURATION
    assert "cluster.secret-file is not set" in done.err
    assert list(tmp_path.iterdir()) == []
