"""Official clients and the ``restate`` command line over TLS, with a private authority."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import restate
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import SDK_VARIANTS, Services, use_ingress_client

from perdure.cli.security.private_authority import issue, make_authority

pytestmark = [pytest.mark.slow, pytest.mark.differs("settings")]
VARIANT = replace(SDK_VARIANTS[0], label="Tls")


@pytest.fixture(scope="module")
def authority_file(suite_directory: Path) -> Path:
    return suite_directory / "authority.pem"


@pytest.fixture(scope="module")
def server(suite_directory: Path, authority_file: Path) -> Iterator[Server]:
    """A server that takes requests with and without TLS."""
    now = datetime.now(UTC)
    authority = make_authority(now)
    made = issue(authority, ["127.0.0.1"], now, 1)
    certificate, key = suite_directory / "certificate.pem", suite_directory / "key.pem"
    authority_file.write_bytes(authority.certificate)
    certificate.write_bytes(made.certificate)
    key.write_bytes(made.key)
    settings = {
        "PERDURE_TLS__CERTIFICATE_FILE": str(certificate),
        "PERDURE_TLS__KEY_FILE": str(key),
    }
    server = Server(suite_directory / "tls-server", settings=settings)
    server.start()
    yield server
    server.kill()


@pytest.fixture(scope="module")
def services(server: Server, suite_directory: Path, authority_file: Path) -> Iterator[Services]:
    """Services that the ``restate`` command has registered."""
    home = suite_directory / "tls-cli"
    home.mkdir()
    admin_url = server.admin.url.replace("http:", "https:")
    variables = {"RESTATE_ADMIN_URL": admin_url, "SSL_CERT_FILE": str(authority_file)}
    command_line = CommandLine(server, home, variables)
    services = Services(VARIANT, suite_directory)
    services.start()
    try:
        command_line.run("deployments", "register", services.uri)
        yield services
    finally:
        services.process.kill()


def ingress_url(server: Server) -> str:
    return server.ingress.url.replace("http:", "https:")


@pytest.mark.usefixtures("services")
def test_python_client(
    server: Server, authority_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(authority_file))

    async def call() -> bytes:
        async with restate.create_client(ingress_url(server)) as client:
            headers = {"content-type": "application/json"}
            name = f"{VARIANT.prefix}Basics"
            return await client.generic_call(name, "greet", b'"you"', headers=headers)

    assert json.loads(asyncio.run(call())) == "hello you"


@pytest.mark.usefixtures("services")
def test_typescript_client(server: Server, authority_file: Path) -> None:
    trusted = {"NODE_EXTRA_CA_CERTS": str(authority_file)}
    results = use_ingress_client(VARIANT, ingress_url(server), "tls", **trusted)
    assert results["greeting"] == "hello you"
