"""State changes and answers from an operator either take effect or are refused."""

import asyncio

import pytest
from tests.admin.api.running_node import RunningNode

from perdure.admin.api.http.context import Context
from perdure.admin.api.objects import state_changes
from perdure.core.ids import format_awakeable_id, parse_invocation_id


def stored(server: RunningNode, path: str) -> dict[str, str]:
    return {each["name"]: each["value"] for each in server.admin("GET", path).json()["entries"]}


def test_state_change_checks_only_its_own_values(server: RunningNode) -> None:
    path = "/perdure/state/Keyed/changed?scope=fair"
    assert server.admin("PATCH", path, {"values": {"a": "1", "b": "any text"}}).status == 200
    assert server.admin("PATCH", f"{path}&if_absent=true", {"values": {"a": "2"}}).status == 409
    for expected, status in (("0", 409), (None, 409), ("1", 200)):
        body = {"values": {"a": None, "c": [51]}, "expected": {"a": expected}}
        assert server.admin("PATCH", path, body).status == status
    assert stored(server, path) == {"b": "any text", "c": "3"}
    assert stored(server, "/perdure/state/Keyed/changed") == {}
    assert server.admin("PATCH", "/perdure/state/Probe/k", {"values": {"a": "1"}}).status == 400


def test_change_of_a_locked_object_is_not_queued(server: RunningNode, monkeypatch) -> None:
    monkeypatch.setattr(state_changes, "_POLLS_MAX", 1)
    path, holder = "/perdure/state/Keyed/occupied", server.send("/Keyed/occupied/hold/send")
    refused = server.admin("PATCH", path, {"values": {"a": "1"}})
    assert refused.status == 409 and holder in refused.json()["message"]
    server.admin("PATCH", f"/invocations/{holder}/kill")
    server.wait_status(holder, "completed")
    assert stored(server, path) == {}


@pytest.mark.parametrize("rival", ["put", "hold"])
def test_call_just_before_a_change(server: RunningNode, monkeypatch, rival: str) -> None:
    propose, key, ids = Context.propose, f"raced-{rival}", list[str]()

    async def propose_late(context, command, partition_key):
        if not ids:
            body = "written" if rival == "put" else None
            ids.append(await asyncio.to_thread(server.send, f"/Keyed/{key}/{rival}/send", body))
            await asyncio.to_thread(server.wait_status, ids[0], "completed" if body else "running")
        return await propose(context, command, partition_key)

    monkeypatch.setattr(Context, "propose", propose_late)
    monkeypatch.setattr(state_changes, "_POLLS_MAX", 2)
    path = f"/perdure/state/Keyed/{key}"
    response = server.admin("PATCH", path, {"values": {"a": "1"}})
    if rival == "put":
        assert response.status == 200
        assert sorted(stored(server, path).values()) == ['"written"', "1"]
    else:
        assert response.status >= 500 and "Check the state" in response.json()["message"]
        server.admin("PATCH", f"/invocations/{ids[0]}/kill")


def test_awakeable_takes_one_answer(server: RunningNode) -> None:
    id = server.send("/Probe/hang/send")
    server.wait_status(id, "running")
    awakeable = format_awakeable_id(parse_invocation_id(id), 17)
    path = f"/perdure/invocations/{id}/awakeables/{awakeable}"
    assert server.admin("POST", f"{path}/resolve", raw=b"yes").status == 400
    assert server.admin("POST", f"{path}/resolve", "yes").status == 204
    assert server.admin("POST", f"{path}/reject", "no").status == 409
    other = server.send("/Probe/echo/send", "x")
    assert server.admin("POST", f"{path.replace(id, other)}/reject", "no").status == 404
    server.admin("PATCH", f"/invocations/{id}/kill")
