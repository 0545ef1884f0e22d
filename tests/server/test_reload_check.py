"""`perdure reload` reports what new code would strand, and `--check` doesn't let it take over."""

from functools import partial
from pathlib import Path
from urllib.request import urlopen

import pytest
from tests.cli.terminal import Terminal
from tests.server.supervised import PROGRAM, supervised, write
from tests.support.polling import wait_for

pytestmark = pytest.mark.long

SLEEPER = """
import asyncio

@shop.handler
async def remind(text: str) -> None:
    await act(text)
    await asyncio.sleep(86_400)
"""
OLD, BROKEN = PROGRAM + SLEEPER, PROGRAM + SLEEPER.replace("await act(text)", "pass")


@pytest.mark.parametrize(("command", "workers"), [("run", 1), ("up --engine-processes 2", 2)])
def test_incompatible_code_is_refused_or_reported(
    tmp_path: Path, command: str, workers: int, capsys, monkeypatch
) -> None:
    terminal = Terminal(capsys, monkeypatch)
    monkeypatch.chdir(tmp_path)
    with supervised(tmp_path, *command.split(), text=OLD) as running:
        node = running.server
        url = "--admin-url", node.admin_url
        wait_for(lambda: len(node.admin("GET", "perdure/workers")["workers"]) == workers, bool)
        for id in [node.call("Shop/remind/send", "secret")["invocationId"] for _ in range(8)]:
            describe = partial(node.admin, "GET", f"perdure/invocations/{id}")
            wait_for(describe, lambda row: row["status"] == "suspended")
        write(tmp_path, 2, BROKEN.replace("@shop.handler\nasync def version", "async def version"))
        refused = terminal.type("reload", "--check", *url)
        assert refused.code == 1 and "Shop/remind: 8 invocations can't continue" in refused.err
        assert "Shop/version: 1 change would break existing callers" in refused.err
        assert "secret" not in refused.err and "Checked 8 of 8" in refused.err
        assert len(node.admin("GET", "deployments")["deployments"]) == 1

        done = terminal.type("reload", "--json", *url)
        [check] = done.json["checks"]
        # A busy machine may need longer than the command waits.
        assert done.code == 0 and (check["findings"] or check["state"] == "sampling")
        wait_for(
            lambda: node.admin("GET", "perdure/checks")["checks"],
            lambda checks: [f["count"] for each in checks for f in each["findings"]] == [8],
        )
        doctor = terminal.type("doctor", "--all", *url).out
        assert ("the nodes serve the same version" in doctor) == (command != "run")
        assert "Shop/remind" in doctor and "compatibility: checked" in doctor

        if command == "run":
            assert count_errors(node.node_url) == 8
            write(tmp_path, 3, OLD)
            assert terminal.type("reload", "--check", *url).code == 0
            wait_for(lambda: count_errors(node.node_url), lambda count: count == 0)


def count_errors(url: str) -> float:
    with urlopen(f"{url}metrics", timeout=60) as response:
        lines = response.read().decode().splitlines()
    series = (each for each in lines if each.startswith("perdure_check_findings{"))
    return sum(float(each.split()[-1]) for each in series if '"error"' in each)
