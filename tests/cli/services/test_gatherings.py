"""``perdure limits gather``: its requests to a node, and its output."""

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli import exit_codes

_PATH = "/perdure/gatherings"
LAST = {"service": "Search", "handler": "reindex", "quiet": "5s", "at_most": "1m", "by": "{key}"}
BATCH = {"service": "Mail", "handler": "send", "count": 9, "within": "2s", "lists": True}
OFF = {"service": "Off", "handler": "run", "off": True, "modified_at": "2026-01-01T00:00:00.000Z"}


def test_handlers_gather_calls(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    admin.documents["PUT", f"{_PATH}/Search/reindex"] = (200, LAST)
    options = ("--quiet", "5s", "--at-most", "1m", "--by", "{key}")
    done = terminal.type("limits", "gather", "Search/reindex", *options, *address)
    text = "the last call, after 5s of quiet or at most 1m"
    assert done.table[1] == ["Search/reindex", text, "{key}", "code"]
    admin.documents["GET", _PATH] = (200, {"gatherings": [LAST, BATCH, OFF]})
    done = terminal.type("limits", "gathered", *address)
    assert done.table[2:] == [
        ["Mail/send", "up to 9 calls of lists within 2s", "-", "code"],
        ["Off/run", "each call", "-", "operator"],
    ]
    admin.documents["DELETE", f"{_PATH}/Mail/send"] = (204, None)
    assert "removed Mail/send" in terminal.type("limits", "ungather", "Mail/send", *address).out


def test_runs_are_kept_from_overlapping(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["PUT", f"{_PATH}/A/b"] = (
        200,
        {"service": "A", "handler": "b", "overlap": False},
    )
    done = terminal.type("limits", "gather", "A/b", "--no-overlap", "--admin-url", admin.url)
    assert done.table[1] == ["A/b", "the last call, without overlap", "-", "code"]


@pytest.mark.parametrize("arguments", [("Mail/send",), ("Mail", "--off"), ("A/k/b", "--off")])
def test_handler_and_settings_are_needed(terminal: Terminal, arguments: tuple[str, ...]) -> None:
    assert terminal.type("limits", "gather", *arguments).code == exit_codes.USAGE
