"""``perdure cluster copies`` sends the new numbers once, and then follows the progress."""

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

from perdure.cli import node_changes

_AT = "/perdure/cluster/copies"


def test_numbers_are_sent_until_they_are_stored(
    terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_changes, "_POLL_S", 0)
    admin.documents = {
        ("GET", f"{_AT}?log=3"): (200, {"steps": ["set"]}),
        ("PATCH", f"{_AT}?log=3"): (200, {"steps": ["set"], "waiting_for": ["the logs"]}),
        ("GET", _AT): (200, {"tolerated_failures": 1, "warnings": ["few voters"], "is_done": True}),
    }
    done = terminal.type("cluster", "copies", "--log", "3", "--yes", "--admin-url", admin.url)
    assert (done.code, admin.requests) == (0, [*admin.documents]), done.err
    assert "Waiting for the logs" in done.err and "few voters" in done.err
    assert "machines that may fail" in done.out
