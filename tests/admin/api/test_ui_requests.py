"""Requests that only the web UI needs: calls, scheduled starts, former deployments, views."""

from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.core.ids import format_awakeable_id, make_invocation_id


def test_call_passes_through_ingress(server: RunningNode) -> None:
    called = server.admin("POST", "/perdure/call/Probe/echo", "hello")
    assert (called.status, called.json()) == (200, "hello")
    assert "sandbox" in called.headers["content-security-policy"]
    headers = {"content-type": "application/json", "idempotency-key": "once"}
    sent = [
        server.admin("POST", "/perdure/call/Keyed/a%2Fb/put/send", "x", headers=headers).json()
        for _ in range(2)
    ]
    assert sent[0]["invocationId"] == sent[1]["invocationId"]
    assert server.describe(sent[0]["invocationId"])["key"] == "a/b"
    sent = server.admin("POST", "/perdure/call/Keyed//put/send?key=..", "x").json()
    assert server.describe(sent["invocationId"])["key"] == ".."
    assert server.admin("POST", "/perdure/call/None/echo", "x").status == 404


def test_scheduled_invocation_starts_now(server: RunningNode) -> None:
    later = server.send("/Probe/echo/send?delay=1h", "x")
    path = f"/perdure/invocations/{later}/start"
    assert server.admin("PATCH", path).status == 200
    server.wait_status(later, "completed")
    assert server.admin("PATCH", path).status == 409
    unknown = "/perdure/invocations/inv_18vwCfGUHwE30pTv2hoWWWUwYyFI6Nlsu7/start"
    assert server.admin("PATCH", unknown).status == 404


def test_promise_is_completed_by_operator(server: RunningNode) -> None:
    waiting = server.send("/Flow/order-1/confirm/send")
    path = "/perdure/promises/Flow/order-1/confirmed"

    def promises() -> list[str]:
        found = server.admin("GET", "/perdure/objects/Flow/order-1").json()["promises"]
        return [each["status"] for each in found]

    wait_for(promises, lambda found: found == ["pending"])
    why = server.admin("GET", f"/perdure/invocations/{waiting}/why").json()
    assert why["chain"][0]["reason"]["code"] == "promise"
    assert server.admin("POST", f"{path}/resolve", "yes").status == 200
    shown = server.wait_status(waiting, "completed")
    assert shown["result"] == {"kind": "success", "outcome": "succeeded"}
    assert promises() == ["resolved"]
    assert server.admin("POST", f"{path}/reject", raw=b"no").status == 409
    assert server.admin("POST", f"{path}-not/resolve", "yes").status == 404


def test_awakeables_pass_through_ingress(server: RunningNode) -> None:
    id = format_awakeable_id(make_invocation_id(1, 1), 17)
    response = server.admin("POST", f"/perdure/call/restate/awakeables/{id}/resolve", "x")
    assert response.status == server.ingress("POST", f"/restate/awakeables/{id}/resolve").status


def test_views_are_shared(server: RunningNode) -> None:
    path = "/perdure/views/my%20view"
    assert server.admin("PUT", path, {"content": "status=failing"}).status == 200
    assert server.admin("PUT", path, {"content": "status=paused"}).status == 200
    (view,) = server.admin("GET", "/perdure/views").json()["views"]
    assert (view["name"], view["content"]) == ("my view", "status=paused")
    assert server.admin("PUT", path, {"content": "x" * 5_000}).status == 422
    assert server.admin("DELETE", path).status == 200
    assert server.admin("DELETE", path).status == 404
    assert server.admin("GET", "/perdure/views").json()["views"] == []
