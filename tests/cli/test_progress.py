"""The progress messages of commands that select invocations with a filter."""

from urllib.parse import urlencode

import pytest
from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Done, Terminal

from perdure.cli import progress
from perdure.cli.invocations import invocation_selection


def purge_three_pages(terminal: Terminal, admin: FakeAdminServer) -> Done:
    query = {"status": "completed", "limit": invocation_selection.LIST_PAGE, "order": "newest"}
    query["outbox"] = "show"
    for number in range(3):
        page = {"invocations": [{"id": f"inv_{number}_{each}"} for each in range(500)]}
        cursor = {"cursor": str(number + 1)} if number < 2 else {}
        admin.documents["GET", f"/perdure/invocations?{urlencode(query)}"] = (200, page | cursor)
        query |= cursor
    admin.documents["POST", "/internal/invocations_batch_operations/purge"] = (200, {})
    words = ("invocations", "purge", "--status", "completed", "--yes", "--json")
    return terminal.type(*words, "--admin-url", admin.url)


def test_long_purge_shows_progress_on_stderr(
    terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "PROGRESS_INTERVAL_MS", 0)
    done = purge_three_pages(terminal, admin)
    assert done.json["operation"] == "purge"
    assert done.err.splitlines() == [
        "purge: listing invocations, 500 found so far",
        "purge: listing invocations, 1,000 found so far",
        "purge: 1,000 of 1,500 processed so far",
    ]


def test_quick_purge_shows_no_progress(
    terminal: Terminal, admin: FakeAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "PROGRESS_INTERVAL_MS", 3_600_000)
    done = purge_three_pages(terminal, admin)
    assert (done.code, done.err) == (0, "")
