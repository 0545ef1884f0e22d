"""Schedules over the admin API, with a service of the official SDK that is called."""

import time
from itertools import pairwise
from typing import Any
from urllib.parse import quote

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

ECHO = {"call": "Probe/echo", "input": "hi"}


def path(name: str, verb: str = "") -> str:
    return f"/perdure/schedules/{quote(name, safe='')}{verb}"


def put(server: RunningNode, name: str, **fields: Any) -> dict[str, Any]:
    given = {key: value for key, value in (ECHO | fields).items() if value is not None}
    response = server.admin("PUT", path(name), given)
    assert response.status == 200, response
    found: dict[str, Any] = response.json()
    return found


def runs(server: RunningNode, name: str) -> list[dict[str, Any]]:
    response = server.admin("GET", path(name, "?runs=100"))
    assert response.status == 200, response
    found: list[dict[str, Any]] = response.json()["runs"]
    return found


def ended(server: RunningNode, name: str, count: int = 1) -> list[dict[str, Any]]:
    """Returns the runs once so many of them have ended."""
    return wait_for(
        lambda: runs(server, name),
        lambda found: sum("ended_at" in run for run in found) >= count,
    )


@pytest.mark.slow
def test_calls_handler_at_planned_times(server: RunningNode) -> None:
    change = put(server, "every second", every="1s")
    assert change["change"] == "created"
    assert len(change["next"]) == 5
    found = ended(server, "every second", 2)
    assert {run["status"] for run in found if "ended_at" in run} == {"succeeded"}
    invocation = server.admin("GET", f"/perdure/invocations/{found[-1]['invocation_id']}").json()
    assert invocation["target"] == "Probe/echo"
    assert invocation["invoked_by"] == "schedule"
    assert server.admin("DELETE", path("every second")).status == 200
    assert server.admin("GET", path("every second")).status == 404


@pytest.mark.slow
def test_moment_runs_once_and_schedule_is_done(server: RunningNode) -> None:
    soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 4))
    put(server, "launch", at=soon)
    (run,) = ended(server, "launch")
    assert run["planned_at"] == soon.replace("Z", ".000Z")
    found = server.admin("GET", path("launch")).json()
    assert (found["status"], "next_at" in found) == ("done", False)


def test_same_definition_changes_nothing(server: RunningNode) -> None:
    assert put(server, "same", cron="0 2 * * *", zone="Europe/Berlin")["change"] == "created"
    assert put(server, "same", cron="0 2 * * *", zone="Europe/Berlin")["change"] == "unchanged"
    assert put(server, "same", cron="0 3 * * *")["change"] == "changed"
    found = server.admin("GET", path("same")).json()
    assert found["definition"] == {"call": "Probe/echo", "input": "hi", "cron": "0 3 * * *"}


def test_dry_run_stores_nothing(server: RunningNode) -> None:
    response = server.admin("PUT", path("dry", "?dry_run=true"), {**ECHO, "cron": "@daily"})
    assert response.json()["change"] == "created"
    assert server.admin("GET", path("dry")).status == 404


def test_trigger_pause_and_resume(server: RunningNode) -> None:
    put(server, "nightly", cron="0 2 * * *")
    response = server.admin("POST", path("nightly", "/trigger"))
    assert response.status == 200, response
    assert response.json()["runs"][0]["cause"] == "trigger"
    assert ended(server, "nightly")[0]["status"] == "succeeded"
    assert server.admin("POST", path("nightly", "/pause")).status == 200
    found = server.admin("GET", path("nightly")).json()
    assert (found["status"], found["pause_reason"]) == ("paused", "paused by an operator")
    assert server.admin("POST", path("nightly", "/resume")).status == 200
    assert server.admin("GET", path("nightly")).json()["next_at"]


def test_backfill_reports_runs_that_wait_for_a_resume(server: RunningNode) -> None:
    put(server, "held", cron="0 2 * * *")
    server.admin("POST", path("held", "/pause"))
    days = {"from": "2026-01-05", "to": "2026-01-07"}
    first, second = server.admin("POST", path("held", "/backfill"), days).json()["runs"]
    assert "reason" not in first
    assert second["status"] == "queued" and "paused" in second["reason"]
    server.admin("POST", path("held", "/resume"))
    assert [run["status"] for run in ended(server, "held", 2)] == ["succeeded"] * 2


@pytest.mark.parametrize(
    ("start", "end", "reason"),
    [("2026-01-07", "2026-01-05", "ends before it starts"), ("2999-01-05", "2999-01-07", "future")],
)
def test_backfill_refuses_an_impossible_period(
    server: RunningNode, start: str, end: str, reason: str
) -> None:
    put(server, "impossible", cron="@daily")
    response = server.admin("POST", path("impossible", "/backfill"), {"from": start, "to": end})
    assert response.status == 400 and reason in response.json()["message"]


def test_backfill_preview_starts_nothing(server: RunningNode) -> None:
    def preview(query: str = "") -> list[str | None]:
        target = path("previewed", f"/backfill?from=2026-01-05&to=2026-01-06{query}")
        return [each.get("reason") for each in server.admin("GET", target).json()["times"]]

    put(server, "previewed", cron="@daily")
    assert (preview(), runs(server, "previewed")) == ([None, None], [])
    server.admin("POST", path("previewed", "/backfill"), {"from": "2026-01-05", "to": "2026-01-05"})
    ended(server, "previewed")
    assert preview() == ["it has already run", None]
    assert preview("&force=true") == [None, None]


def test_backfill_runs_missed_times_one_after_the_other(server: RunningNode) -> None:
    put(server, "reports", cron="0 2 * * *")
    week = {"from": "2026-01-05", "to": "2026-01-11T12:00:00Z"}
    response = server.admin("POST", path("reports", "/backfill"), week)
    assert [run["planned_at"][8:10] for run in response.json()["runs"]] == [
        *("05", "06", "07", "08", "09", "10", "11")
    ]
    found = ended(server, "reports", 7)
    assert [run["status"] for run in found] == ["succeeded"] * 7
    starts = sorted((run["started_at"], run["ended_at"]) for run in found)
    assert all(end <= start for (_, end), (start, _) in pairwise(starts))
    again = server.admin("POST", path("reports", "/backfill"), week)
    assert {run["invocation_id"] for run in again.json()["runs"]} == {
        run["invocation_id"] for run in found
    }


@pytest.mark.slow
def test_backfill_does_not_repeat_a_forgotten_run(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def backfill(at: str) -> dict[str, Any]:
        response = server.admin("POST", path("frequent", "/backfill"), {"from": at, "to": at})
        (run,) = response.json()["runs"]
        return run

    def retain(duration: str) -> None:
        change = {"journal_retention": duration}
        assert server.admin("PATCH", "/services/Probe", change).status == 200

    put(server, "frequent", cron="* * * * * *", overlap="allow")
    history = ended(server, "frequent", 2)
    first, second = [run["planned_at"] for run in history if "ended_at" in run][:2]
    monkeypatch.setattr("perdure.node.schedules.backfills.SCHEDULE_RUNS_KEPT", 1)
    with monkeypatch.context() as patch:
        patch.setattr("perdure.engine.schedules.SCHEDULE_RUNS_KEPT", 1)
        patch.setattr("perdure.engine.schedules.SCHEDULE_RUNS_TRIM_COUNT", 1)
        wait_for(lambda: runs(server, "frequent"), lambda found: found[-1]["planned_at"] > first)
    retained = backfill(first)
    retain("1ms")
    forgotten, missed = backfill(second), backfill("2020-01-01T00:00:00Z")
    retain("1d")
    server.admin("DELETE", path("frequent"))
    assert retained["invocation_id"] in [run.get("invocation_id") for run in history]
    assert forgotten["status"] == "skipped" and "may have run already" in forgotten["reason"]
    assert "invocation_id" in missed


def test_backfill_repeats_an_earlier_one_only_if_forced(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def backfill(first: int, last: int, **options: bool) -> list[dict[str, Any]]:
        days = {"from": f"2026-01-0{first}", "to": f"2026-01-0{last}", **options}
        response = server.admin("POST", path("bills", "/backfill"), days)
        wait_for(lambda: server.admin("GET", path("bills")).json()["running"], lambda n: n == 0)
        return list(response.json()["runs"])

    monkeypatch.setattr("perdure.engine.schedules.SCHEDULE_RUNS_KEPT", 2)
    monkeypatch.setattr("perdure.engine.schedules.SCHEDULE_RUNS_TRIM_COUNT", 1)
    put(server, "bills", cron="@daily")
    earlier = backfill(1, 3) + backfill(4, 4)
    forgotten, *remembered = backfill(1, 4)
    assert forgotten["status"] == "skipped" and "an earlier backfill" in forgotten["reason"]
    assert [run["status"] for run in remembered] == ["succeeded"] * 3
    monkeypatch.undo()
    forced = backfill(1, 4, force=True)
    assert len({run["invocation_id"] for run in earlier + forced}) == 8
    assert [run["status"] for run in runs(server, "bills")[-4:]] == ["succeeded"] * 4


def test_workflow_has_a_key_for_each_run(server: RunningNode) -> None:
    call = "Flow/{planned-at}/run"
    put(server, "flows", call=call, input=None, cron="0 2 * * *", overlap="allow")
    for _ in range(2):
        server.admin("POST", path("flows", "/trigger"))
    assert {run["status"] for run in ended(server, "flows", 2)} == {"succeeded"}


def test_calls_have_scope_and_limit_key(server: RunningNode) -> None:
    put(server, "scoped", cron="0 2 * * *", scope="acme", limit_key="growth")
    server.admin("POST", path("scoped", "/trigger"))
    (run,) = ended(server, "scoped")
    assert run["status"] == "succeeded"
    invocation = server.describe(run["invocation_id"])
    assert (invocation["scope"], invocation["limit_key"]) == ("acme", "growth")


@pytest.mark.slow
def test_failures_pause_schedule(server: RunningNode) -> None:
    put(server, "failing", call="Probe/refuse", input=None, every="1s", pause_on_failure=2)
    found = wait_for(
        lambda: server.admin("GET", path("failing")).json(),
        lambda shown: shown["status"] == "paused",
    )
    assert found["pause_reason"] == "2 runs in a row have failed"
    assert [run["status"] for run in runs(server, "failing")] == ["failed"] * 2


def test_lists_by_name_in_pages(server: RunningNode) -> None:
    names = [f"list-{number}" for number in range(5)]
    for name in names:
        put(server, name, cron="0 2 * * *")
    found: list[str] = []
    query = "/perdure/schedules?prefix=list-&limit=2"
    page = server.admin("GET", query).json()
    while True:
        found += [row["name"] for row in page["schedules"]]
        if "next_after" not in page:
            break
        page = server.admin("GET", f"{query}&after={page['next_after']}").json()
    assert found == names


def test_shows_next_times_while_people_type(server: RunningNode) -> None:
    fields = {**ECHO, "cron": "0 9 1 1 *", "except": "2027-01-01"}
    response = server.admin("POST", "/perdure/schedule-preview?count=2", fields)
    assert response.json() == {"next": ["2028-01-01T09:00:00.000Z", "2029-01-01T09:00:00.000Z"]}


@pytest.mark.parametrize(
    ("fields", "status", "reason"),
    [
        ({"cron": "0 25 * * *"}, 400, "cron '0 25 \\* \\* \\*': bad hour"),
        ({"cron": "0 9 ? * MON"}, 400, "use \\* instead of \\?"),
        ({"cron": "0 0 30 2 *"}, 400, "month 2 never has a day 30"),
        ({"cron": "0 2 * * *", "zone": "Europe/Berln"}, 400, "such as Europe/Berlin"),
        ({"every": "often"}, 400, "'often' is not a valid interval"),
        ({"at": "tomorrow"}, 400, "'tomorrow' is not a valid time"),
        ({}, 400, "cron, every or at"),
        ({"cron": "@daily", "call": "Probe/nothing"}, 404, "no handler Probe/nothing"),
        ({"cron": "@daily", "call": "Nobody/echo"}, 404, "no service 'Nobody'"),
        ({"cron": "@daily", "call": "Keyed/hold"}, 400, "expected {service}/{key}/{handler}"),
        ({"cron": "@daily", "call": "Flow/a/run"}, 400, "write Flow/{planned-at}/run"),
        ({"cron": "@daily", "overlap": "never"}, 422, "Invalid enum value 'never'"),
        ({"cron": "@daily", "corn": "1"}, 422, "unknown field `corn`"),
    ],
)
def test_refuses_with_advice(
    server: RunningNode, fields: dict[str, Any], status: int, reason: str
) -> None:
    response = server.admin("PUT", path("wrong"), {**ECHO, **fields})
    assert response.status == status, response
    assert reason.replace("\\", "") in response.json()["message"]
