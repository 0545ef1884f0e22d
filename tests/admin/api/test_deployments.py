"""/deployments and /services over HTTP, with services of the official SDK."""

from collections.abc import Iterator
from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

_UNKNOWN = "dp_10GKJsDUCgXLbXSpQ8sSCDM"


@pytest.fixture
def empty(empty_node: RunningNode) -> Iterator[RunningNode]:
    """A node without deployments. Those that a test registers are removed after it."""
    yield empty_node
    for deployment in empty_node.admin("GET", "/deployments").json()["deployments"]:
        path = f"/deployments/{deployment['id']}?force=true"
        assert empty_node.admin("DELETE", path).status == 202


def register(server: RunningNode, path: str = "/deployments", **fields: object) -> tuple[int, Any]:
    response = server.admin("POST", path, {"uri": server.service, **fields})
    document = response.json()
    if response.status < 400:
        assert response.headers["location"] == f"deployments/{document['id']}"
    return response.status, document


@pytest.mark.slow
def test_register_over_http2(empty: RunningNode) -> None:
    status, document = register(
        empty, metadata={"git": "abc"}, additional_headers={"X-Token": "secret"}
    )
    assert status == 201
    assert (document["min_protocol_version"], document["max_protocol_version"]) == (5, 7)
    assert document["sdk_version"].startswith("restate-sdk-python/")
    services = {service["name"]: service for service in document["services"]}
    assert {name: service["ty"] for name, service in services.items()} == {
        "Probe": "Service",
        "Keyed": "VirtualObject",
        "Flow": "Workflow",
    }
    probe = services["Probe"]
    assert probe["documentation"] == "what tests need" and probe["metadata"] == {"team": "core"}
    assert probe["revision"] == 1 and probe["deployment_id"] == document["id"]
    assert "workflow_completion_retention" not in probe
    assert services["Flow"]["workflow_completion_retention"] == "1d"
    (item,) = empty.admin("GET", "/deployments").json()["deployments"]
    assert item["uri"] == f"{empty.service}/"
    assert (item["protocol_type"], item["http_version"]) == ("BidiStream", "HTTP/2.0")
    assert item["created_at"].endswith("Z")
    assert item["additional_headers"] == {"x-token": "secret"}
    assert item["metadata"] == {"git": "abc"}
    assert {"name": "Probe", "revision": 1} in item["services"]


def test_register_over_http1_creates_request_response_deployment(empty: RunningNode) -> None:
    status, document = register(empty, use_http_11=True)
    assert status == 201
    shown = empty.admin("GET", f"/deployments/{document['id']}").json()
    assert (shown["protocol_type"], shown["http_version"]) == ("RequestResponse", "HTTP/1.1")
    services = {service["name"]: service for service in shown["services"]}
    assert services["Keyed"]["inactivity_timeout"] == "0s"
    handlers = {handler["name"]: handler for handler in services["Probe"]["handlers"]}
    assert handlers["nap"]["info"][0]["code"] == "RT0021"
    assert "inactivity_timeout" not in handlers["nap"]


@pytest.mark.parametrize(
    ("path", "first", "again", "forced"),
    [("/deployments", 201, 200, 200), ("/v3/deployments", 201, 200, 200)],
)
def test_register_again(empty: RunningNode, path: str, first: int, again: int, forced: int) -> None:
    status, created = register(empty, path)
    assert status == first
    status, unchanged = register(empty, path)
    assert (status, unchanged) == (again, created)
    status, overwritten = register(empty, path, force=True)
    assert status == forced
    assert overwritten["id"] == created["id"]
    assert {service["revision"] for service in overwritten["services"]} == {2}


def test_api_version_2_forces_by_default(empty: RunningNode) -> None:
    assert register(empty, "/v2/deployments")[0] == 201
    status, document = register(empty, "/v2/deployments")
    assert status == 201 and document["services"][0]["revision"] == 2
    status, document = register(empty, "/v2/deployments", force=False)
    assert (status, document["restate_code"]) == (409, "REQ0004")


def test_dry_run_stores_nothing(empty: RunningNode) -> None:
    status, document = register(empty, dry_run=True)
    assert status == 201
    assert empty.admin("GET", f"/deployments/{document['id']}").status == 404
    assert empty.admin("GET", "/services").json() == {"services": []}
    register(empty)
    status, document = register(empty, force=True, dry_run=True)
    assert status == 200 and document["services"][0]["revision"] == 2
    assert empty.admin("GET", "/services/Probe").json()["revision"] == 1


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        ({"uri": "127.0.0.1:1"}, 400, "REQ0001"),
        ({"uri": "ftp://127.0.0.1/"}, 400, "REQ0001"),
        ({"uri": "http://u:p@127.0.0.1/"}, 400, "REQ0001"),
        ({"uri": "http://127.0.0.1:99999/"}, 400, "REQ0001"),
        ({"uri": "http://127.0.0.1/ä b"}, 400, "REQ0001"),
        ({"uri": "http://127.0.0.1/", "additional_headers": {"a b": "c"}}, 400, "REQ0001"),
        ({"uri": "http://127.0.0.1/", "additional_headers": {"a": "b\r\nc: d"}}, 400, "REQ0001"),
        ({"uri": "http://127.0.0.1/", "additional_headers": {"Host": "x"}}, 400, "REQ0001"),
        ({}, 422, "REQ0011"),
        ([], 422, "REQ0011"),
        ({"uri": 5}, 422, "REQ0011"),
        ({"uri": "http://127.0.0.1/", "force": "yes"}, 422, "REQ0011"),
        ({"arn": "arn:aws:lambda:eu-west-1:123456789012:function:x"}, 400, "REQ0001"),
        ({"uri": "https://127.0.0.1/", "auth": {"GoogleIdToken": {}}}, 501, "REQ0008"),
    ],
)
def test_invalid_registration_is_rejected(
    empty: RunningNode, body: object, status: int, code: str
) -> None:
    response = empty.admin("POST", "/deployments", body)
    assert (response.status, response.json()["restate_code"]) == (status, code), response
    assert response.json()["message"].startswith(f"[{code}] ")


def test_patch_changes_endpoint_and_keeps_id(empty: RunningNode) -> None:
    _, created = register(empty, metadata={"a": "b"})
    path = f"/deployments/{created['id']}"
    before = empty.admin("GET", path).json()
    assert empty.admin("PATCH", path, {}).json() == before
    assert empty.admin("PATCH", path, {"overwrite": True}).json() == before
    change = {"additional_headers": {"x-new": "1"}, "use_http_11": True}
    dry = empty.admin("PATCH", path, {**change, "dry_run": True})
    assert dry.status == 200 and dry.json()["http_version"] == "HTTP/1.1"
    assert empty.admin("GET", path).json() == before
    moved = empty.admin("PATCH", path, change)
    assert moved.status == 200
    after = moved.json()
    assert after["additional_headers"] == {"x-new": "1"}
    assert after["protocol_type"] == "RequestResponse"
    for kept in ("id", "uri", "metadata", "created_at", "min_protocol_version"):
        assert after[kept] == before[kept]
    assert {service["revision"] for service in after["services"]} == {1}
    replaced = empty.admin("PATCH", path, {"use_http_11": False, "overwrite": True}).json()
    assert replaced["http_version"] == "HTTP/2.0"
    assert {service["revision"] for service in replaced["services"]} == {1}


def test_invalid_patch_is_rejected(empty: RunningNode) -> None:
    _, created = register(empty)
    path = f"/deployments/{created['id']}"
    assert empty.admin("PATCH", f"/deployments/{_UNKNOWN}", {}).status == 404
    assert empty.admin("PATCH", "/deployments/dp_1", {}).status == 400
    assert empty.admin("PATCH", path, {"arn": "arn:x"}).status == 400
    assert empty.admin("PUT", path, {}).status == 405
    assert empty.admin("PUT", f"/v2{path}", {}).status == 200


def test_delete_deployment(empty: RunningNode) -> None:
    _, created = register(empty)
    path = f"/deployments/{created['id']}"
    refused = empty.admin("DELETE", path)
    assert refused.status == 409
    assert "serves new calls to Flow, Keyed, Probe" in refused.json()["message"]
    assert empty.admin("DELETE", f"{path}?force=maybe").status == 400
    response = empty.admin("DELETE", f"{path}?force=true")
    assert (response.status, response.body) == (202, b"")
    assert empty.admin("DELETE", f"{path}?force=true").status == 404
    assert empty.admin("GET", "/services/Probe").status == 404
    assert register(empty)[1]["services"][0]["revision"] == 1


def test_delete_several_deployments(empty: RunningNode) -> None:
    ids = [register(empty, uri=empty.service + path)[1]["id"] for path in ("/", "/mounted/")]
    path = "/deployments/bulk-delete"
    for body, status in (
        ({"deployment_ids": ids}, 501),
        ({"deployment_ids": ["dp_1"], "force": True}, 400),
        ({"deployment_ids": [_UNKNOWN] * 1001, "force": True}, 400),
        ({"force": True}, 400),
        ({"deployment_ids": []}, 200),
    ):
        assert empty.admin("POST", path, body).status == status, body
    assert len(empty.admin("GET", "/deployments").json()["deployments"]) == 2
    deleted = empty.admin("POST", path, {"deployment_ids": [*ids, _UNKNOWN] * 2, "force": True})
    document = deleted.json()
    (failed,) = document["failed"]
    assert (deleted.status, document["succeeded"]) == (200, ids)
    assert (failed["deployment_id"], failed["reason"]) == (_UNKNOWN, "not_found")
    assert empty.admin("GET", "/deployments").json() == {"deployments": []}
    assert empty.admin("GET", "/services").json() == {"services": []}


def test_deployment_is_removable_once_unused(empty: RunningNode) -> None:
    """Pinned invocations need a deployment, and so do running ones that aren't pinned yet."""
    _, old = register(empty)
    path = f"/deployments/{old['id']}"
    pinned = empty.send("/Probe/nap/send", 3600)
    empty.wait_status(pinned, "suspended")
    unpinned = empty.send("/Probe/hang/send")
    empty.wait_status(unpinned, "running")
    waiting = empty.send("/Probe/trip/send")  # has no recorded step, so any deployment can retry it
    empty.wait_status(waiting, "backing-off")
    uses = f"/perdure{path}"
    services = ["Flow", "Keyed", "Probe"]
    assert empty.admin("GET", uses).json() == {
        "id": old["id"],
        "latest_of": services,
        "pinned_invocations": 2,
        "is_removable": False,
    }
    register(empty, uri=f"{empty.service}/mounted/")
    assert empty.admin("GET", uses).json()["latest_of"] == []
    refused = empty.admin("DELETE", path)
    assert refused.status == 409
    assert refused.json()["message"].startswith("[REQ0004] 2 in-flight invocations still use dp_")
    for target in (pinned, unpinned):
        assert empty.admin("PATCH", f"/invocations/{target}/kill").status == 200
    assert empty.admin("GET", uses).json()["is_removable"]
    assert empty.admin("DELETE", path).status == 202
    assert empty.admin("GET", uses).status == 404
    assert empty.describe(waiting)["status"] == "backing-off"
    assert empty.admin("PATCH", f"/invocations/{waiting}/kill").status == 200


@pytest.mark.slow
def test_invocation_of_removed_deployment_resumes_on_latest(empty: RunningNode) -> None:
    _, old = register(empty)
    target = empty.send("/Probe/nap/send", 1)
    empty.wait_status(target, "suspended")
    assert empty.admin("DELETE", f"/deployments/{old['id']}?force=true").status == 202
    stuck = empty.wait_status(target, "backing-off")
    assert stuck["last_failure"]["error_code"] == "RT0011"
    _, new = register(empty)
    assert empty.admin("PATCH", f"/invocations/{target}/pause").status == 202
    empty.wait_status(target, "paused")
    resumed = empty.admin("PATCH", f"/invocations/{target}/resume?deployment=latest")
    assert resumed.status == 200
    assert empty.wait_status(target, "completed")["deployment"] == new["id"]


@pytest.mark.slow
def test_list_services_and_handlers(server: RunningNode) -> None:
    listed = server.admin("GET", "/services").json()["services"]
    assert [service["name"] for service in listed] == ["Flow", "Keyed", "Probe"]
    assert server.admin("GET", "/services/K%65yed").json() == listed[1]
    handlers = server.admin("GET", "/v4/services/Keyed/handlers").json()["handlers"]
    assert {handler["name"]: handler["ty"] for handler in handlers} == {
        "hold": "Exclusive",
        "put": "Exclusive",
        "put_again": "Exclusive",
        "put_other": "Exclusive",
        "peek": "Shared",
    }
    one = server.admin("GET", "/services/Probe/handlers/echo").json()
    assert one["input_description"] == one["output_description"] == "JSON string"
    assert one["retry_policy"] == {"max_attempts": None} and "ty" not in one
    trip = server.admin("GET", "/services/Probe/handlers/trip").json()
    assert trip["retry_policy"]["initial_interval"] == "1h"
    for path in ("/services/Nope", "/services/Nope/handlers", "/services/Probe/handlers/nope"):
        response = server.admin("GET", path)
        assert (response.status, response.json()["restate_code"]) == (404, "META0103")


def test_change_service_settings(empty: RunningNode) -> None:
    register(empty)
    before = empty.admin("GET", "/services/Flow").json()
    assert empty.admin("PATCH", "/services/Flow", {"public": None}).json() == before
    change = {
        "public": False,
        "idempotency_retention": "2 days 3h",
        "workflow_completion_retention": "PT1M30S",
        "journal_retention": "0s",
        "inactivity_timeout": "1500ms",
        "abort_timeout": "1w",
    }
    after = empty.admin("PATCH", "/services/Flow", change).json()
    assert after["public"] is False
    assert all(handler["public"] is False for handler in after["handlers"])
    expected = {
        "idempotency_retention": "2d 3h",
        "workflow_completion_retention": "1m 30s",
        "journal_retention": "0s",
        "inactivity_timeout": "1s 500ms",
        "abort_timeout": "7d",
    }
    assert {name: after[name] for name in expected} == expected
    assert after["revision"] == before["revision"]
    assert empty.admin("GET", "/services/Flow").json() == after
    assert after["overrides"] == [*change]
    path = "/perdure/services/Flow/overrides"
    assert empty.admin("DELETE", f"{path}?setting=colour").status == 400
    assert empty.admin("DELETE", "/perdure/services/Nope/overrides").status == 404
    assert empty.admin("DELETE", f"{path}?setting=public").json()["overrides"] == [*expected]
    assert empty.admin("DELETE", path).json() == before


@pytest.mark.parametrize(
    ("service", "body", "status"),
    [
        ("Keyed", {"workflow_completion_retention": "5m"}, 400),
        ("Keyed", {"journal_retention": "abc"}, 422),
        ("Keyed", {"journal_retention": 5}, 422),
        ("Keyed", {"public": "no"}, 422),
        ("Nope", {}, 404),
        ("Nope", {"public": True}, 404),
    ],
)
def test_invalid_service_settings_are_rejected(
    server: RunningNode, service: str, body: object, status: int
) -> None:
    assert server.admin("PATCH", f"/services/{service}", body).status == status


def test_openapi_document_of_service(server: RunningNode) -> None:
    document = server.admin("GET", "/services/Keyed/openapi").json()
    assert document["openapi"] == "3.1.0" and document["info"]["title"] == "Keyed"
    assert document["servers"] == [{"url": server.ingress_url}]
    put = document["paths"]["/restate/call/Keyed/{key}/put"]["post"]
    assert put["operationId"] == "put"
    assert {"$ref": "#/components/parameters/key"} in put["parameters"]
    flow = server.admin("GET", "/services/Flow/openapi").json()
    assert "/restate/workflow/Flow/{key}/attach" in flow["paths"]
    for name, section in (("Send", "responses"), ("delay", "parameters"), ("key", "parameters")):
        assert name in document["components"][section]
    assert server.admin("GET", "/services/Nope/openapi").status == 404


def test_paused_invocation_resumes_on_another_deployment(empty: RunningNode) -> None:
    _, old = register(empty)
    target = empty.send("/Probe/nap/send", 3600)
    empty.wait_status(target, "suspended")
    assert empty.admin("PATCH", f"/invocations/{target}/pause").status == 202
    status, new = register(empty, uri=f"{empty.service}/mounted/")
    assert status == 201 and new["id"] != old["id"]
    assert empty.describe(target)["deployment"] == old["id"]
    response = empty.admin("PATCH", f"/invocations/{target}/resume?deployment=latest")
    assert response.status == 200, response
    assert empty.wait_status(target, "suspended")["deployment"] == new["id"]


def test_restart_from_entry_keeps_journal_prefix(empty: RunningNode) -> None:
    register(empty)
    target = empty.send("/Probe/step/send", "x")
    empty.wait_status(target, "completed")
    old = {entry["index"]: entry for entry in empty.describe(target)["journal"]}
    upto = next(index for index, entry in old.items() if entry["type"] == "RunCompletion")
    response = empty.admin("PATCH", f"/invocations/{target}/restart-as-new?from={upto}")
    assert response.status == 200, response
    fresh = response.json()["new_invocation_id"]
    journal = empty.wait_status(fresh, "completed")["journal"]
    assert [entry["type"] for entry in journal] == [entry["type"] for entry in old.values()]


@pytest.mark.slow
def test_pause_and_resume(empty: RunningNode) -> None:
    def post(path: str) -> Any:
        return empty.admin("POST", f"/perdure/services/{path}")

    _, deployment = register(empty)
    for unknown in ("Nope", "Flow/handlers/nope", "Flow%2Frun"):
        assert post(f"{unknown}/pause").status == post(f"{unknown}/resume").status == 404
    assert post("Flow/resume").json() == {"resumed": []}
    pauses = [post("Flow/pause").json(), post("Flow/handlers/run/pause").json()]
    assert post("Flow/pause").json() == pauses[0]
    assert empty.admin("GET", "/services/Flow").json()["pauses"] == pauses
    assert post("Flow/handlers/run/resume").status == 409
    empty.admin("DELETE", f"/deployments/{deployment['id']}?force=true")
    assert post("Flow/resume").json() == {"resumed": pauses}


@pytest.mark.slow
def test_caller_is_told_that_its_callee_is_paused(empty: RunningNode) -> None:
    register(empty)
    empty.admin("POST", "/perdure/services/Probe/handlers/echo/pause")
    id = empty.send("/Probe/ask/send", "hello")
    wait_for(
        lambda: empty.admin("GET", f"/perdure/invocations/{id}/why").json()["sentence"],
        lambda sentence: "services resume Probe/echo" in sentence,
    )
    assert empty.describe(id)["reason"]["blocker"] == "paused"
    empty.admin("POST", "/perdure/services/Probe/resume")
    empty.wait_status(id, "completed")
