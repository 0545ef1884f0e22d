"""Operations on invocations over HTTP, for each state of an invocation."""

import itertools

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

_KEYS = itertools.count()
_OK, _ACCEPTED = 200, 202

_STATES = (
    "unknown",
    "completed",
    "scheduled",
    "pending",
    "running",
    "suspended",
    "backing-off",
    "paused",
)
# HTTP status of each operation, by state in the order of ``_STATES``.
_MATRIX = {
    "cancel": (404, 409, 200, 200, 202, 202, 202, 202),
    "kill": (404, 409, 200, 200, 200, 200, 200, 200),
    "purge": (404, 200, 409, 409, 409, 409, 409, 409),
    "purge-journal": (404, 200, 409, 409, 409, 409, 409, 409),
    "pause": (404, 409, 409, 409, 202, 202, 202, 200),
    "resume": (404, 409, 425, 425, 200, 200, 200, 200),
    "restart-as-new": (404, 200, 425, 425, 409, 409, 409, 409),
}
_CASES = [
    (operation, state, status)
    for operation, statuses in _MATRIX.items()
    for state, status in zip(_STATES, statuses, strict=True)
]
_UNKNOWN = "inv_18vwCfGUHwE30pTv2hoWWWUwYyFI6Nlsu7"


def make_invocation(server: RunningNode, state: str) -> str:
    """Starts an invocation, waits until it has the state, and returns its id."""
    key = f"k{next(_KEYS)}"
    match state:
        case "unknown":
            return _UNKNOWN
        case "completed":
            found = server.send("/Probe/echo/send", "x")
        case "scheduled":
            found = server.send("/Probe/echo/send?delay=1h", "x")
        case "pending":
            holder = server.send(f"/Keyed/{key}/hold/send")
            server.wait_status(holder, "running")
            found = server.send(f"/Keyed/{key}/hold/send")
        case "running":
            found = server.send("/Probe/hang/send")
        case "suspended":
            found = server.send("/Probe/nap/send", 3600)
        case "backing-off":
            found = server.send("/Probe/trip/send")
        case "paused":
            found = make_invocation(server, "suspended")
            assert server.admin("PATCH", f"/invocations/{found}/pause").status == _ACCEPTED
        case _:
            raise AssertionError(state)
    server.wait_status(found, state)
    return found


@pytest.mark.parametrize(("operation", "state", "status"), _CASES)
def test_status_of_operation_by_state(
    server: RunningNode, operation: str, state: str, status: int
) -> None:
    target = make_invocation(server, state)
    response = server.admin("PATCH", f"/invocations/{target}/{operation}")
    assert response.status == status, response
    if status in (_OK, _ACCEPTED):
        assert response.body == b"" or operation == "restart-as-new"
    else:
        document = response.json()
        assert document["restate_code"].startswith("REQ")
        assert target in document["message"]


def test_kill_ends_a_running_invocation(server: RunningNode) -> None:
    target = make_invocation(server, "running")
    assert server.admin("PATCH", f"/invocations/{target}/kill").status == _OK
    shown = server.wait_status(target, "completed")
    assert shown["result"] == {
        "kind": "failure",
        "code": 409,
        "message": "killed",
        "outcome": "killed",
    }


def test_purge_removes_invocation(server: RunningNode) -> None:
    target = make_invocation(server, "completed")
    assert server.admin("PATCH", f"/invocations/{target}/purge").status == _OK
    assert server.admin("GET", f"/perdure/invocations/{target}").status == 404


def test_purge_journal_keeps_result_and_prevents_restart(server: RunningNode) -> None:
    target = make_invocation(server, "completed")
    assert server.admin("PATCH", f"/invocations/{target}/purge-journal").status == _OK
    shown = server.describe(target)
    assert shown["journal"] == [] and shown["result"] == {"kind": "success", "outcome": "succeeded"}
    response = server.admin("PATCH", f"/invocations/{target}/restart-as-new")
    assert (response.status, response.json()["restate_code"]) == (410, "REQ0013")


def test_resume_retries_backing_off_invocation_at_once(server: RunningNode) -> None:
    target = make_invocation(server, "backing-off")
    before = server.describe(target)["retry_count"]
    assert server.admin("PATCH", f"/invocations/{target}/resume").status == _OK
    wait_for(
        lambda: server.describe(target),
        lambda shown: shown["status"] == "backing-off" and shown["retry_count"] == before + 1,
    )


def test_restart_runs_same_input(server: RunningNode) -> None:
    target = server.send("/Probe/step/send", "again")
    server.wait_status(target, "completed")
    response = server.admin("PATCH", f"/invocations/{target}/restart-as-new?from=0")
    fresh = response.json()["new_invocation_id"]
    assert fresh != target and fresh[:16] == target[:16]
    shown = server.wait_status(fresh, "completed")
    assert shown["target"] == "Probe/step"
    assert (shown["invoked_by"], shown["invoked_by_id"]) == ("restart_as_new", target)


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("from=0&deployment=latest", 200),
        ("deployment=Keep", 200),
        ("from=1", 200),
        ("from=999", 400),
        ("from=-1", 400),
        ("from=x", 400),
        ("deployment=nonsense", 400),
        ("deployment=dp_10GKJsDUCgXLbXSpQ8sSCDM", 400),
    ],
)
def test_restart_parameters(server: RunningNode, query: str, status: int) -> None:
    target = server.send("/Probe/step/send", "x")
    server.wait_status(target, "completed")
    response = server.admin("PATCH", f"/invocations/{target}/restart-as-new?{query}")
    assert response.status == status, response


def test_restart_of_workflow_is_rejected(server: RunningNode) -> None:
    target = server.send("/Flow/once/run/send")
    server.wait_status(target, "completed")
    assert server.admin("PATCH", f"/invocations/{target}/restart-as-new").status == 422


@pytest.mark.parametrize(
    ("state", "deployment", "status"),
    [
        ("paused", "keep", 200),
        ("paused", "latest", 200),
        ("suspended", "Latest", 200),
        ("running", "latest", 200),
        ("running", "dp_10GKJsDUCgXLbXSpQ8sSCDM", 409),
        ("completed", "latest", 409),
        ("scheduled", "latest", 425),
        ("unknown", "latest", 404),
        ("paused", "nonsense", 400),
        ("paused", "dp_10GKJsDUCgXLbXSpQ8sSCDM", 400),
    ],
)
def test_resume_with_deployment(
    server: RunningNode, state: str, deployment: str, status: int
) -> None:
    target = make_invocation(server, state)
    response = server.admin("PATCH", f"/invocations/{target}/resume?deployment={deployment}")
    assert response.status == status, response


def test_backing_off_invocation_changes_deployment_after_pause(server: RunningNode) -> None:
    target = make_invocation(server, "backing-off")
    other = "dp_10GKJsDUCgXLbXSpQ8sSCDM"
    refused = server.admin("PATCH", f"/invocations/{target}/resume?deployment={other}")
    assert "pause it first" in refused.json()["message"]
    server.admin("PATCH", f"/invocations/{target}/pause")
    server.wait_status(target, "paused")
    resumed = server.admin("PATCH", f"/invocations/{target}/resume?deployment=latest")
    assert resumed.status == _OK


@pytest.mark.parametrize("operation", [*_MATRIX])
def test_malformed_invocation_id_is_rejected(server: RunningNode, operation: str) -> None:
    response = server.admin("PATCH", f"/invocations/inv_1/{operation}")
    assert response.status == 400
    assert "invocation_id" in response.json()["message"]


@pytest.mark.parametrize("mode", ["", "?mode=cancel", "?mode=Kill"])
def test_delete_invocation_is_always_accepted(server: RunningNode, mode: str) -> None:
    assert server.admin("DELETE", f"/invocations/{_UNKNOWN}{mode}").status == _ACCEPTED
    target = make_invocation(server, "suspended")
    assert server.admin("DELETE", f"/invocations/{target}{mode}").status == _ACCEPTED
    shown = server.wait_status(target, "completed")
    assert shown["result"]["code"] == 409


def test_delete_invocation_with_mode_purge(server: RunningNode) -> None:
    target = make_invocation(server, "completed")
    assert server.admin("DELETE", f"/invocations/{target}?mode=foo").status == 400
    assert server.admin("DELETE", f"/invocations/{target}?mode=purge").status == _ACCEPTED
    assert server.admin("GET", f"/perdure/invocations/{target}").status == 404


_BATCH = "/internal/invocations_batch_operations"


@pytest.mark.parametrize("prefix", ["", "/v4"])
def test_batch_lists_successes_and_failures(server: RunningNode, prefix: str) -> None:
    suspended = make_invocation(server, "suspended")
    completed = make_invocation(server, "completed")
    ids = [suspended, completed, _UNKNOWN]
    response = server.admin("POST", f"{prefix}{_BATCH}/kill", {"invocation_ids": ids})
    assert response.status == _OK
    document = response.json()
    assert document["succeeded"] == [suspended]
    assert [each["invocation_id"] for each in document["failed"]] == [completed, _UNKNOWN]
    assert all(each["error"].startswith("[REQ") for each in document["failed"])


def test_batch_restart_and_resume(server: RunningNode) -> None:
    done, paused = make_invocation(server, "completed"), make_invocation(server, "paused")
    restarted = server.admin(
        "POST", f"{_BATCH}/restart-as-new", {"invocation_ids": [done], "deployment": "latest"}
    ).json()
    assert restarted["succeeded"][0]["old_invocation_id"] == done
    server.wait_status(restarted["succeeded"][0]["new_invocation_id"], "completed")
    resumed = server.admin("POST", f"{_BATCH}/resume", {"invocation_ids": [paused]})
    assert resumed.json() == {"succeeded": [paused], "failed": []}


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"invocation_ids": ["nonsense"]}, 422),
        ({"invocation_ids": "nonsense"}, 422),
        ({}, 422),
        ({"invocation_ids": [_UNKNOWN] * 1001}, 400),
        ({"invocation_ids": []}, 200),
    ],
)
def test_status_of_batch_by_body(server: RunningNode, body: object, status: int) -> None:
    assert server.admin("POST", f"{_BATCH}/cancel", body).status == status
