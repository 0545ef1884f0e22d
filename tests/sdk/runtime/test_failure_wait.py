"""A handler that fails first records the results of the steps that it has left running."""

import asyncio
import gc
import threading
import weakref
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import wraps
from itertools import product

import pytest
from tests.sdk.runtime.raw_attempts import INPUT, Frames
from tests.support.polling import DEADLINE_SECONDS, until

from perdure import (
    Embedded,
    PauseForPeople,
    Retry,
    RetryLater,
    Saga,
    Service,
    TerminalError,
    step,
    sync,
)
from perdure.core.clock import SystemClock
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import encode_frame, is_command
from perdure.sdk.protocol import wire
from perdure.sdk.runtime import failure_wait
from perdure.sdk.serving.attempts import create_attempt
from perdure.sdk.steps.step_options import DeclaredSteps

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
ERRORS = {
    "retry": ConnectionError,
    "later": lambda: RetryLater(600),
    "pause": lambda: PauseForPeople("help"),
    "terminal": lambda: TerminalError("refused too"),
}

news = Service("News", elsewhere=True)
narrow = Service("NarrowNews", concurrency=2, elsewhere=True)
blocking = sync.Service("BlockingNews", elsewhere=True)
runs = Counter[str]()
outage, has_failed, is_released = threading.Event(), threading.Event(), threading.Event()


@pytest.fixture(autouse=True)
def _reset(monkeypatch):
    """Lifts both limits, so that a slow machine loses no result, and a needless wait never ends."""
    monkeypatch.setattr(failure_wait, "FAILURE_QUIET_MS", HOUR_MS)
    monkeypatch.setattr(failure_wait, "FAILURE_WAIT_MS_MAX", HOUR_MS)
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", DeclaredSteps.any_at_most_once)
    runs.clear()
    outage.set()
    has_failed.clear()
    is_released.clear()


@step
async def refuse(after: str = "") -> None:
    await until(lambda: not after or runs[after])
    if outage.is_set():
        raise TerminalError("refused")


@step
async def mail(name: str) -> None:
    await until(has_failed.is_set)
    runs[name] += 1


@step
def mail_in_thread(name: str) -> None:
    assert has_failed.wait(DEADLINE_SECONDS)
    runs[name] += 1


@step(at_most_once=True)
async def pay() -> None:
    runs["pay"] += 1


@step
async def hang() -> None:
    await until(is_released.is_set)


@step(retry=Retry(first=600))
async def stumble(way: str, is_late: bool) -> None:
    runs[way] += 1
    await until(lambda: has_failed.is_set() or not is_late)
    if outage.is_set():
        raise ERRORS[way]()


async def gather(*work) -> None:
    try:
        await asyncio.gather(*work)
    except TerminalError:
        has_failed.set()
        raise


@news.handler
async def publish() -> None:
    await gather(mail("a"), refuse(), mail("b"), mail_in_thread("c"))


@narrow.handler
async def publish_in_turns() -> None:
    await gather(refuse(), mail("a"), mail("b"), mail_in_thread("c"))


@blocking.handler
def publish_blocking() -> None:
    sync.wait(gather(mail("a"), refuse(), mail("b"), mail_in_thread("c")))


@news.handler
async def chained() -> None:
    async def two_mails() -> None:
        await mail("first")
        await mail("second")

    await gather(two_mails(), refuse(), mail_in_thread("other"))


@news.handler
async def stumbling(way: str, is_late: bool) -> None:
    await gather(stumble(way, is_late), refuse(way), mail("a"))


@narrow.handler
async def queued_payment() -> None:
    await gather(refuse(), mail("a"), mail("b"), pay())


@news.handler
async def endless() -> None:
    await gather(refuse(), hang())


@news.handler
async def leaving(way: str) -> None:
    match way:
        case "return":
            with suppress(TerminalError):
                await gather(hang(), refuse())
        case "timeout":
            try:
                await asyncio.wait_for(hang(), 0.01)
            except TimeoutError:
                raise TerminalError("refused") from None
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(hang())
                group.create_task(refuse())
        case "saga":
            async with Saga() as saga:
                saga.undo(mail, "undo")
                await gather(hang(), refuse())


def on_loop(test):
    return wraps(test)(lambda **arguments: asyncio.run(test(**arguments)))


@asynccontextmanager
async def serving():
    async with asyncio.timeout(DEADLINE_SECONDS), Embedded(None, news, narrow, blocking) as engine:
        try:
            yield engine
        finally:
            is_released.set()


async def fail_and_continue(engine, *call) -> Counter[str]:
    """Returns the steps that had run by the time of the failure."""
    with pytest.raises(TerminalError, match=r"refused$"):
        await engine.call(*call)
    before = runs.copy()
    outage.clear()
    report = await engine.list(status="failed").retry(from_failure=True)
    assert not report.skips
    await (await anext(aiter(engine.list()))).result()
    return before


@pytest.mark.parametrize("handler", [publish, publish_in_turns, publish_blocking])
@on_loop
async def test_continuing_repeats_no_step_of_a_fan_out(handler):
    async with serving() as engine:
        assert await fail_and_continue(engine, handler) == runs == {"a": 1, "b": 1, "c": 1}


@on_loop
async def test_other_tasks_get_no_further():
    async with serving() as engine:
        assert await fail_and_continue(engine, chained) == {"first": 1, "other": 1}
    assert runs == {"first": 1, "other": 1, "second": 1}


@pytest.mark.parametrize(
    ("way", "is_late"),
    [*product(["retry", "later", "pause"], [True, False]), ("terminal", True)],
)
@on_loop
async def test_failed_step_runs_again_only_when_continued(way, is_late):
    async with serving() as engine:
        assert await fail_and_continue(engine, stumbling, way, is_late) == {way: 1, "a": 1}
    assert runs == {way: 2, "a": 1}


@on_loop
async def test_queued_at_most_once_step_is_left_safe_to_run():
    async with serving() as engine:
        assert await fail_and_continue(engine, queued_payment) == {"a": 1, "b": 1}
    assert runs == {"a": 1, "b": 1, "pay": 1}


@pytest.mark.parametrize("limit", ["FAILURE_QUIET_MS", "FAILURE_WAIT_MS_MAX"])
@on_loop
async def test_either_limit_ends_the_wait(monkeypatch, limit):
    monkeypatch.setattr(failure_wait, limit, 1)
    async with serving() as engine:
        with pytest.raises(TerminalError, match="refused"):
            await engine.call(endless)


@pytest.mark.parametrize("wait_ms", [-1, 1_000])
@on_loop
async def test_wait_ends_before_the_deadline(monkeypatch, wait_ms):
    """Otherwise, the invocation would be cancelled, and a bulk retry would skip it."""
    monkeypatch.setattr(failure_wait, "FAILURE_DEADLINE_MARGIN_MS", HOUR_MS - wait_ms)
    async with serving() as engine:
        with pytest.raises(TerminalError, match="refused"):
            await engine.using(deadline=HOUR_MS / 1000).call(endless)
        report = await engine.list(status="failed").retry(from_failure=True, dry_run=True)
        assert (report.done, list(report.skips)) == (1, [])


@on_loop
async def test_distant_deadline_does_not_shorten_the_wait():
    async with serving() as engine:
        with pytest.raises(TerminalError, match="refused"):
            await engine.using(deadline=HOUR_MS / 1000).call(publish)
        steps = await (await anext(aiter(engine.list()))).steps()
    assert sum(each.completed_at is not None for each in steps) == 4


@pytest.mark.parametrize("way", ["timeout", "group", "saga"])
@on_loop
async def test_cancelled_step_is_not_waited_for(way):
    async with serving() as engine:
        with pytest.raises(TerminalError, match="refused"):
            await engine.call(leaving, way)


@on_loop
async def test_handler_that_returns_does_not_wait():
    async with serving() as engine:
        assert await engine.call(leaving, "return") is None


@pytest.mark.parametrize(("action", "error"), [("cancel", "refused"), ("kill", "killed")])
@on_loop
async def test_cancelling_or_killing_ends_the_wait(action, error):
    async with serving() as engine:
        started = await engine.send(endless)
        await until(has_failed.is_set)
        await getattr(started, action)()
        with pytest.raises(TerminalError, match=error):
            await started.result()


def test_fixture_waits_at_every_crash_point(durable):
    durable.serve(news)
    for run in durable.crashes(publish):
        assert "refused" in str(run.outcome)
        has_failed.clear()


# --- Events on the connection ---------------------------------------------------------------------


def begin_attempt(journal, live_steps):
    sent = Frames()
    attempt = create_attempt(endless.run, 7, sent, SystemClock(), live_steps=live_steps)
    start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, len(journal))
    attempt.feed(b"".join(encode_frame(*entry) for entry in [(T.START, start), *journal]))
    return attempt, sent


def kinds(sent) -> list[int]:
    return [frame.type for frame in sent]


async def begin_wait(live_steps):
    """Returns a failed attempt whose second step is running, its output and its journal."""
    attempt, sent = begin_attempt([INPUT], live_steps)
    await until(lambda: T.PROPOSE_RUN_COMPLETION in kinds(sent))
    proposal = dict(wire.fields(sent[-1].payload))
    failure = T.RUN_COMPLETION, wire.number(1, proposal[1]) + wire.data(6, proposal[15])
    journal = [INPUT, *((each.type, each.payload) for each in sent if is_command(each.type))]
    sent.clear()
    attempt.feed(encode_frame(*failure))
    assert has_failed.is_set()
    return attempt, sent, [*journal, failure]


@pytest.mark.parametrize("event", ["end_input", "drain"])
@on_loop
async def test_result_is_sent_after_the_input_has_closed(event):
    attempt, sent, _ = await begin_wait({})
    getattr(attempt, event)()
    assert not attempt.note_waiting(HOUR_MS)
    assert not attempt.can_be_recalled
    assert not sent
    is_released.set()
    await until(lambda: attempt.is_over)
    assert kinds(sent) == [T.PROPOSE_RUN_COMPLETION, T.OUTPUT_COMMAND, T.END]


@on_loop
async def test_replay_after_a_lost_connection_fails_immediately():
    live_steps = {}
    attempt, _, journal = await begin_wait(live_steps)
    attempt.on_connection_lost()
    _, sent = begin_attempt(journal, live_steps)
    assert kinds(sent) == [T.OUTPUT_COMMAND, T.END]
    is_released.set()
    await until(lambda: not live_steps)


@on_loop
async def test_timers_do_not_retain_the_attempt():
    attempt, _, _ = await begin_wait({})
    is_released.set()
    await until(lambda: attempt.is_over)
    reference, attempt = weakref.ref(attempt), None
    gc.collect()
    assert reference() is None


@on_loop
async def test_each_result_extends_the_wait(monkeypatch):
    monkeypatch.setattr(failure_wait, "FAILURE_QUIET_MS", 0)
    extended = failure_wait.FailureWait(asyncio.get_running_loop(), has_failed.set)
    quiet = failure_wait.FailureWait(asyncio.get_running_loop(), is_released.set)
    monkeypatch.setattr(failure_wait, "FAILURE_QUIET_MS", HOUR_MS)
    extended.on_result()
    await until(is_released.is_set)
    assert (quiet.is_expired, extended.is_expired) == (True, False)
    quiet.close()
    extended.close()
