"""What operators see of programs whose processes connect by themselves."""

import urllib.request
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal
from tests.sdk.connected_processes import (
    Server,
    children_of,
    connected,
    ledger,
    server,
    write_program,
)
from tests.support.polling import wait_for

pytestmark = pytest.mark.long


@pytest.fixture
def terminal(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Terminal:
    return Terminal(capsys, monkeypatch)


def test_deployments_show_their_processes(tmp_path: Path, terminal: Terminal) -> None:
    with server(tmp_path / "data") as node:
        list_ = ("deployments", "list", "--admin-url", node.admin_url)
        with connected(write_program(tmp_path), node.ingress_url) as process:
            (use,) = node.admin("GET", "perdure/deployments")["deployments"]
            assert (use["program"], len(use["version"])) == ("shop", 12)
            (shown,) = use["processes"]
            assert shown["pid"] in children_of(process.pid) and shown["machine"] and shown["since"]
            _, row = terminal.type(*list_).table
            assert f"shop, version {use['version']}" in row
            assert f"1 on {shown['machine']} since {shown['since']}" in row
            described = terminal.type("deployments", "describe", use["id"], *list_[2:]).out
            assert f"{shown['machine']} (pid {shown['pid']}) since" in described
            assert _processes(node) == "1.0"
            assert node.admin("GET", "perdure/cluster")["problems"] == []
        listed = wait_for(lambda: terminal.type(*list_).out, lambda text: "no process is" in text)
        assert "shop, version" in listed
        problems = node.admin("GET", "perdure/cluster")["problems"]
        assert [each["what"] for each in problems] == ["no worker for Shop is connected to node-1"]
        assert _processes(node) == "0.0"
        node.call("Shop/version/send")
        wait_for(
            lambda: [each["what"] for each in node.admin("GET", "perdure/cluster")["problems"]],
            lambda found: found == ["no worker for Shop is connected to node-1: calls are waiting"],
        )


def test_code_that_does_not_fit_is_named_with_its_line(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node:
        with connected(write_program(tmp_path), node.ingress_url) as process:
            sent = node.call("Shop/buy/send", {"card": "7", "seconds": 1})["invocationId"]
            wait_for(lambda: ledger(tmp_path), lambda paid: paid == ["7"])
            process.terminate()
            process.wait(60)
        program = write_program(tmp_path, "v2")
        program.write_text(program.read_text().replace("paid = await charge(card)", "paid = 1"))
        with connected(program, node.ingress_url):
            (group,) = wait_for(lambda: node.admin("GET", "perdure/overview")["failures"], bool)
            assert (group["handler"], group["count"], group["example"]) == ("buy", 1, sent)
            listed = node.admin("GET", "perdure/invocations?status=backing-off")["invocations"]
            assert [each["id"] for each in listed] == [sent]
            (problem,) = node.admin("GET", "perdure/cluster")["problems"]
            assert (
                f"1 invocation is waiting for compatible code, for example {sent}"
                in problem["what"]
            )
            assert 'recorded #1 step "charge", now' in problem["what"]
            assert "shop.py:" in problem["what"] and "perdure check" in problem["advice"]
            comparison = problem["what_spans"][-1]
            assert (comparison["kind"], comparison["name"]) == ("mismatch", "Shop/buy")
            assert "actions" not in problem
            before = node.admin("GET", f"perdure/invocations/{sent}")["attempt_count"]
            node.admin("PATCH", f"invocations/{sent}/resume")  # the code may differ by chance
            wait_for(
                lambda: node.admin("GET", f"perdure/invocations/{sent}")["attempt_count"],
                lambda count: count > before,
            )


def test_renamed_handler_is_reported_as_missing(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node:
        with connected(write_program(tmp_path), node.ingress_url) as process:
            sent = node.call("Shop/buy/send", {"card": "7", "seconds": 1})["invocationId"]
            wait_for(lambda: ledger(tmp_path), lambda paid: paid == ["7"])
            process.terminate()
            process.wait(60)
        program = write_program(tmp_path, "v2")
        program.write_text(program.read_text().replace("def buy(", "def purchase("))
        with connected(program, node.ingress_url):
            reason = wait_for(
                lambda: node.admin("GET", f"perdure/invocations/{sent}")["reason"],
                lambda found: found["code"] == "code_changed",
            )
            assert "Shop/buy" in reason["sentence"] and "renamed" in reason["sentence"]
            (problem,) = node.admin("GET", "perdure/cluster")["problems"]
            assert sent in problem["what"] and "no such handler" in problem["what"]


def _processes(node: Server) -> str:
    """Returns the metric that says how many processes get new calls of the shop."""
    with urllib.request.urlopen(f"{node.node_url}metrics", timeout=60) as response:
        lines = response.read().decode().splitlines()
    (found,) = [each for each in lines if each.startswith("perdure_service_processes{")]
    assert 'service="Shop"' in found
    return str(found.split()[-1])
