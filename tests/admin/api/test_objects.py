"""Keys of a service, one object, and single values of its state."""

from typing import Any
from urllib.parse import quote

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for


def objects(server: RunningNode, query: str) -> list[dict[str, Any]]:
    """Returns the keys of all pages."""
    found: list[dict[str, Any]] = []
    after = ""
    while True:
        page = server.admin("GET", f"/perdure/objects/Keyed?{query}{after}").json()
        assert page["missing"] == []
        found += page["objects"]
        if "next_after" not in page:
            return found
        after = f"&after={page['next_after']}"


def put(server: RunningNode, key: str, value: str) -> None:
    server.wait_status(server.send(f"/Keyed/{key}/put/send", value), "completed")


@pytest.mark.parametrize("limit", [1, 3, 200])
def test_pages_have_all_keys_in_order(server: RunningNode, limit: int) -> None:
    keys = [f"shelf-{limit}-{number}" for number in range(7)]
    for key in reversed(keys):
        put(server, key, "x")
    put(server, f"shelf-{limit + 1000}", "x")
    long_key = f"shelf-{limit}-{'long' * 100}"
    put(server, long_key, "x")
    found = objects(server, f"prefix=shelf-{limit}-&limit={limit}")
    assert [each["key"] for each in found] == [*keys, long_key]
    assert found[0]["state_count"] == 1 and found[0]["state_size"] == len('value"x"')


def test_object_shows_lock_queue_and_state(server: RunningNode) -> None:
    put(server, "busy", "first")
    holder = server.send("/Keyed/busy/hold/send")
    server.wait_status(holder, "running")
    waiting = [server.send("/Keyed/busy/put/send", "x") for _ in range(3)]
    server.wait_status(waiting[-1], "pending")

    def read() -> dict[str, Any]:
        found: dict[str, Any] = server.admin("GET", "/perdure/objects/Keyed/busy").json()
        return found

    found = wait_for(read, lambda it: len(it["queue"]) == 3)
    assert (found["holder"], found["waiting"]) == (holder, 3)
    assert [row["id"] for row in found["queue"]] == waiting
    assert [row["id"] for row in found["invocations"]][:4] == [*reversed(waiting), holder]
    value = server.admin("GET", "/perdure/state/Keyed/busy/value")
    assert (value.status, value.body) == (200, b'"first"')
    assert server.admin("GET", "/perdure/state/Keyed/busy/none").status == 404
    server.admin("PATCH", f"/invocations/{holder}/kill")


def test_unknown_object_is_free_and_empty(server: RunningNode) -> None:
    found = server.admin("GET", "/perdure/objects/Keyed/never").json()
    assert "holder" not in found and found["invocations"] == found["queue"] == []
    assert server.admin("GET", "/perdure/objects/None").json()["objects"] == []


def test_object_of_a_scope_is_another_one(server: RunningNode) -> None:
    put(server, "shared", "outside")
    within = server.send("/restate/scope/acme/send/Keyed/shared/put", "within")
    server.wait_status(within, "completed")
    for scope, value, is_within in (("", "outside", False), ("?scope=acme", "within", True)):
        state = server.admin("GET", f"/perdure/state/Keyed/shared{scope}").json()
        assert [each["value"] for each in state["entries"]] == [f'"{value}"']
        found = server.admin("GET", f"/perdure/objects/Keyed/shared{scope}").json()
        assert [row["id"] == within for row in found["invocations"]] == [is_within]
        stored = server.admin("GET", f"/perdure/state/Keyed/shared/value{scope}")
        assert stored.body == f'"{value}"'.encode()
    assert server.admin("GET", "/perdure/objects/Keyed/shared?scope=a%20b").status == 400


def test_keys_of_a_scope_are_listed(server: RunningNode) -> None:
    long_key = "x" * 400
    for key in ("b", "a/1", long_key, "a"):
        sent = server.send(f"/restate/scope/list/send/Keyed/{quote(key, safe='')}/put", "x")
        server.wait_status(sent, "completed")
    other = server.send("/restate/scope/list2/send/Keyed/other/put", "x")
    server.wait_status(other, "completed")
    holder = server.send("/restate/scope/list/send/Keyed/held/hold")
    server.wait_status(holder, "running")
    found = objects(server, "scope=list&limit=2")
    assert [each["key"] for each in found] == ["a", "a/1", "b", "held", long_key]
    assert [each.get("holder") for each in found] == [None, None, None, holder, None]
    assert [each["key"] for each in objects(server, "scope=list&prefix=a")] == ["a", "a/1"]
    assert objects(server, "scope=none") == []
    assert server.admin("GET", "/perdure/objects/Keyed?scope=a%20b").status == 400
    server.admin("PATCH", f"/invocations/{holder}/kill")


def test_promise_of_a_scope_is_completed(server: RunningNode) -> None:
    waiting = server.send("/restate/scope/acme/send/Flow/approval/confirm")
    promises = "/perdure/objects/Flow/approval?scope=acme"
    wait_for(lambda: server.admin("GET", promises).json(), lambda found: bool(found["promises"]))
    path = "/perdure/promises/Flow/approval/confirmed/resolve"
    assert server.admin("POST", path, '"yes"').status == 404
    assert server.admin("POST", f"{path}?scope=acme", '"yes"').status == 200
    server.wait_status(waiting, "completed")
