"""What readers see of a stream when its invocation continues as new or is rerun."""

import asyncio
import json

import pytest

from perdure import (
    Service,
    Workflow,
    continue_as_new,
    handler,
    invocation,
    signal,
    step,
    stream,
    streams,
)
from perdure.embed.engine import Embedded
from perdure.testing import Durable

stories = Service("RunStories", elsewhere=True)
_tasks: list[asyncio.Task[None]] = []


@step
async def begin(piece: str, name: str) -> None:
    async with streams.open(piece=piece, name=name) as out:
        await out.send("begin")


@step
async def finish(piece: str, name: str) -> None:
    async with streams.open(piece=piece, name=name) as out:
        await out.send("finish")


@stories.handler
async def tell(piece: str, name: str = "") -> None:
    await stream("title", name=name)
    await begin(piece, name)
    await finish(piece, name)
    await stream("end", name=name)


class RunStory(Workflow, elsewhere=True):
    @handler
    async def run(self, piece: str, waits: bool = False) -> None:
        await tell.function(piece)
        if waits:
            await signal("done", int)


@stories.handler
async def count_down(left: int) -> str:
    if left:
        _tasks.append(asyncio.create_task(stream(left)))
        await asyncio.sleep(0)
        continue_as_new(left - 1)
    return invocation().id


@stories.handler
async def repeat(left: int) -> None:
    await begin("text", "")
    if left:
        continue_as_new(left - 1)


@pytest.mark.parametrize("piece", ["", "text"])
@pytest.mark.parametrize("target", [tell, RunStory("a").run], ids=["service", "workflow"])
def test_rerun_publishes_each_message_once(durable: Durable, target, piece: str) -> None:
    durable.serve(stories, RunStory)
    run = durable.run(target, piece)
    for from_step in ("finish", "begin", None):
        run = run.rerun(from_step=from_step)
        assert run.published == ["title", "begin", "finish", "end"]


def test_reopened_stream_outlives_its_old_expiry(durable: Durable) -> None:
    durable.serve(stories, RunStory)
    run = durable.run(RunStory("a").run, "", True)
    run.signal("done", 1)
    run = run.rerun(from_step="finish")
    durable.advance(days=2)
    assert run.published == ["title", "begin", "finish", "end"]


def test_rerun_has_the_additional_streams(durable: Durable) -> None:
    durable.serve(stories)
    started = durable.client.send(tell, "", "notes/a")
    started.result()
    rerun = started.rerun(from_step="finish")
    assert list(rerun.stream("notes/a")) == ["title", "begin", "finish", "end"]


def test_step_of_the_next_run_is_not_a_retry(durable: Durable) -> None:
    durable.serve(stories)
    run = durable.run(repeat, 2)
    assert run.published == run.rerun().published == ["begin"] * 3


def test_message_in_flight_precedes_the_next_run(durable: Durable) -> None:
    durable.serve(stories)
    assert durable.run(count_down, 3).published == [3, 2, 1]


def test_message_in_flight_is_not_lost_on_an_open_connection() -> None:
    async def run() -> None:
        async with Embedded(None, stories) as engine:
            id = await engine.call(count_down, 3)
            content = await engine.request("GET", f"/perdure/streams/{id}", b"", {})
            assert json.loads(content) == [3, 2, 1]

    asyncio.run(run())
