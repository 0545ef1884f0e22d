"""Jobs that change all matching invocations."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.http.job_registry import Job, JobStatus, Matches
from perdure.core.errors import PartitionUnavailable


def create(server: RunningNode, verb: str, **fields: object) -> dict[str, Any]:
    """Starts a job, and returns its first status or the preview."""
    response = server.admin("POST", "/perdure/jobs", {"verb": verb, **fields})
    assert response.status in (200, 201), response
    found: dict[str, Any] = response.json()
    return found


def wait_end(server: RunningNode, job: str) -> dict[str, Any]:
    return wait_for(
        lambda: server.admin("GET", f"/perdure/jobs/{job}").json(),
        lambda found: found["state"] != "running",
    )


def test_job_resumes_all_paused(server: RunningNode) -> None:
    first = server.send("/Keyed/jobs/hold/send")
    ids = {first} | {server.send(f"/Keyed/jobs-{number}/hold/send") for number in range(30)}
    # Other tests leave invocations behind.
    since = server.describe(first)["created_at"]
    selected = {"service": "Keyed", "handler": "hold", "created_after": since}
    for id in ids:
        server.wait_status(id, "running")
    preview = create(server, "pause", filter=selected, dry_run=True)
    assert preview["count"] == len(ids) and not preview["has_more"]
    assert preview["services"] == [{"service": "Keyed", "count": len(ids)}]
    assert len(preview["sample"]) == 10
    job = create(server, "pause", filter=selected)
    assert job["total"] == len(ids)
    ended = wait_end(server, job["id"])
    assert (ended["state"], ended["done"], ended["failed"]) == ("done", len(ids), 0)
    # Paused once their attempts have ended.
    wrong = create(server, "purge", filter={**selected, "status": "running,paused"}, dry_run=True)
    assert wrong["count"] == 0 and sum(wrong["left_out"].values()) == len(ids)
    assert job["id"] in {each["id"] for each in server.admin("GET", "/perdure/jobs").json()["jobs"]}
    killed = create(server, "kill", ids=sorted(ids))
    assert wait_end(server, killed["id"])["done"] == len(ids)


def test_job_lists_the_runs_that_it_started(server: RunningNode) -> None:
    id = server.send("/Keyed/listed/hold/send")
    server.wait_status(id, "running")
    assert wait_end(server, create(server, "kill", ids=[id])["id"])["done_ids"] == [id]
    server.wait_status(id, "completed")
    assert wait_end(server, create(server, "pause", ids=[id])["id"])["done_ids"] == []
    (rerun,) = wait_end(server, create(server, "restart-as-new", ids=[id])["id"])["done_ids"]
    assert rerun == server.describe(id)["rerun_as"]
    wait_end(server, create(server, "kill", ids=[rerun])["id"])


def test_job_reports_what_it_left_out(server: RunningNode) -> None:
    ids = [server.send("/Keyed/left-out/hold/send?delay=1h") for _ in range(3)]
    selected = {"service": "Keyed", "key": "left-out"}
    assert create(server, "pause", filter=selected, dry_run=True)["left_out"] == {"scheduled": 3}
    ended = wait_end(server, create(server, "pause", filter=selected)["id"])
    assert (ended["total"], ended["done"], ended["skipped"]) == (3, 0, 3)
    (note,) = ended["skips"]
    assert sorted(note["ids"]) == sorted(ids) and "perdure services pause" in note["reason"]
    killed = wait_end(server, create(server, "kill", filter=selected)["id"])
    assert (killed["done"], killed["skipped"]) == (3, 0)
    assert create(server, "pause", filter=selected, dry_run=True)["skips"] == []


def test_refusals_are_grouped(server: RunningNode) -> None:
    ids = [server.send("/Probe/echo/send", "x") for _ in range(3)]
    for id in ids:
        server.wait_status(id, "completed")
    ended = wait_end(server, create(server, "cancel", ids=ids)["id"])
    assert (ended["state"], ended["done"], ended["failed"]) == ("done", 0, 3)
    (group,) = ended["failures"]
    assert group["count"] == 3 and "it has completed" in group["reason"]
    assert sorted(ended["failed_ids"]) == sorted(ids)


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"verb": "cancel"}, 400),
        ({"verb": "cancel", "filter": {"servise": "Probe"}}, 400),
        ({"verb": "cancel", "filter": {"status": "odd"}}, 400),
        ({"verb": "cancel", "filter": {"service": "x"}, "ids": ["inv_1"]}, 400),
        ({"verb": "explode", "filter": {"service": "x"}}, 422),
    ],
)
def test_unclear_jobs_are_refused(server: RunningNode, body: object, status: int) -> None:
    assert server.admin("POST", "/perdure/jobs", body).status == status


@pytest.mark.parametrize(("job", "status"), [("job_0_1f", 404), ("job_9_1f", 400), ("x", 400)])
def test_unknown_job(server: RunningNode, job: str, status: int) -> None:
    assert server.admin("GET", f"/perdure/jobs/{job}").status == status


def test_lost_job_warns_about_verbs_that_are_not_idempotent(server: RunningNode) -> None:
    message = server.admin("GET", "/perdure/jobs/job_0_1f").json()["message"]
    assert "signal" in message and "restart-as-new" in message


def run_job(pages: int, stop_after: int | None = None, fails_at: int | None = None) -> JobStatus:
    """Runs a job over pages of ten invocations."""
    status = JobStatus(
        id="job", verb="kill", filter={}, state="running", started_at="", total=0, has_more=False,
        failures=[], failed_ids=[],
    )  # fmt: skip

    async def read(cursor: str | None) -> Matches:
        page = int(cursor or 0)
        if page == fails_at:
            raise PartitionUnavailable("no leader")
        following = str(page + 1) if page + 1 < pages else None
        return Matches([f"{page}-{number}" for number in range(10)], following)

    async def apply(ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        if stop_after is not None and status.done + len(ids) >= stop_after:
            job.stop()
        return []

    async def run() -> None:
        job.start()
        await job.wait()

    job = Job(status, read, apply, lambda: "then", lambda: None)
    asyncio.run(run())
    return status


def test_job_ends_with_last_page() -> None:
    status = run_job(3)
    assert (status.state, status.done, status.ended_at) == ("done", 30, "then")


def test_stopped_job_changes_no_more() -> None:
    status = run_job(100, stop_after=20)
    assert (status.state, status.done) == ("stopped", 20)


def test_job_without_leader_fails_with_reason() -> None:
    status = run_job(3, fails_at=1)
    assert (status.state, status.done) == ("failed", 10)
    assert status.error and "no leader" in status.error


def test_every_label_parameter_narrows_the_list(server: RunningNode) -> None:
    first = server.send("/Probe/echo/send", "x", **{"x-perdure-labels": "job=a,part=1"})
    server.send("/Probe/echo/send", "x", **{"x-perdure-labels": "job=a,part=2"})

    def listed(query: str) -> list[str]:
        page = server.admin("GET", f"/perdure/invocations?{query}").json()
        return [each["id"] for each in page["invocations"]]

    assert listed("label=job=a&label=part=1") == listed("label=part=1,job=a") == [first]
    assert listed("label=part=1&label=part=2") == listed("label=job=") == []
    for text in ("", "job", "job=a,"):
        body = {"verb": "kill", "filter": {"label": text}}
        assert server.admin("POST", "/perdure/jobs", body).status == 400
