"""Which worker inspects an invocation, and who may ask for it, with real processes."""

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from tests.admin.api.running_node import request
from tests.cli.terminal import Terminal
from tests.sdk.connected_processes import Server, connected, ledger, server, write_program
from tests.support.local_admin import request_locally
from tests.support.polling import wait_for

from perdure.node.invoker.clients.request_identity import read_signing_key

pytestmark = pytest.mark.slow


def start_waiting(node: Server, folder: Path) -> str:
    id = node.call("Shop/buy/send", {"card": "7", "seconds": 3600})["invocationId"]
    wait_for(lambda: node.admin("GET", f"perdure/invocations/{id}")["journal_length"] > 3, bool)
    assert ledger(folder)[-1] == "7"
    return id


def make_key(folder: Path, name: str, **grant) -> str:
    return request_locally(folder, "POST", "/perdure/keys", {"name": name, **grant})["key"]


def inspect(node: Server, id: str, key: str):
    path, headers = f"/perdure/invocations/{id}/inspect", {"authorization": f"Bearer {key}"}
    return request(node.admin_url, "POST", path, b"", headers)


@pytest.mark.long
def test_permission_versions_and_command(tmp_path: Path, capsys, monkeypatch) -> None:
    terminal = Terminal(capsys, monkeypatch)
    with server(tmp_path / "data") as node:
        key = make_key(tmp_path, "oncall", rights=["inspect"], services=["Shop"])
        program = write_program(tmp_path)
        with connected(program, node.ingress_url) as old:
            id = start_waiting(node, tmp_path)
            detail = request(node.admin_url, "GET", f"/perdure/invocations/{id}", b"", {}).json()
            assert detail["program_source"].endswith(program.name)
            assert inspect(node, id, make_key(tmp_path, "ops", role="operator")).status == 403
            other = make_key(tmp_path, "other", rights=["inspect"], services=["Other"])
            assert inspect(node, id, other).status == 404
            guest = node.admin("POST", "perdure/keys", {"name": "guest", "role": "admin"})["key"]
            assert "anonymous" in inspect(node, id, guest).json()["unavailable"]["message"]
            command = ("invocations", "inspect", id, "--admin-url", node.admin_url)
            refused = terminal.type(*command)
            assert refused.code == 1 and "perdure auth login" in refused.err
            monkeypatch.setenv("PERDURE_AUTH_TOKEN", key)
            assert "card = '7'" in terminal.type(*command).out

            program.write_text(program.read_text().replace("charge(card)", "charge('edited')"))
            with connected(program, node.ingress_url):
                original = terminal.type(*command, "--json").json
                assert original["warnings"] == []
                assert original["report"]["commands"][0]["arguments"][0]["value"] == "'7'"
                assert "shop.py" in original["report"]["warnings"][-1]
                node.admin("PATCH", f"invocations/{id}/kill")
                old.terminate()
                old.wait(60)
                edited = inspect(node, id, key).json()
                assert original["worker"]["version"] in edited["warnings"][0]
                assert edited["worker"]["version"] != original["worker"]["version"]
        wait_for(
            lambda: inspect(node, id, key).json().get("unavailable", {}).get("code"),
            lambda code: code == "no-worker",
        )
        audit = "".join(file.read_text() for file in tmp_path.glob("data/*/audit/*.jsonl"))
        assert '"who":"key/oncall"' in audit and '"did":"inspect_invocation"' in audit


@pytest.mark.long
def test_worker_that_cant_inspect_is_passed_over(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    # Like a worker of release 0.6.0, this version has no such route.
    source = program.read_text()
    lacks_route = "from perdure.sdk.serving import endpoint\nendpoint._INSPECT = '/none'\n"
    program.write_text(source + lacks_route)
    with server(tmp_path / "data") as node, connected(program, node.ingress_url):
        key, id = make_key(tmp_path, "oncall", rights=["inspect"]), start_waiting(node, tmp_path)
        assert inspect(node, id, key).json()["unavailable"]["code"] == "unsupported"
        program.write_text(source)
        with connected(program, node.ingress_url):
            result = inspect(node, id, key).json()
            assert "report" in result and "recorded by" in result["warnings"][0]

            node.admin("PATCH", f"invocations/{id}/pause")
            describe = partial(node.admin, "GET", f"perdure/invocations/{id}")
            wait_for(describe, lambda invocation: invocation["status"] == "paused")
            node.admin("PATCH", f"invocations/{id}/resume?deployment=latest")
            result = inspect(node, id, key).json()
            assert "has moved to new code" in result["warnings"][0]


@pytest.mark.long
@pytest.mark.parametrize("is_signed", [True, False])
def test_endpoint_must_verify_requests(tmp_path: Path, capsys, monkeypatch, is_signed) -> None:
    pem = tmp_path / "identity.pem"
    Terminal(capsys, monkeypatch).type("identity", "create", "--out", str(pem))
    keys = [read_signing_key(pem).public_form] if is_signed else []
    program = write_program(tmp_path)
    app = f"from perdure import App\napp = App(identity_keys={keys}, inspection='open')\n"
    program.write_text(program.read_text() + app)
    command = [sys.executable, "-m", "perdure", "run", str(program), "--port", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as endpoint:
        monkeypatch.setenv("PERDURE_INVOKER__REQUEST_IDENTITY_PRIVATE_KEY_PEM_FILE", str(pem))
        try:
            with server(tmp_path / "data") as node:
                url = json.loads(endpoint.stdout.readline())["url"]
                node.admin("POST", "deployments", {"uri": url})
                id = start_waiting(node, tmp_path)
                result = node.admin("POST", f"perdure/invocations/{id}/inspect")
                if is_signed:
                    assert result["report"]["commands"][0]["name"] == "charge"
                else:
                    assert result["unavailable"]["code"] == "needs-identity"
                assert b"needs-identity" in request(url, "POST", "/inspect", b"", {}).body
        finally:
            endpoint.kill()


def test_retry_returns_to_the_worker_that_is_importing(tmp_path: Path) -> None:
    program = write_program(tmp_path)
    endless_import = """
import signal
from perdure.core import limits
from perdure.sdk.serving import loaded_code

limits.INSPECTION_IMPORT_MS = 0
if loaded_code.is_inspecting:
    signal.pause()
"""
    program.write_text(program.read_text() + endless_import)
    with (
        server(tmp_path / "data") as node,
        connected(program, node.ingress_url),
        connected(program, node.ingress_url),
    ):
        key, id = make_key(tmp_path, "oncall", rights=["inspect"]), start_waiting(node, tmp_path)
        results = [inspect(node, id, key).json() for _ in range(12)]
    assert all("imported" in each["unavailable"]["message"] for each in results)
    assert len({each["worker"]["pid"] for each in results}) == 1
