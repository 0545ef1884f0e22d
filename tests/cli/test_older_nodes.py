"""Commands and options that a node of an older release doesn't support."""

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes


@pytest.mark.parametrize(
    "command",
    [
        "invocations rerun inv_1 --from-step charge",
        "invocations retry --since 1d --yes",
        "erase --label a=b --yes",
    ],
)
def test_command_is_refused(terminal: Terminal, admin: FakeAdminServer, command: str) -> None:
    admin.documents["GET", "/version"] = (200, {"server": "perdure", "server_version": "0.5.0"})
    done = terminal.type(*command.split(), "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED
    assert "requires a node of perdure 0.6" in done.err


@pytest.mark.parametrize("selection", ["inv_1", "inv_1 --dry-run", "--since 1d --yes"])
def test_node_that_cannot_continue_is_not_asked_to_start_over(
    terminal: Terminal, admin: FakeAdminServer, selection: str
) -> None:
    admin.documents["GET", "/version"] = (200, {"server": "perdure", "server_version": "0.10.0"})
    words = ("invocations", "retry", "--from-failure", *selection.split())
    done = terminal.type(*words, "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED
    assert "--from-failure requires a node of perdure 0.11" in done.err
    assert admin.requests == [("GET", "/version")]


def test_statistics_need_a_newer_node(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["GET", "/version"] = (200, {"server": "perdure", "server_version": "0.11.0"})
    done = terminal.type("services", "stats", "--admin-url", admin.url)
    assert done.code == exit_codes.FAILED
    assert "requires a node of perdure 0.12" in done.err
