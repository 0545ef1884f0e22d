"""Totals of unfinished invocations, the use of deployments, and the search by one word."""

from typing import Any
from urllib.parse import quote, urlencode

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.dashboard import overview
from perdure.admin.api.dashboard.totals import (
    FailureGroup,
    KeyQueue,
    ServiceTotal,
    StatusTotal,
    Totals,
    merge,
)
from perdure.admin.api.deployments.deployment_json import DeploymentTotal
from perdure.core.errors import PartitionUnavailable

EARLY, LATE = "2026-01-01T00:00:00.000Z", "2026-01-02T00:00:00.000Z"


def part(count: int, at: str, *, is_more: bool = False) -> Totals:
    """Returns the totals of a partition in which some payments fail."""
    return Totals(
        statuses=[
            StatusTotal(status="paused", count=count, is_more=is_more, oldest_at=at, oldest=at)
        ],
        services=[ServiceTotal(service="Pay", counts={"paused": count})],
        deployments=[DeploymentTotal(id="dp_1", unfinished=count, failing=1, oldest_at=at)],
        failures=[
            FailureGroup(
                service="Pay", handler="pay", message="refused", text="refused", count=count,
                first_at=at, last_at=at, deployments=["dp_1"], example=at,
            )
        ],
        queues=[KeyQueue(service="Pay", key=at, waiting=count, holder="inv_1", held_since=at)],
        looked_at=count,
        is_complete=not is_more,
    )  # fmt: skip


def test_partitions_are_merged() -> None:
    total = merge([part(2, LATE), part(5, EARLY, is_more=True)])
    (paused,) = [each for each in total.statuses if each.count]
    assert paused == StatusTotal(
        status="paused", count=7, is_more=True, oldest_at=EARLY, oldest=EARLY
    )
    assert total.services == [ServiceTotal(service="Pay", counts={"paused": 7})]
    (deployment,) = total.deployments
    assert (deployment.unfinished, deployment.failing, deployment.oldest_at) == (7, 2, EARLY)
    (group,) = total.failures
    assert (group.count, group.first_at, group.last_at) == (7, EARLY, LATE)
    assert group.deployments == ["dp_1"]
    assert [queue.waiting for queue in total.queues] == [5, 2]
    assert (total.looked_at, total.is_complete) == (7, False)


def test_overview_names_failures_and_queues(server: RunningNode) -> None:
    failing = server.send("/Probe/trip/send")
    server.wait_status(failing, "backing-off")
    holder = server.send("/Keyed/queue/hold/send")
    server.wait_status(holder, "running")
    waiting = [server.send("/Keyed/queue/put/send", "x") for _ in range(3)]
    server.wait_status(waiting[-1], "pending")

    def read() -> dict[str, Any]:
        found: dict[str, Any] = server.admin("GET", "/perdure/overview").json()
        return found

    def queue_of(found: dict[str, Any]) -> list[dict[str, Any]]:
        return [each for each in found["queues"] if each["key"] == "queue"]

    found = wait_for(read, lambda it: [each["waiting"] for each in queue_of(it)] == [3])
    (queue,) = queue_of(found)
    assert (queue["holder"], queue["held_by"]) == (holder, "Keyed/queue/hold") and queue["why"]
    (group,) = [each for each in found["failures"] if each["handler"] == "trip"]
    assert group["service"] == "Probe" and "tripped" in group["message"]
    query = {"error": group["message"], "status": "backing-off"}
    assert failing in {row["id"] for row in _list(server, query)}
    counts = {each["status"]: each["count"] for each in found["statuses"]}
    assert counts["pending"] >= 3 and counts["backing-off"] >= 1
    assert found["is_complete"] and found["missing"] == []
    deployments = server.admin("GET", "/perdure/deployments").json()["deployments"]
    (used,) = [each for each in deployments if "Probe" in each["latest_of"]]
    assert used["unfinished"] >= 2 and used["failing"] >= 1
    server.admin("PATCH", f"/invocations/{holder}/kill")


def test_invocations_whose_rows_are_not_read_are_counted(
    server: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = [server.send("/Probe/trip/send?delay=1h") for _ in range(9)]

    def read() -> list[dict[str, Any]]:
        return [server.admin("GET", f"/perdure/overview?partition={n}").json() for n in range(3)]

    def scheduled(parts: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [
            each for part in parts for each in part["statuses"] if each["status"] == "scheduled"
        ]

    whole = scheduled(read())
    assert sum(each["count"] for each in whole) >= len(sent)
    monkeypatch.setattr(overview, "OVERVIEW_ROWS_MAX", 1)
    monkeypatch.setattr(overview, "INSPECTION_ROWS_PER_ITERATION", 2)
    parts = read()
    assert scheduled(parts) == whole
    assert not all(part["is_complete"] for part in parts)
    for id in sent:
        server.admin("PATCH", f"/invocations/{id}/kill")


def _list(server: RunningNode, query: dict[str, str]) -> list[dict[str, Any]]:
    path = f"/perdure/invocations?order=newest&{urlencode(query)}"
    rows: list[dict[str, Any]] = server.admin("GET", path).json()["invocations"]
    return rows


def test_find_knows_ids_keys_and_names(server: RunningNode) -> None:
    target = server.send("/Probe/echo/send", "x", **{"idempotency-key": "order-4711"})
    server.send("/Keyed/4711%2Fb/put/send", "x")

    def find(text: str) -> list[tuple[str, str]]:
        response = server.admin("GET", f"/perdure/find?q={quote(text, safe='')}")
        hits = response.json()["hits"]
        return [(hit["kind"], hit["name"]) for hit in hits]

    assert find(target) == [("invocation", target)]
    assert find("order-4711") == [("idempotency-key", "order-4711")]
    assert ("object", "4711/b") in wait_for(lambda: find("4711/b"), bool)
    assert find("probe")[0] == ("service", "Probe")
    assert ("handler", "Keyed/put_again") in find("again")
    assert find("part0001") == [("error-code", PartitionUnavailable.code)]
    assert find("nothing like this") == [] and find("") == []
