"""The command line warns about rules, pool members and hooks that match nothing."""

from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.cli.terminal import Terminal


@pytest.mark.slow
def test_mistaken_names_are_saved_with_a_warning(terminal: Terminal, tmp_path: Path) -> None:
    node = RunningNode(tmp_path)
    node.start()
    try:
        assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
        for words, warning in (
            (("limits", "set", "Flow", "--concurrency", "1"), "not the service Flow"),
            (("limits", "join", "Flw/*", "@c"), "did you mean Flow/*?"),
            (
                ("hooks", "create", "c", "--to", "service://Probe/echo", "--for", "Flw"),
                "mean Flow?",
            ),
        ):
            for command in (words, (words[0], "list")):
                done = terminal.type(*command, "--admin-url", node.admin_url)
                assert done.code == 0 and warning in done.err
    finally:
        node.stop()
