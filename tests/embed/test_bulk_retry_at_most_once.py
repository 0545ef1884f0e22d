"""A bulk retry skips and reports the invocations whose at-most-once steps it could repeat."""

import pytest
from tests.embed.admin_requests import admin

from perdure import Service, TerminalError, Workflow, handler, step

blog = Service("RetriedBlog", elsewhere=True)
posts = list[str]()


@step(at_most_once=True)
async def post() -> None:
    posts.append("hello")


@blog.handler
async def relay(depth: int) -> None:
    await (relay(depth - 1) if depth else post())


class Announcement(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await post()


@blog.handler
async def publish(way: str) -> None:
    if way == "step":
        await post()
    elif way == "calls":
        await relay(3)
    elif way == "workflow":
        await Announcement("a").run()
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
    assert admin(durable, "GET", f"/perdure/jobs/{job['id']}")["failed_ids"] == [id]
    assert posts == ["hello"]


@pytest.mark.parametrize(("way", "count"), [("nothing", 0), ("workflow", 1)])
def test_retry_that_repeats_no_such_step_goes_ahead(durable, way, count):
    assert len(retry(durable, fail(durable, way))["succeeded"]) == 1
    assert len(posts) == count


def test_other_nodes_can_follow_the_calls(durable):
    ids, started = [fail(durable, "calls")], []
    for id in ids:
        steps = admin(durable, "GET", f"/internal/invocations/{id}/started-steps")
        ids += steps["next_ids"]
        started.append(steps["has_started"])
    assert started == [False] * 4 + [True]
