"""Which requests of the admin API are in the audit log, and what never is."""

import json
from typing import Any

import pytest
from tests.access.conftest import KEYS, bearer
from tests.admin.api.running_node import HttpResponse, RunningNode
from tests.support.polling import wait_for

from perdure.access.audit import Verifier
from perdure.access.audit_file import list_files
from perdure.access.permissions import Permission
from perdure.admin.api.application import ROUTES
from perdure.admin.api.http.request_recorder import CONFIDENTIAL, is_change, is_read

MARK = "mark4711"  # in all that is private


def ask(
    node: RunningNode, method: str, path: str, body: object = None, *, caller: str = "admin"
) -> HttpResponse:
    headers = {"content-type": "application/json", "x-note": MARK, **bearer(caller)}
    return node.admin(method, path, body, headers=headers)


def text_of(node: RunningNode) -> str:
    folder = node.node.config.base_dir / node.node.config.node_name / "audit"
    return "".join(path.read_text() for path in list_files(folder))


def lines_of(node: RunningNode, did: str) -> list[dict[str, Any]]:
    found = map(json.loads, text_of(node).splitlines())
    return [line for line in found if line["did"] == did]


def change_of(node: RunningNode, did: str, on: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the two lines of the latest change, once it has both. Other tests change things."""
    found = wait_for(
        lambda: [line for line in lines_of(node, did) if line.get("on") == on],
        lambda lines: bool(lines) and "outcome" in lines[-1],
    )
    return found[-2], found[-1]


def test_every_changing_route_is_a_change() -> None:
    by_id = {route.operation_id: route for route in ROUTES}
    assert by_id.keys() >= CONFIDENTIAL
    reading = {
        "query",
        "look_up_invocations",
        "preview_schedule",
        "find_retry_positions",
        "encode_payload",
        "decode_payload",
    }
    for name, route in by_id.items():
        if route.method != "GET" and route.permission in set(Permission):
            assert is_change(route) != (name.removesuffix("_of_handler") in reading), name
        else:
            assert not is_change(route), name
    assert is_read(by_id["get_state"]) and is_read(by_id["back_up_metadata"])
    assert not is_read(by_id["list_services"])


@pytest.mark.slow
def test_change_has_a_line_before_and_after(closed_node: RunningNode) -> None:
    deployment = ask(closed_node, "GET", "/deployments").json()["deployments"][0]["id"]
    body = {"additional_headers": {"authorization": MARK}}
    assert ask(closed_node, "PATCH", f"/deployments/{deployment}", body).status == 200
    begun, ended = change_of(closed_node, "update_deployment", deployment)
    assert (begun["who"], begun["from"]) == ("key/admin", "127.0.0.1")
    assert "outcome" not in begun
    assert (ended["of"], ended["outcome"]) == (begun["seq"], 200)
    assert ask(closed_node, "PATCH", "/services/None", {"public": True}).status == 404
    assert change_of(closed_node, "update_service", "None public=true")[1]["outcome"] == 404


@pytest.mark.slow
def test_private_values_are_never_recorded(closed_node: RunningNode) -> None:
    state = {"object_key": "eu-1", "new_state": {"value": MARK, MARK: "x"}}
    requests = (
        ("POST", "/services/Keyed/state", state),
        ("GET", "/perdure/state/Keyed/eu-1", None),
        ("POST", "/query", {"query": f"select '{MARK}'"}),
        ("POST", f"/perdure/call/Probe/echo?token={MARK}", MARK),
        ("POST", f"/perdure/promises/Flow/w/p/resolve?x={MARK}", MARK),
        ("PUT", "/perdure/views/shop", {"content": MARK}),
        ("POST", "/deployments", {"uri": f"http://me:{MARK}@127.0.0.1:1/?{MARK}", "x": MARK}),
        ("POST", "/perdure/jobs", {"verb": "kill", "ids": [], "filter": {"text": MARK}}),
        ("POST", "/perdure/keys", {"name": "marked", "role": "viewer", "note": MARK}),
        ("POST", "/perdure/keys", {"name": "marked", "role": "viewer"}),
        ("DELETE", "/perdure/keys/marked", None),
        ("GET", f"/perdure/audit?text={MARK}", None),
    )
    for method, path, body in requests:
        assert ask(closed_node, method, path, body).status < 500, path
    wrong = {"authorization": f"Bearer pdk_{MARK}", "x-perdure-key": f"pdk_{MARK}"}
    for _ in range(3):
        assert closed_node.admin("GET", "/services", headers=wrong).status == 401
    assert ask(closed_node, "POST", "/perdure/keys", {}, caller="viewer").status == 403
    change_of(closed_node, "delete_key", "marked")
    text = text_of(closed_node)
    assert MARK not in text
    assert not any(key in text for key in KEYS.values())
    change_of(closed_node, "edit_state", "Keyed object_key=eu-1")
    change_of(closed_node, "create_key", "name=marked role=viewer")
    assert "Keyed" in [line.get("on") for line in lines_of(closed_node, "get_state")]
    wait_for(
        lambda: {(line.get("who"), line.get("on")) for line in lines_of(closed_node, "refused")},
        lambda refused: {("", "AUTH0002"), ("key/viewer", "AUTH0003")} <= refused,
    )


@pytest.mark.slow
def test_sign_ins_are_recorded(closed_node: RunningNode) -> None:
    assert ask(closed_node, "POST", "/perdure/session", {"key": KEYS["operator"]}).status == 204
    wait_for(
        lambda: [(line["who"], line["from"]) for line in lines_of(closed_node, "sign_in")],
        lambda lines: ("key/operator", "127.0.0.1") in lines,
    )
    assert ask(closed_node, "POST", "/perdure/session", {"key": f"pdk_{MARK}"}).status == 401
    assert MARK not in text_of(closed_node)


@pytest.mark.slow
def test_log_is_shown_and_exported(closed_node: RunningNode) -> None:
    ask(closed_node, "PATCH", "/services/Other", {"public": True})
    shown = ask(closed_node, "GET", "/perdure/audit?limit=1&text=Other").json()["lines"]
    assert [(line["did"], line["outcome"]) for line in shown] == [("update_service", 404)]
    verifier = Verifier()
    page: dict[str, Any] = {"next": ""}
    while page["next"] is not None:
        page = ask(closed_node, "GET", f"/perdure/audit/export?after={page['next']}").json()
        for line in page["lines"]:
            verifier.add(line.encode())
    assert verifier.count >= 2
    assert verifier.finish() == []
    assert ask(closed_node, "GET", "/perdure/audit/export?after=x").status == 400
    assert ask(closed_node, "GET", "/perdure/audit", caller="operator").status == 403


@pytest.mark.parametrize("operation", ["get_attempts", "get_schedule"])
def test_reading_log_lines_or_a_scheduled_input_is_audited(operation: str) -> None:
    (route,) = (each for each in ROUTES if each.operation_id == operation)
    assert is_read(route)
