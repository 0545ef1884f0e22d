"""Lists of invocations and journals in pages, over the admin API of a running node."""

import time
from datetime import datetime

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.invocations import reading
from perdure.admin.api.invocations.filters import Filter
from perdure.core.ids import parse_invocation_id
from perdure.engine.tables.invocations import Completed, Invocation


def pages(server: RunningNode, query: str) -> list[dict[str, object]]:
    """Returns the rows of all pages of a query."""
    found: list[dict[str, object]] = []
    cursor = ""
    for _ in range(1000):
        document = server.admin("GET", f"/perdure/invocations?{query}{cursor}").json()
        found.extend(document["invocations"])
        if "cursor" not in document:
            return found
        cursor = f"&cursor={document['cursor']}"
    raise AssertionError("the last page has a cursor")


@pytest.mark.parametrize("limit", [1, 2, 7, 1000])
def test_pages_have_each_invocation_once(server: RunningNode, limit: int) -> None:
    sent = {server.send(f"/Keyed/paged-{limit}-{number}/put/send", "x") for number in range(9)}
    for invocation in sent:
        server.wait_status(invocation, "completed")
    ids = [row["id"] for row in pages(server, f"service=Keyed&handler=put&limit={limit}")]
    assert len(ids) == len(set(ids))
    assert sent <= set(ids)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 4, 1000])
def test_newest_come_first(server: RunningNode, limit: int) -> None:
    sent = [server.send(f"/Keyed/newest-{limit}-{number}/put/send", "x") for number in range(9)]
    later = server.send(f"/Keyed/newest-{limit}-0/put/send?delay=1h", "x")
    for invocation in sent:
        server.wait_status(invocation, "completed")
    rows = pages(server, f"order=newest&limit={limit}")
    order = [(str(row["created_at"]), parse_invocation_id(str(row["id"]))) for row in rows]
    assert order == sorted(order, reverse=True)
    ids = [str(row["id"]) for row in rows]
    assert set(ids) == {str(row["id"]) for row in pages(server, "")}
    assert len(ids) == len(set(ids)) and {*sent, later} <= set(ids)

    def newest(query: str) -> list[str]:
        return [str(row["id"]) for row in pages(server, f"order=newest&limit={limit}&{query}")]

    assert newest(f"key=newest-{limit}-0") == [later, sent[0]]
    assert newest(f"key=newest-{limit}-0&status=completed") == [sent[0]]
    at = str(rows[len(rows) // 2]["created_at"])
    since = [row["id"] for row in rows if str(row["created_at"]) >= at]
    assert newest(f"created_after={at}") == since
    assert newest(f"created_before={at}") == ids[len(since) :]


def test_long_rows_end_page_early(server: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "INSPECTION_BYTES_MAX", 900)
    sent = {server.send(f"/Keyed/long-{number}/put/send", "x") for number in range(5)}
    for invocation in sent:
        server.wait_status(invocation, "completed")
    page = server.admin("GET", "/perdure/invocations?service=Keyed").json()
    assert 0 < len(page["invocations"]) < 5
    for order in ("none", "newest"):
        ids = [row["id"] for row in pages(server, f"service=Keyed&order={order}")]
        assert len(ids) == len(set(ids)) and sent <= set(ids)


def test_filter_by_status_reads_no_completed_invocations(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.wait_status(server.send("/Probe/echo/send", "x"), "completed")
    later = {server.send("/Probe/echo/send?delay=1h", "x") for _ in range(5)}
    read: set[type] = set()
    admits = Filter.admits

    def record(wanted: Filter, row: Invocation) -> bool:
        read.add(type(row))
        return admits(wanted, row)

    monkeypatch.setattr(Filter, "admits", record)
    ids = [row["id"] for row in pages(server, "status=scheduled,paused&limit=2")]
    assert len(ids) == len(set(ids)) and later <= set(ids)
    assert read and Completed not in read


def test_filter_by_key_status_and_service(server: RunningNode) -> None:
    holder = server.send("/Keyed/filtered/hold/send")
    waiting = server.send("/Keyed/filtered/put/send", "x")
    later = server.send("/Keyed/filtered/put/send?delay=1h", "x")
    other = server.send("/Keyed/filtered-not/hold/send")
    server.wait_status(holder, "running")
    server.wait_status(other, "running")

    def ids(query: str) -> set[object]:
        return {row["id"] for row in pages(server, query)}

    assert ids("key=filtered") == {holder, waiting, later}
    assert ids("key=filtered&limit=1") == {holder, waiting, later}
    assert ids("key=filtered&status=running") == {holder}
    assert ids("key=filtered&status=invoked,scheduled") == {holder, later}
    assert ids("key=filtered&status=inboxed") == {waiting}
    assert ids("key=filtered&service=Probe") == set()
    assert other in ids("service=Keyed&status=running")
    assert all(row["service"] == "Keyed" for row in pages(server, "service=Keyed"))


def test_filter_by_creation_time(server: RunningNode) -> None:
    def found(query: str) -> set[object]:
        return {row["id"] for row in pages(server, f"key=timed&{query}")}

    first = server.send("/Keyed/timed/put/send", "x")
    at = str(server.describe(first)["created_at"])
    wait_for(lambda: time.time() * 1000, lambda now: int(now) > _milliseconds(at))
    second = server.send("/Keyed/timed/put/send", "y")
    later = str(server.describe(second)["created_at"])
    assert found(f"created_before={later}") == {first}
    assert found(f"created_after={later}") == {second}
    assert found(f"created_after={at}&created_before={later}") == {first}
    assert found(f"created_after={at}") == {first, second}
    assert found(f"created_before={at}") == set()
    assert found("created_after=2000-01-01T00:00:00%2B02:00") == {first, second}
    assert found("created_after=9000-01-01T00:00:00Z") == set()


def _milliseconds(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    "query",
    [
        *("status=nonsense", "limit=0", "limit=1001", "limit=x", "cursor=inv_1", "status="),
        *("order=oldest", "order=newest&cursor=x", "order=newest&cursor=00"),
        *("created_after=noon", "created_before=2026-01-31T12:00:00", "created_after=0"),
    ],
)
def test_invalid_query_is_rejected(server: RunningNode, query: str) -> None:
    response = server.admin("GET", f"/perdure/invocations?{query}")
    assert (response.status, response.json()["restate_code"]) == (400, "REQ0001")


def test_completed_invocation_has_all_fields(server: RunningNode) -> None:
    target = server.send("/Probe/step/send", "x", **{"idempotency-key": "full"})
    server.wait_status(target, "completed")
    shown = server.describe(target)
    assert shown["target"] == "Probe/step" and shown["invoked_by"] == "ingress"
    assert shown["idempotency_key"] == "full"
    assert shown["result"] == {"kind": "success", "outcome": "succeeded"}
    assert shown["deployment"].startswith("dp_1") and shown["protocol_version"] >= 5
    assert "expires_at" in shown and "key" not in shown
    entries = shown["journal"]
    assert [entry["index"] for entry in entries] == list(range(shown["journal_length"]))
    assert [entry["type"] for entry in entries if entry["is_command"]] == [
        "Input",
        "Run",
        "Sleep",
        "Output",
    ]
    (ran,) = [entry for entry in entries if entry["type"] == "Run"]
    assert ran["name"] == "first"
    (result,) = [entry for entry in entries if entry["type"] == "RunCompletion"]
    assert result["completion_ids"] == ran["completion_ids"]
    assert ran["size"] > len("first")
    assert all(entry["appended_at"].endswith("Z") for entry in entries)


@pytest.mark.parametrize(("bytes_max", "count"), [(1 << 20, 2), (1, 1)])
def test_journal_pages(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch, bytes_max: int, count: int
) -> None:
    """A page ends at the requested number of entries, or at the limit of bytes."""
    target = server.send("/Probe/step/send", "x")
    server.wait_status(target, "completed")
    whole = server.describe(target)["journal"]
    monkeypatch.setattr(reading, "INSPECTION_BYTES_MAX", bytes_max)
    found: list[object] = []
    start = 0
    while True:
        path = f"/perdure/invocations/{target}?from={start}&limit=2"
        document = server.admin("GET", path).json()
        found.extend(document["journal"])
        if "next_from" not in document:
            break
        assert len(document["journal"]) == count
        start = document["next_from"]
    assert found == whole


def test_deployment_filter_finds_a_failure_before_the_first_step(server: RunningNode) -> None:
    target = server.send("/Probe/trip/send")
    shown = server.wait_status(target, "backing-off")
    assert "deployment" not in shown
    query = f"status=backing-off&deployment={shown['last_attempt_deployment']}"
    assert target in server.admin("GET", f"/perdure/invocations?{query}").body.decode()
    assert server.admin("PATCH", f"/invocations/{target}/kill").status == 200


def test_failing_invocation_shows_error_and_next_retry(server: RunningNode) -> None:
    target = server.send("/Probe/trip/send")
    shown = server.wait_status(target, "backing-off")
    assert shown["retry_count"] == 1 and shown["next_retry_at"] > shown["created_at"]
    assert "tripped" in shown["last_failure"]["message"]
    assert shown["last_failure"]["error_code"] == "RT0007"
    assert shown["events"][0]["event"] == "transient_error"
    assert server.admin("PATCH", f"/invocations/{target}/pause").status == 202
    paused = server.wait_status(target, "paused")
    assert paused["status"] == "paused"
    assert [event["event"] for event in paused["events"]] == ["transient_error", "paused"]


def test_cancelled_invocation_is_shown_as_such(server: RunningNode) -> None:
    target = server.send("/Probe/hang/send")
    assert "is_cancelling" not in server.wait_status(target, "running")
    assert server.admin("PATCH", f"/invocations/{target}/cancel").status == 202
    assert server.describe(target)["is_cancelling"] is True
    (listed,) = [row for row in pages(server, "handler=hang") if row["id"] == target]
    assert (listed["status"], listed["is_cancelling"]) == ("running", True)
    assert listed["cancel_reason"] == "requested"
    assert listed["reason"]["sentence"].startswith("being cancelled on request; ")
    assert server.admin("PATCH", f"/invocations/{target}/kill").status == 200
    assert "is_cancelling" not in server.describe(target)


def test_cancelled_invocation_that_fails_again_ends(server: RunningNode) -> None:
    """Its next attempt would be in an hour."""
    target = server.send("/Probe/trip/send")
    server.wait_status(target, "backing-off")
    assert server.admin("PATCH", f"/invocations/{target}/cancel").status == 202
    shown = server.wait_status(target, "completed")
    assert shown["result"] == {
        "kind": "failure",
        "code": 409,
        "message": "canceled",
        "outcome": "cancelled",
    }


def test_suspended_invocation_shows_awaited_completions(server: RunningNode) -> None:
    target = server.send("/Probe/nap/send", 3600)
    shown = server.wait_status(target, "suspended")
    (sleep,) = [entry for entry in shown["journal"] if entry["type"] == "Sleep"]
    assert sleep["wake_up_at"] > shown["created_at"]
    assert sleep["completion_ids"][0] in shown["awaiting"]["completions"]


def test_failed_invocation_shows_failure(server: RunningNode) -> None:
    target = server.send("/Probe/refuse/send")
    shown = server.wait_status(target, "completed")
    assert shown["result"] == {
        "kind": "failure",
        "code": 418,
        "message": "never",
        "outcome": "failed",
    }


@pytest.mark.parametrize(
    ("path", "status"),
    [("inv_1", 400), ("inv_18vwCfGUHwE30pTv2hoWWWUwYyFI6Nlsu7", 404)],
)
def test_unknown_invocation(server: RunningNode, path: str, status: int) -> None:
    assert server.admin("GET", f"/perdure/invocations/{path}").status == status


@pytest.mark.parametrize("is_direct", [True, False])
def test_object_that_calls_itself_is_named(server: RunningNode, is_direct: bool) -> None:
    key = f"itself-{is_direct}"
    caller = server.send(f"/Keyed/{key}/put_again/send", is_direct)
    query = f"service=Keyed&key={key}&status=pending"
    (pending,) = wait_for(lambda: pages(server, query), bool)
    assert pending["deadlocked_with"] == caller
    detail = server.admin("GET", f"/perdure/invocations/{pending['id']}").json()
    assert detail["deadlocked_with"] == caller
    behind = server.send(f"/Keyed/{key}/put/send", "x")
    assert "deadlocked_with" not in server.wait_status(behind, "pending")
    events = server.describe(caller)["events"]
    codes = {event["failure"]["error_code"] for event in events if "failure" in event}
    assert codes == ({"CALL0001"} if is_direct else set())
    server.admin("PATCH", f"/invocations/{caller}/kill")
    server.wait_status(behind, "completed")


def test_objects_that_wait_for_each_other_are_named(server: RunningNode) -> None:
    keys = ("mutual-1", "mutual-2")
    holders = [
        server.send(f"/Keyed/{key}/put_other/send", other)
        for key, other in zip(keys, reversed(keys), strict=True)
    ]
    for key, holder in zip(keys, holders, strict=True):
        query = f"service=Keyed&key={key}&status=pending"
        wait_for(
            lambda query=query: [row.get("deadlocked_with") for row in pages(server, query)],
            lambda found, holder=holder: found == [holder],
        )
    server.admin("PATCH", f"/invocations/{holders[0]}/kill")
    server.wait_status(holders[1], "completed")


def test_hidden_children_are_neither_listed_nor_changed(server: RunningNode) -> None:
    parent = server.send("/Probe/ask/send", "x", **{"x-perdure-labels": "family=hidden"})
    server.wait_status(parent, "completed")
    query = "label=family=hidden&limit=1"
    wait_for(lambda: len(pages(server, f"{query}&status=completed")), lambda count: count == 3)
    assert [row["id"] for row in pages(server, f"{query}&children=hide")] == [parent]
    job = {"verb": "purge", "filter": {"label": "family=hidden", "children": "hide"}}
    assert server.admin("POST", "/perdure/jobs", job).json()["total"] == 1
    left = wait_for(lambda: pages(server, query), lambda rows: len(rows) == 2)
    assert {row["invoked_by_id"] for row in left} == {parent}
