"""Official clients and the ``restate`` command line with API keys, at closed ports."""

import asyncio
import json
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import restate
from restate.client_types import HttpError
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import SDK_VARIANTS, Services, use_ingress_client

from perdure.access.keys import digest_of, format_digest, make_key

pytestmark = [pytest.mark.slow, pytest.mark.differs("api-keys")]
VARIANT = replace(SDK_VARIANTS[0], label="Closed")
KEYS = {
    role: make_key(number)
    for number, role in enumerate(("caller", "deployer", "operator", "admin"))
}


@pytest.fixture(scope="module")
def server(suite_directory: Path) -> Iterator[Server]:
    """A server that serves only callers with a key."""
    file = suite_directory / "access.toml"
    file.write_text(
        "\n".join(
            f'[keys.{role}]\ndigest = "{format_digest(digest_of(key))}"\nrole = "{role}"'
            for role, key in KEYS.items()
        )
    )
    settings = {"PERDURE_AUTH__ACCESS_FILE": str(file)}
    server = Server(suite_directory / "closed-server", settings=settings)
    server.start()
    closing = urllib.request.Request(
        f"{server.admin.url}/perdure/access",
        b'{"ingress": "closed", "admin": "closed"}',
        {"content-type": "application/json"},
        method="PATCH",
    )
    try:
        with urllib.request.urlopen(closing) as response:
            assert response.status == 200
        yield server
    finally:
        server.kill()


def command_line(server: Server, home: Path, token: str) -> CommandLine:
    home.mkdir(exist_ok=True)
    return CommandLine(server, home, {"RESTATE_AUTH_TOKEN": token})


@pytest.fixture(scope="module")
def services(server: Server, suite_directory: Path) -> Iterator[Services]:
    """Services that the ``restate`` command has registered."""
    services = Services(VARIANT, suite_directory)
    services.start()
    try:
        deployer = command_line(server, suite_directory / "deployer", KEYS["deployer"])
        deployer.run("deployments", "register", services.uri)
        yield services
    finally:
        services.process.kill()


def test_command_line_needs_a_key(server: Server, services: Services, tmp_path: Path) -> None:
    name = f"{VARIANT.prefix}Basics"
    assert name in command_line(server, tmp_path, KEYS["operator"]).run("services", "list").text
    assert name in command_line(server, tmp_path, KEYS["deployer"]).run("services", "list").text
    for token in ("", KEYS["caller"]):
        refused = command_line(server, tmp_path, token).run_unchecked("services", "list")
        assert refused.exit_code != 0
        assert name not in refused.text


@pytest.mark.usefixtures("services")
def test_python_client(server: Server) -> None:
    async def call(headers: dict[str, str]) -> bytes:
        async with restate.create_client(server.ingress.url, headers) as client:
            content = {"content-type": "application/json"}
            name = f"{VARIANT.prefix}Basics"
            return await client.generic_call(name, "greet", b'"you"', headers=content)

    key = {"Authorization": f"Bearer {KEYS['caller']}"}
    assert json.loads(asyncio.run(call(key))) == "hello you"
    with pytest.raises(HttpError) as raised:
        asyncio.run(call({}))
    assert raised.value.status_code == 401


@pytest.mark.usefixtures("services")
def test_typescript_client(server: Server) -> None:
    url, key = server.ingress.url, KEYS["caller"]
    assert use_ingress_client(VARIANT, url, "closed", API_KEY=key)["greeting"] == "hello you"
