"""A step with ``at_most_once=True`` never repeats an attempt whose outcome is unknown."""

import asyncio
import os
import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.embed.admin_requests import admin

from perdure import (
    OutcomeUnknown,
    PauseForPeople,
    Pool,
    Retry,
    RetryLater,
    Service,
    StepFailed,
    create_step_table,
    current_step,
    step,
    sync,
)
from perdure.node.workers.workers import Workers
from perdure.sdk.api.middleware import around_steps
from perdure.sdk.protocol import start_message
from perdure.sdk.runtime import slots
from perdure.sdk.steps.start_guard import StartGuard
from perdure.testing import Stuck

pytestmark = pytest.mark.usefixtures("in_real_processes")

blog = Service("AtMostOnceBlog", elsewhere=True)
attempts = []
chosen = {}


def submit(delays: list[float]) -> str:
    attempts.append(number := current_step().attempt)
    if number <= len(delays):
        raise RetryLater(delays[number - 1])
    return "posted"


@step(at_most_once=True)
async def post(delays: list[float]) -> str:
    return submit(delays)


@step(at_most_once=True, process=True, retry=Retry(on=Exception, tries=2))
def die(delays: list[float]) -> str:
    os._exit(1)


async def call(delays):
    try:
        return await chosen["step"](delays)
    except OutcomeUnknown as error:
        return f"unknown {error.exception_type}".strip()
    except StepFailed as error:
        return f"failed {error.exception_type}"


@blog.handler
async def publish(delays: list[float]) -> str:
    return await call(delays)


@blog.handler(pools=[Pool("blog", rate="6/1m", burst=1)])
async def publish_in_pool(delays: list[float]) -> str:
    return await call(delays)


@blog.handler
def publish_synchronously(delays: list[float]) -> str:
    try:
        return sync.step(submit, at_most_once=True)(delays)
    except OutcomeUnknown:
        return "unknown"


@blog.handler
async def publish_all() -> list[str]:
    return await asyncio.gather(post([]), post([0.1]), post([600]))


@blog.handler
async def publish_in_cleanup() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await post([])


@pytest.fixture(autouse=True)
def served(durable):
    attempts.clear()
    chosen["step"] = post
    durable.serve(blog)


@pytest.fixture(params=["streaming", "request-response"])
def any_transport(request, served, durable, monkeypatch):
    if request.param == "request-response":
        monkeypatch.setattr(Workers, "serve", lambda *_: False)
        durable.serve(blog, replay="each")


@pytest.mark.slow
@pytest.mark.usefixtures("any_transport")
@pytest.mark.parametrize(
    "handler", [publish, publish_in_pool, publish_synchronously], ids=["async", "pool", "sync"]
)
def test_no_crash_repeats_an_attempt(durable, handler):
    results = []
    for run in durable.crashes(handler, [600]):
        results.append(run.result)
        assert attempts in ([[1, 2]] if run.result == "posted" else [[], [1], [1, 2]])
        attempts.clear()
    assert "unknown" in results
    assert results[-1] == "posted"


def test_inline_step_waits_for_its_start(durable):
    chosen["step"] = step(submit, at_most_once=True, thread=False)
    for _ in durable.crashes(publish, []):
        assert attempts in ([], [1])
        attempts.clear()


@pytest.mark.usefixtures("any_transport")
def test_concurrent_steps_have_their_own_marks(durable):
    assert durable.run(publish_all).result == ["posted"] * 3
    assert sorted(attempts) == [1, 1, 1, 2, 2]


@pytest.mark.usefixtures("any_transport")
def test_step_runs_during_cleanup(durable):
    run = durable.client.send(publish_in_cleanup)
    run.cancel()
    durable.advance(seconds=5)
    assert attempts == [1]


def test_start_is_not_committed_until_a_thread_is_free(durable, monkeypatch):
    def count_starts() -> int:
        return len(current_step().handler_attempt.steps.marks.latest)

    service = Service("AtMostOnceThreads", elsewhere=True)

    @service.handler
    async def crowd() -> list[int]:
        guarded = step(count_starts, at_most_once=True)
        return await asyncio.gather(guarded(), guarded(), step(count_starts)(), guarded())

    monkeypatch.setattr(slots, "thread_limit", lambda: 1)
    durable.serve(service)
    assert durable.run(crowd).result == [1, 2, 2, 3]


def test_crash_during_a_backoff_loses_nothing(durable):
    run = durable.client.send(publish, [600])
    durable.advance(seconds=100)
    durable._crash()
    durable.advance(seconds=400)
    assert attempts == [1]
    assert run.result() == "posted"
    assert attempts == [1, 2]


@pytest.mark.parametrize("delays", [[], [0.1]])
def test_step_that_outlives_its_attempt_is_adopted(durable, delays):
    def disconnect(delays):
        if not attempts:
            current_step().handler_attempt.stop()
        return submit(delays)

    durable.stub(post, disconnect)
    assert durable.run(publish, delays).result == "posted"
    assert attempts == [1, 2][: len(delays) + 1]


@pytest.mark.parametrize("event", ["stop", "drain", "end_input"])
def test_unconfirmed_start_is_not_an_unknown_outcome(durable, monkeypatch, event):
    write, events = StartGuard._write, [event]

    def write_and_interrupt(guard, invocation, kind):
        write(guard, invocation, kind)
        if events:
            getattr(invocation, events.pop())()

    monkeypatch.setattr(StartGuard, "_write", write_and_interrupt)
    assert durable.run(publish, []).result == "posted"
    assert attempts == [1]


def test_journal_shows_what_each_mark_records(durable):
    run = durable.run(publish, [5])
    assert run.result == "posted"
    entries = admin(durable, "GET", f"/perdure/invocations/{run.id}")["journal"]
    assert [each["name"] for each in entries if each["type"] == "StepMark"] == [
        f"{kind} (completion 1)" for kind in ("started", "cleared", "started")
    ]


def test_exception_is_not_retried(durable):
    durable.stub(post, "posted", fails=[OSError()])
    assert durable.run(publish, []).result == "failed OSError"


def test_timeout_is_not_retried(durable):
    chosen["step"] = post.using(timeout=0.01, retry=Retry(on=Exception))
    durable.stub(post, lambda _: asyncio.Event().wait())
    assert durable.run(publish, []).result == "unknown TimeoutError"


@pytest.mark.slow
def test_dead_process_is_not_retried(durable):
    chosen["step"] = die
    assert durable.run(publish, []).result == "unknown ChildProcessError"


def test_unserializable_result_is_lost(durable):
    durable.stub(post, object())
    assert durable.run(publish, []).result == "unknown NeedsCorrection"


def test_middleware_cannot_retry_a_step_that_has_returned(durable):
    def retry(_):
        yield
        raise RetryLater(1)

    around_steps.append(retry)
    try:
        assert durable.run(publish, []).result == "unknown RetryLater"
    finally:
        around_steps.remove(retry)


def test_option_can_be_combined_with_once(durable, tmp_path):
    def connect():
        return closing(sqlite3.connect(tmp_path / "blog.db"))

    @step(once=connect, at_most_once=True)
    def store(db, delays: list[float]) -> str:
        return submit(delays)

    create_step_table(connect)
    chosen["step"] = store
    assert durable.run(publish, [5]).result == "posted"
    assert attempts == [1, 2]


@pytest.mark.parametrize(("before", "after"), [(True, True), (False, True), (True, False)])
def test_resume_does_not_repeat_the_step_even_if_the_option_has_changed(
    durable, monkeypatch, before, after
):
    durable.stub(post, "posted", fails=[PauseForPeople("check it")])
    monkeypatch.setattr(post, "options", replace(post.options, at_most_once=before))
    run = durable.client.send(publish, [])
    monkeypatch.setattr(post, "options", replace(post.options, at_most_once=after))
    run.resume()
    assert run.result() == "unknown"


def test_explicit_rerun_repeats_the_step(durable):
    durable.stub(post, "posted", fails=[TimeoutError()])
    run = durable.run(publish, [])
    assert run.result == "unknown TimeoutError"
    assert run.rerun(from_step="post").result == "posted"


def test_invocation_pauses_until_the_server_supports_the_option(durable, monkeypatch):
    read = start_message.read_capabilities
    with monkeypatch.context() as patch:
        patch.setattr(
            start_message, "read_capabilities", lambda fields: read(fields.keys() - {1050})
        )
        run = durable.client.send(publish, [])
    assert [each.id for each in durable.client.list(status="paused")] == [run.id]
    assert not attempts
    run.resume()
    assert run.result() == "posted"


def test_option_cannot_be_added_to_an_existing_step():
    with pytest.raises(TypeError, match="already a step"):
        step(step(submit), at_most_once=True)


def test_call_from_a_repeatable_step_pauses_the_invocation(durable):
    async def outer(delays: list[float]) -> str:
        return await post(delays)

    chosen["step"] = step(outer)
    with pytest.raises(Stuck, match="called inside step outer"):
        _ = durable.run(publish, []).result
    assert not attempts
    chosen["step"] = step(outer, at_most_once=True)
    assert durable.run(publish, []).result == "posted"
