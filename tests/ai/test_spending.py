"""The limits of examples/python/spending.py on a server."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/python/spending.py"
pytestmark = pytest.mark.long


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "server")
    server.start()
    command = [sys.executable, "-m", "perdure", "run", str(EXAMPLE), "--connect"]
    url = server.ingress.url
    service = ChildProcess([*command, url], {"MODEL": ""}, tmp_path / "service.log", tmp_path)
    service.start()
    wait_for(lambda: server.admin.get("/services/Desk").status == 200, what="service connected")
    yield server
    service.stop()
    server.stop()


def test_tenant_waits_that_has_used_its_tokens(server: Server) -> None:
    def ask(handler: str, tenant: str, field: str, words: int) -> str:
        arguments = {"tenant": tenant, field: "why " * words}
        return server.ingress.send("Desk", handler, arguments).invocation_id

    def answered(invocation: str) -> bool:
        return server.ingress.output(invocation).status == 200

    for pool in ("@tokens/*", "@requests/*"):
        rule = {"pattern": pool, "rate": "3/1h", "burst": 3}
        assert server.admin.send_json("PUT", "/perdure/limits", rule).status == 200
    # Three places: one before the request, and two for its 2,500 tokens.
    first = ask("answer", "acme", "question", 2_500)
    wait_for(lambda: answered(first), what="first answer")
    second = ask("offer", "acme", "wish", 1)  # by another agent
    other = ask("answer", "other", "question", 1)
    wait_for(lambda: answered(other), what="answer for another tenant")

    def waiting() -> dict[str, int]:
        pools = server.admin.get("/perdure/limits?scope=@tokens").json()["pools"]
        return {each["pool"]: each["waiting"] for each in pools if each["waiting"]}

    wait_for(lambda: waiting().get("@tokens/acme") == 1, what="second answer waits")
    assert not answered(second)
