"""Purging a workflow's key deletes its promises, even if the workflow was never started."""

import pytest
from tests.admin.api.running_node import RunningNode
from tests.cli.terminal import Terminal
from tests.support.polling import wait_for


def promises(server: RunningNode, key: str) -> list[object]:
    return server.admin("GET", f"/perdure/objects/Flow/{key}").json().get("promises", [])


def resolve_early(server: RunningNode, key: str) -> None:
    waiting = server.send(f"/Flow/{key}/confirm/send")
    wait_for(lambda: promises(server, key), bool)
    server.admin("POST", f"/perdure/promises/Flow/{key}/confirmed/resolve", "yes")
    server.wait_status(waiting, "completed")


def test_job_purges_promises_only_if_it_selects_the_whole_key(server: RunningNode) -> None:
    resolve_early(server, "by-job")
    key = {"service": "Flow", "key": "by-job"}
    job = {"verb": "purge", "filter": key}
    for harmless in ({"dry_run": True}, {"filter": {**key, "handler": "confirm"}}):
        assert server.admin("POST", "/perdure/jobs", job | harmless).status < 300
        assert promises(server, "by-job")
    assert server.admin("POST", "/perdure/jobs", job).status == 201
    assert not promises(server, "by-job")


def test_command_asks_before_it_purges_promises(
    server: RunningNode, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_early(server, "by%2Fcli")
    terminal = Terminal(capsys, monkeypatch)
    purge = ("invocations", "purge", "--admin-url", server.admin_url, "--service", "Flow", "--key")
    assert terminal.type(*purge, "by/cli", answer="n\n").code != 0
    assert promises(server, "by%2Fcli")
    for key in ("by/cli", "", ".."):
        assert terminal.type(*purge, key, "--yes").code == 0
    assert not promises(server, "by%2Fcli")
