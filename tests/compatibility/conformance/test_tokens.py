"""The ``restate`` command line at a closed admin port, with a token of a login server."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.access.oidc_issuer import AUDIENCE, OidcIssuer, SigningKey, issuer_in_thread
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.server import Server
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.differs("api-keys")]


@pytest.fixture
def issuer() -> Iterator[OidcIssuer]:
    with issuer_in_thread(SigningKey()) as found:
        yield found


def test_command_line_sends_the_token(issuer: OidcIssuer, tmp_path: Path) -> None:
    file = tmp_path / "access.toml"
    file.write_text(
        f'[doors]\nadmin = "closed"\n'
        f'[issuers.corp]\nurl = "{issuer.url}"\naudience = "{AUDIENCE}"\n'
        '[[issuers.corp.rules]]\nwhen = { groups = "shop" }\nrole = "viewer"\n'
    )
    server = Server(tmp_path / "server", settings={"PERDURE_AUTH__ACCESS_FILE": str(file)})
    server.start()
    try:
        (tmp_path / "home").mkdir()
        environment = {"RESTATE_AUTH_TOKEN": issuer.token(groups=["shop"])}
        viewer = CommandLine(server, tmp_path / "home", environment)
        wait_for(
            lambda: viewer.run_unchecked("services", "list").exit_code == 0,
            what="the node knows the issuer's keys",
        )
        assert "AUTH0003" in viewer.run_failing("deployments", "register", "localhost:1").text
        stranger = CommandLine(server, tmp_path / "home")
        assert stranger.run_unchecked("services", "list").exit_code != 0
    finally:
        server.kill()
