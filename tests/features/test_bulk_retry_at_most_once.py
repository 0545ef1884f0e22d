"""A bulk retry skips and reports the invocations whose at-most-once steps it could repeat."""

import asyncio

import pytest
from tests.embed.admin_requests import admin

from perdure import Retry, Service, TerminalError, Workflow, continue_as_new, handler, step
from perdure.sdk.steps.step_options import DeclaredSteps

blog = Service("RetriedBlog", elsewhere=True)
posts = list[str]()
errors = list[type[Exception]]()


@step(at_most_once=True)
async def post() -> None:
    posts.append("hello")


@step(at_most_once=True, retry=Retry(on=OSError, tries=2))
async def post_during_outage() -> None:
    if errors:
        raise errors.pop(0)
    posts.append("hello")


@blog.handler
async def relay(depth: int) -> None:
    await (relay(depth - 1) if depth else post())


@blog.handler
async def continued(is_first: bool) -> None:
    if not is_first:
        return None
    await post()
    return continue_as_new(False)


@blog.handler(retention=1, journal_retention=1)
async def expired() -> None:
    await post()


@blog.handler
async def late() -> None:
    await asyncio.sleep(600)
    await post()


class Announcement(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await post()


@blog.handler
async def publish(way: str) -> None:
    if way == "step":
        await post()
    elif way in ("calls", "purge", "purge-journal"):
        await relay(3)
    elif way == "outage":
        await post_during_outage()
    elif way == "workflow":
        await Announcement("a").run()
    elif way == "continued":
        await continued(True)
    elif way == "expired":
        await expired()
    elif way == "late":
        late.send()
    raise TerminalError("no thanks")


def fail(durable, way):
    posts.clear()
    durable.serve(blog, Announcement)
    run = durable.client.send(publish, way)
    durable.advance(seconds=5)
    return run.id


def retry(durable, id):
    path = "/internal/invocations_batch_operations/retry"
    response = admin(durable, "POST", path, {"invocation_ids": [id]})
    durable.advance(seconds=5)
    return response


@pytest.mark.parametrize("way", ["step", "calls"])
def test_started_step_is_reported_by_batches_and_jobs(durable, way):
    id = fail(durable, way)
    (skipped,) = retry(durable, id)["skipped"]
    assert skipped["needs_review"] and "at-most-once" in skipped["reason"]
    job = admin(durable, "POST", "/perdure/jobs", {"verb": "retry", "ids": [id]})
    durable.advance(seconds=5)
    job = admin(durable, "GET", f"/perdure/jobs/{job['id']}")
    assert (job["failed"], job["skipped"], job["skips"][0]["ids"]) == (0, 1, [id])
    assert posts == ["hello"]


@pytest.mark.parametrize(("way", "count"), [("nothing", 0), ("workflow", 1)])
def test_retry_that_repeats_no_such_step_goes_ahead(durable, way, count):
    assert len(retry(durable, fail(durable, way))["succeeded"]) == 1
    assert len(posts) == count


@pytest.mark.parametrize("way", ["continued", "expired", "purge", "purge-journal", "late"])
def test_step_that_no_journal_shows_is_repeated_only_on_request(durable, way):
    fail(durable, way)
    if way.startswith("purge"):
        admin(durable, "POST", "/perdure/jobs", {"verb": way, "filter": {"handler": "relay"}})
    durable.advance(minutes=2)
    failed = durable.client.list(status="failed")
    (skip,) = failed.retry(from_failure=False).skips
    assert (skip.code, skip.needs_review) == ("unverified", True)
    assert failed.retry(from_failure=False, include=skip.include).done == 1
    durable.advance(hours=1)
    assert len(posts) == 2


@pytest.mark.parametrize(("way", "done"), [("late", 1), ("continued", 0)])
def test_without_a_declared_step_gaps_matter_once_one_has_started(durable, monkeypatch, way, done):
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", False)
    fail(durable, way)
    assert durable.client.list(status="failed").retry(from_failure=False).done == done


@pytest.mark.parametrize(
    ("last", "done"), [(ConnectionRefusedError, 1), (ConnectionResetError, 0), (KeyError, 0)]
)
def test_step_is_retried_if_all_of_its_errors_were_safe(durable, last, done):
    errors[:] = ConnectionRefusedError, last
    assert len(retry(durable, fail(durable, "outage"))["succeeded"]) == len(posts) == done


def test_other_nodes_can_follow_the_calls(durable):
    ids, started = [fail(durable, "calls")], []
    for id in ids:
        steps = admin(durable, "GET", f"/internal/invocations/{id}/work")
        ids += steps.get("calls", ())
        started.append("has_started_step" in steps)
    assert started == [False] * 4 + [True]


@blog.handler
async def post_among_others(is_called: bool) -> None:
    await asyncio.gather(relay(1) if is_called else post(), proofread())
    await proofread()


@step
async def proofread() -> None:
    pass


def preview_rerun(durable, id, query):
    preview = admin(durable, "GET", f"/invocations/{id}/restart-as-new/preview?{query}")
    return [each["code"] for each in preview["warnings"]]


@pytest.mark.parametrize(
    ("way", "query", "is_repeated"),
    [
        ("step", "from_step=post", True),
        ("step", "from=0", True),
        ("calls", "from_step=relay", True),
        ("calls", "from_entry=0&force=true", True),
        ("workflow", "from_entry=0", False),
        ("nothing", "from_entry=0", False),
    ],
)
def test_single_rerun_warns_if_it_repeats_the_step(durable, way, query, is_repeated):
    warnings = preview_rerun(durable, fail(durable, way), query)
    assert warnings == ["repeats_at_most_once"] * is_repeated


def test_rerun_does_not_warn_of_a_step_that_had_no_effect(durable):
    errors[:] = [ConnectionRefusedError] * 2
    assert not preview_rerun(durable, fail(durable, "outage"), "from_entry=0")


@pytest.mark.parametrize("is_called", [False, True])
@pytest.mark.parametrize("step_name", ["proofread%231", "proofread%232"])
def test_rerun_warns_only_if_the_step_runs_again(durable, is_called, step_name):
    posts.clear()
    durable.serve(blog)
    id = durable.client.send(post_among_others, is_called).id
    durable.advance(seconds=5)
    warnings = preview_rerun(durable, id, f"from_step={step_name}")
    admin(durable, "PATCH", f"/invocations/{id}/restart-as-new?from_step={step_name}")
    durable.advance(seconds=5)
    assert len(posts) == 1 + len(warnings)
