"""``perdure streams`` and ``perdure invocations stream``: what they print."""

from tests.cli.fake_admin_server import FakeAdminServer
from tests.cli.terminal import Terminal

ID = "inv_1f0fHDXcrhSm5yZR41gVXPtgkHIPyNfaHJ"
ANSWER = b"""event: data
data:["Hel","lo ",{"done":50},"wor"]

event: control
data:{"streamNextOffset":"1","upToDate":true}

event: rewind
data:3

event: data
data:["World"]

event: control
data:{"streamNextOffset":"2","streamClosed":true,"status":"succeeded"}

"""


def test_tokens_are_printed_as_text(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["GET", f"/perdure/streams/{ID}/events?rewind=true"] = (200, ANSWER)
    done = terminal.type("invocations", "stream", ID, "--admin-url", admin.url)
    assert done.out == 'Hello \n{"done": 50}\nworWorld'
    assert "replaces everything after the first 3" in done.err
    assert "succeeded" in done.err


def test_json_has_a_line_for_each_message(terminal: Terminal, admin: FakeAdminServer) -> None:
    admin.documents["GET", "/perdure/streams/chat%2F1/events?rewind=true"] = (200, ANSWER)
    done = terminal.type("streams", "read", "chat/1", "--json", "--admin-url", admin.url)
    assert done.out.splitlines() == ['"Hel"', '"lo "', '{"done": 50}', '"wor"']


def test_streams_are_listed_and_removed(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    row = {"name": "chat/1", "content_type": "text/plain", "length": 5, "bytes": 5}
    found = {"streams": [{**row, "is_closed": False, "written_at": "2026-01-01T00:00:00.000Z"}]}
    admin.documents["GET", "/perdure/streams?prefix=chat&limit=100"] = (200, found)
    assert terminal.type("streams", "list", "chat", *address).table[1][:3] == [
        "chat/1",
        "text/plain",
        "5",
    ]
    admin.documents["DELETE", "/perdure/streams/chat%2F1"] = (204, None)
    assert "Removed chat/1" in terminal.type("streams", "remove", "chat/1", *address).err


def test_subscription_to_streams(terminal: Terminal, admin: FakeAdminServer) -> None:
    address = ("--admin-url", admin.url)
    command = ("streams", "subscriptions")
    row = {
        "name": "chat/archive",
        "pattern": "chat/*",
        "url": "http://localhost:8080/Archive/take",
        "status": "failing",
        "problem": "no route",
        "advice": "Fix the consumer.",
        "stream_count": 2,
        "behind_count": 1,
    }
    stream = {"name": "chat/1", "lag": 3, "acked_offset": "0_1"}
    at = "/perdure/stream-subscriptions"
    admin.documents["GET", f"{at}?limit=100"] = (200, {"subscriptions": [row], "next_after": "b"})
    listed = terminal.type(*command, "list", *address)
    assert listed.table[1][:4] == ["chat/archive", "chat/*", "1", "failing"]
    assert "--after b" in listed.err
    admin.documents["GET", f"{at}/chat%2Farchive"] = (200, {**row, "streams": [stream]})
    shown = terminal.type(*command, "describe", "chat/archive", *address).out
    assert "Fix the consumer." in shown
    assert "chat/1  3    0_1" in shown
    admin.documents["PUT", f"{at}/chat%2Farchive"] = (201, {**row, "streams": []})
    create = (*command, "create", "chat/archive")
    done = terminal.type(*create, "*", "news", "--wake-stream", "w", "--lease", "1m", *address)
    assert done.code == 0, done.err
    assert admin.bodies[-1] == {
        "type": "pull-wake",
        "pattern": "*",
        "streams": ["news"],
        "webhook": None,
        "wake_stream": "w",
        "description": None,
        "lease_ttl_ms": 60_000,
    }
    assert terminal.type(*create, "*", "a/*", "--to", "http://localhost:1", *address).code == 2
    assert terminal.type(*create, "*", *address).code == 2
