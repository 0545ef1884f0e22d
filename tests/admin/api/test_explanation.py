"""Why invocations wait, and their payloads, over the admin API of a running node."""

from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for


def why(server: RunningNode, invocation: str) -> dict[str, Any]:
    response = server.admin("GET", f"/perdure/invocations/{invocation}/why")
    assert response.status == 200, response
    found: dict[str, Any] = response.json()
    return found


def test_pending_invocation_names_the_cause(server: RunningNode) -> None:
    holder = server.send("/Keyed/why/hold/send")
    server.wait_status(holder, "running")
    waiting = [server.send("/Keyed/why/put/send", "x") for _ in range(3)]
    server.wait_status(waiting[-1], "pending")
    found = why(server, waiting[-1])
    assert [each["id"] for each in found["chain"]] == [waiting[-1], holder]
    assert found["chain"][0]["reason"]["code"] == "key_held"
    assert found["chain"][0]["reason"]["place"] == 3
    assert found["chain"][1]["reason"]["code"] == "working"
    assert found["actions"] == ["cancel", "kill"] and "circle" not in found
    server.admin("PATCH", f"/invocations/{holder}/kill")


def test_mutual_calls_are_a_circle_on_both_sides(server: RunningNode) -> None:
    holders = [
        server.send("/Keyed/circle-1/put_other/send", "circle-2"),
        server.send("/Keyed/circle-2/put_other/send", "circle-1"),
    ]
    for holder in holders:
        found = wait_for(lambda holder=holder: why(server, holder), lambda it: "circle" in it)
        assert set(holders) <= set(found["circle"]) and len(found["circle"]) == 4
        objects = ["Keyed/circle-1", "Keyed/circle-2"]
        named = f"{objects[0]} and {objects[1]} are waiting for each other: cancel one of the calls"
        assert (found["sentence"], found["objects"]) == (named, objects)
        shown = server.describe(holder)["reason"]
        assert (shown["deadlock"], shown["short"]) == (objects, f"deadlock: {', '.join(objects)}")
    overview = wait_for(
        lambda: server.admin("GET", "/perdure/overview").json()["deadlocks"],
        lambda found: objects in [each["objects"] for each in found],
    )
    assert {each["example"] for each in overview if each["objects"] == objects} <= set(holders)
    server.admin("PATCH", f"/invocations/{holders[0]}/kill")
    server.wait_status(holders[1], "completed")


def test_lists_have_reasons(server: RunningNode) -> None:
    target = server.send("/Probe/trip/send")
    server.wait_status(target, "backing-off")
    query = "order=newest&status=backing-off&error=TRIPPED&not_service=Keyed,Flow"
    rows = server.admin("GET", f"/perdure/invocations?{query}").json()["invocations"]
    (row,) = [row for row in rows if row["id"] == target]
    assert row["reason"]["code"] == "failing" and "tripped" in row["reason"]["short"]
    none = server.admin("GET", f"/perdure/invocations?{query}&not_handler=trip").json()
    assert none["invocations"] == []


def test_lookup_returns_rows_in_order(server: RunningNode) -> None:
    ids = [server.send("/Probe/echo/send", "x") for _ in range(5)]
    for id in ids:
        server.wait_status(id, "completed")
    unknown = "inv_18vwCfGUHwE30pTv2hoWWWUwYyFI6Nlsu7"
    found = server.admin("POST", "/perdure/invocations/lookup", {"ids": [*ids, unknown]}).json()
    assert [row["id"] for row in found["invocations"]] == ids and found["missing"] == []
    too_many = server.admin("POST", "/perdure/invocations/lookup", {"ids": ids * 50})
    assert too_many.status == 422


def test_journal_entry_has_its_value(server: RunningNode) -> None:
    text = "é" * 50_000
    target = server.send("/Probe/step/send", text)
    server.wait_status(target, "completed")
    path = f"/perdure/invocations/{target}"
    newest = server.admin("GET", f"{path}?last=1").json()["journal"]
    assert [entry["type"] for entry in newest] == ["Output"]
    entry = server.admin("GET", f"{path}/journal/0").json()
    assert (entry["type"], entry["payload"]["is_cut"]) == ("Input", True)
    whole = server.admin("GET", f"{path}/journal/0?part=value")
    assert whole.headers["content-disposition"].startswith("attachment")
    assert "sandbox" in whole.headers["content-security-policy"]
    assert whole.body.decode().startswith(entry["payload"]["value"])
    assert len(whole.body) == entry["payload"]["size"]
    part = server.admin("GET", f"{path}/journal/0?part=value", headers={"range": "bytes=1-4"})
    assert (part.status, part.body) == (206, whole.body[1:5])
    assert part.headers["content-range"] == f"bytes 1-4/{len(whole.body)}"
    assert server.admin("GET", f"{path}/journal/99").status == 404


@pytest.mark.parametrize(
    ("wanted", "status"), [("bytes=-2", 206), ("bytes=900000-", 416), ("lines=1", 400)]
)
def test_ranges(server: RunningNode, wanted: str, status: int) -> None:
    target = server.send("/Probe/echo/send", "text")
    path = f"/perdure/invocations/{target}/journal/0?part=value"
    response = server.admin("GET", path, headers={"range": wanted})
    assert response.status == status
    assert status != 206 or response.body == b't"'
