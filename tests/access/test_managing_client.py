"""What the client can list and change with keys of limited rights."""

import json
from typing import Any

import pytest
from tests.access.conftest import KEYS, bearer
from tests.admin.api.running_node import RunningNode

from perdure import AccessRefused, SyncClient, TerminalError
from perdure.access.caller import Caller
from perdure.access.permissions import Grant, Permission, Role
from perdure.admin.api.operations.batches import acting_viewer
from perdure.core.hashing import idempotent_invocation_id
from perdure.core.ids import format_invocation_id


def connect(node: RunningNode, key: str) -> SyncClient:
    return SyncClient(node.ingress_url, admin_url=node.admin_url, token=KEYS[key])


@pytest.mark.slow
def test_keys_see_and_change_only_their_own(closed_node: RunningNode) -> None:
    headers = {**bearer("admin"), "x-perdure-labels": "suite=tenants"}
    for key in ("eu-tenant", "us-tenant"):
        closed_node.send(f"/Keyed/{key}/hold/send", **headers)
    wanted: dict[str, Any] = {"labels": {"suite": "tenants"}}
    with connect(closed_node, "caller") as caller, pytest.raises(AccessRefused):
        caller.list(**wanted).page()
    with connect(closed_node, "viewer") as viewer:
        other, _ = sorted(viewer.list(**wanted), key=lambda run: run.key != "us-tenant")
        with pytest.raises(AccessRefused):
            viewer.list(**wanted).kill()
    with connect(closed_node, "limited") as limited:
        assert [run.key for run in limited.list(**wanted)] == ["eu-tenant"]
        with pytest.raises(TerminalError, match="no invocation"):
            limited.request("GET", f"/restate/invocation/{other.id}/status", b"", {})
        assert limited.list(**wanted).signal("unused").done == 1
        assert limited.list(**wanted).kill().done == 1
    with connect(closed_node, "operator") as operator:
        assert operator.list(**wanted).kill().done == 1


@pytest.mark.slow
def test_unique_key_is_found_only_by_those_who_may_call(closed_node: RunningNode) -> None:
    def look_up(client: SyncClient, key: str) -> str:
        target = {"target": "uniqueInvocation", "service": "Keyed", "handler": "hold"}
        body = json.dumps(target | {"key": key, "uniqueKey": "k"}).encode()
        return json.loads(client.request("POST", "/restate/lookup", body, {}))["invocationId"]

    headers = {**bearer("admin"), "x-perdure-unique": "join:k", "x-perdure-labels": "suite=unique"}
    for key in ("eu-unique", "us-unique"):
        closed_node.send(f"/Keyed/{key}/hold/send", **headers)
    with connect(closed_node, "viewer") as viewer, pytest.raises(AccessRefused):
        look_up(viewer, "eu-unique")
    with connect(closed_node, "limited") as limited:
        assert look_up(limited, "eu-unique").startswith("inv_")
        for key in ("us-unique", "us-unused"):
            with pytest.raises(AccessRefused):
                look_up(limited, key)
    with connect(closed_node, "operator") as operator:
        assert operator.list(labels={"suite": "unique"}).kill().done == 2


@pytest.mark.slow
def test_joined_call_leads_only_to_a_visible_invocation(closed_node: RunningNode) -> None:
    def follow(client: SyncClient, key: str) -> str:
        id = format_invocation_id(idempotent_invocation_id("Keyed", key, "hold", "second"))
        return json.loads(client.request("GET", f"/perdure/invocations/{id}?joined=true", b"", {}))[
            "key"
        ]

    headers = {**bearer("admin"), "x-perdure-unique": "join:k", "x-perdure-labels": "suite=joined"}
    for key in ("eu-joined", "us-joined"):
        for call in ("first", "second"):
            closed_node.send(f"/Keyed/{key}/hold/send", **headers, **{"idempotency-key": call})
    with SyncClient(closed_node.admin_url, token=KEYS["limited"]) as limited:
        assert follow(limited, "eu-joined") == "eu-joined"
        with pytest.raises(TerminalError, match="no invocation"):
            follow(limited, "us-joined")
    with connect(closed_node, "operator") as operator:
        assert operator.list(labels={"suite": "joined"}).kill().done == 2


@pytest.mark.slow
def test_listed_result_is_hidden_from_a_key_that_may_only_look(closed_node: RunningNode) -> None:
    labels = {"suite": "results"}
    with connect(closed_node, "admin") as admin:
        headers = {"content-type": "application/json", "x-perdure-labels": "suite=results"}
        admin.request("POST", "/Probe/echo", b'"secret"', headers)
        assert [run.result() for run in admin.list(labels=labels)] == ["secret"]
    with connect(closed_node, "viewer") as viewer:
        [run] = viewer.list(labels=labels)
        with pytest.raises(AccessRefused):
            run.result()


def test_bulk_signal_needs_both_rights_for_an_invocation() -> None:
    grants = [Grant(role=Role.CALLER), Grant(rights=(Permission.ACT,), services=("Own",))]
    viewer = acting_viewer(Caller("key/mixed", grants), Permission.COMPLETE)
    assert viewer is not None
    assert viewer.may(Permission.LOOK, "Own") and not viewer.may(Permission.LOOK, "Other")
