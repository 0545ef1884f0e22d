"""``perdure databases``, and subscriptions to their outboxes: requests to a node, and output."""

from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

_PATH = "/perdure/databases"
MAIN = {
    "name": "main",
    "properties": {"password": "***", "host": "db"},
    "created_at": "2026-01-01T00:00:00.000Z",
}


def test_databases_are_added_listed_and_removed(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    admin.documents["PUT", f"{_PATH}/main"] = (200, MAIN)
    done = terminal.type("databases", "put", "main", "host=db", "password=env:PW", *address)
    assert done.table[1] == ["main", "host=db password=***", MAIN["created_at"]]
    assert "postgres://main/TABLE" in done.err
    admin.documents["GET", _PATH] = (200, {"databases": [MAIN]})
    assert terminal.type("databases", "list", "--json", *address).json == {"databases": [MAIN]}
    admin.documents["DELETE", f"{_PATH}/main?force=false"] = (204, None)
    done = terminal.type("databases", "remove", "main", "--yes", *address)
    assert "Removed main." in done.err


def test_subscription_to_an_outbox_shows_no_internal_position(
    terminal: Terminal, admin: FakeAdminServer
) -> None:
    for source, position, shown in (
        ("postgres://main/perdure_outbox", "1@1798091373763341,2@0", "-"),
        ("kafka://main/orders", "abc/17", "17"),
    ):
        part = {"part": "0", "position": position, "records": 2}
        document = {"id": "sub_1", "source": source, "options": {}, "parts": [part]}
        admin.documents["GET", "/perdure/subscriptions/sub_1"] = (200, document)
        done = terminal.type("subscriptions", "describe", "sub_1", "--admin-url", admin.url)
        assert done.out.splitlines()[-1].split()[:3] == ["0", shown, "2"]


def test_unfinished_removal_is_reported(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["DELETE", "/subscriptions/sub_1"] = (202, None)
    for status, message in ((200, "use --force"), (404, "Removed sub_1"), (403, "Stopped sub_1")):
        admin.documents["GET", "/subscriptions/sub_1"] = (status, {"message": ""})
        done = terminal.type("subscriptions", "remove", "sub_1", "--yes", "--admin-url", admin.url)
        assert message in done.err
