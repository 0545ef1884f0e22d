"""Cancellations and timeouts reach a step, and nothing overtakes it while it stops."""

import asyncio
import sqlite3
import threading
import warnings
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop
from tests.admin.api.running_node import request
from tests.support.polling import wait_for
from tests.support.step_timeouts import overrun, start_timeouts_when

from perdure import (
    OutsideStep,
    Retry,
    Saga,
    Service,
    StepFailed,
    SyncClient,
    TerminalError,
    create_step_table,
    current_step,
    step,
)
from perdure.core.limits import STEP_PROGRESS_BYTES_MAX, STEP_THREADS_MAX
from perdure.embed.engine import Embedded
from perdure.sdk.steps.step_attempt import StepAttempt
from perdure.testing import Durable

_WAIT_S = 30  # reached only if a test fails
_OVERTAKE_S = 0.1  # how long a stopping step lingers, so that later work could overtake it
_ONCE = Retry(tries=1)


@pytest.fixture
def service() -> Service:
    return Service("Steps", elsewhere=True)


@pytest.fixture
def release() -> Iterator[threading.Event]:
    """An event that blocks steps. It is set after the test, so that no thread is left behind."""
    event = threading.Event()
    yield event
    event.set()


def wait_until_cancelled() -> None:
    with suppress(asyncio.CancelledError):
        current_step().sleep(_WAIT_S)
    assert current_step().is_cancelled


def cancel_once_started(engine: SyncClient, handler: Any, started: threading.Event) -> None:
    invocation = engine.send(handler)
    assert started.wait(_WAIT_S)
    invocation.cancel()
    with pytest.raises(TerminalError, match="cancel"):
        invocation.result()


@pytest.mark.parametrize("is_call", [False, True], ids=["step", "call"])
def test_compensation_waits_for_a_cancelled_thread(service: Service, is_call: bool) -> None:
    events, started, undone = list[str](), threading.Event(), threading.Event()

    @step
    def book() -> None:
        started.set()
        wait_until_cancelled()
        undone.wait(_OVERTAKE_S)
        events.append("booked")

    @step
    async def undo() -> None:
        events.append("undone")
        undone.set()

    @service.handler
    async def undo_elsewhere() -> None:
        await undo()

    @service.handler
    async def travel() -> None:
        async with Saga() as saga:
            saga.undo(undo_elsewhere if is_call else undo)
            await book()

    with Embedded(None, service) as engine:
        cancel_once_started(engine, travel, started)
        assert events == ["booked", "undone"]


def test_invocation_ends_after_its_cancelled_async_step(service: Service) -> None:
    events, started = list[str](), threading.Event()

    @step
    async def work() -> None:
        started.set()
        try:
            await asyncio.sleep(_WAIT_S)
        except asyncio.CancelledError:
            await asyncio.sleep(_OVERTAKE_S)
            events.append("cleaned up")
            raise

    @service.handler
    async def run() -> None:
        await work()

    with Embedded(None, service) as engine:
        cancel_once_started(engine, run, started)
        assert events == ["cleaned up"]


def test_thread_that_outlives_its_async_step_logs_a_warning(
    service: Service, release: threading.Event, caplog: pytest.LogCaptureFixture
) -> None:
    started = threading.Event()

    def block() -> None:
        started.set()
        release.wait(_WAIT_S)

    @step(stop_grace=0.05)
    async def charge() -> None:
        await asyncio.to_thread(started.clear)
        await asyncio.to_thread(block)

    @service.handler
    async def run() -> None:
        await charge()

    with Embedded(None, service) as engine:
        cancel_once_started(engine, run, started)
        assert "kept running" not in caplog.text
        release.set()
        wait_for(lambda: "charge kept running" in caplog.text)


def test_retry_after_a_timeout_waits_for_the_previous_thread(service: Service) -> None:
    events, retried = list[str](), threading.Event()

    @step(timeout=0.05, retry=Retry(first=0.001))
    def work() -> str:
        if current_step().attempt > 1:
            events.append("retried")
            retried.set()
            return "second"
        wait_until_cancelled()
        retried.wait(_OVERTAKE_S)
        events.append("ended")
        return "first"

    @service.handler
    async def run() -> str:
        return await work()

    with Embedded(None, service) as engine:
        assert engine.call(run) == "second"
    assert events[:2] == ["ended", "retried"]


@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "async"])
def test_cancelled_step_is_abandoned_after_stop_grace(
    service: Service, release: threading.Event, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    started, ended = threading.Event(), threading.Event()

    @step(stop_grace=0.05)
    def stubborn_thread() -> None:
        started.set()
        release.wait(_WAIT_S)
        ended.set()

    @step(stop_grace=0.05)
    async def stubborn_task() -> None:
        started.set()
        while not release.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)
        ended.set()

    @service.handler
    async def run() -> None:
        await (stubborn_task if is_async else stubborn_thread)()

    with Embedded(None, service) as engine:
        try:
            cancel_once_started(engine, run, started)
            assert not ended.is_set()
        finally:
            release.set()
        assert ended.wait(_WAIT_S)
    assert caplog.text.count("abandoned") == 1


@pytest.mark.slow
def test_timeout_excludes_the_wait_for_a_thread(service: Service, release: threading.Event) -> None:
    started = threading.Semaphore(0)

    @step
    def occupy() -> None:
        started.release()
        release.wait(_WAIT_S)

    @step(timeout=2, retry=_ONCE)
    def queued() -> bool:
        return release.is_set()

    @service.handler
    async def run() -> bool:
        *_, has_waited = await asyncio.gather(
            *(occupy() for _ in range(STEP_THREADS_MAX)), queued()
        )
        return bool(has_waited)

    with Embedded(None, service) as engine:
        invocation = engine.send(run)
        assert all(started.acquire(timeout=_WAIT_S) for _ in range(STEP_THREADS_MAX))
        threading.Timer(2.1, release.set).start()
        assert invocation.result() is True


@pytest.mark.slow
def test_steps_queue_for_threads_on_uvloop(service: Service) -> None:
    @step
    def work() -> None:
        current_step().progress(1)

    @service.handler
    async def run() -> None:
        await asyncio.gather(*(work() for _ in range(4 * STEP_THREADS_MAX)))

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with Embedded(None, service) as engine:
            await asyncio.wait_for(engine.call(run), _WAIT_S)

    errors = list[Any]()
    uvloop.run(main())
    assert errors == []


@pytest.mark.parametrize("is_async", [False, True], ids=["thread", "async"])
def test_stall_timeout_fails_a_silent_step(service: Service, is_async: bool) -> None:
    @step(stall_timeout=0.05, retry=_ONCE)
    def silent_thread() -> None:
        current_step().progress(1)
        wait_until_cancelled()

    @step(stall_timeout=0.05, retry=_ONCE)
    async def silent_task() -> None:
        current_step().progress(1)
        await asyncio.sleep(_WAIT_S)

    @service.handler
    async def run() -> None:
        await (silent_task if is_async else silent_thread)()

    with Embedded(None, service) as engine, pytest.raises(TerminalError, match="no progress for"):
        engine.call(run)


@pytest.mark.slow
def test_progress_postpones_the_stall_timeout(service: Service) -> None:
    @step(stall_timeout=2, retry=_ONCE)
    async def work() -> str:
        for page in range(25):
            await asyncio.sleep(0.1)
            current_step().progress(page)
        return "done"

    @service.handler
    async def run() -> str:
        return await work()

    with Embedded(None, service) as engine:
        assert engine.call(run) == "done"


@pytest.mark.slow
def test_last_progress_of_a_stalled_step_reaches_the_server(service):
    @step
    async def work() -> None:
        # Once the attempt is idle, one report carries "a" and "b", and "c" is rate-limited.
        for delay, page in ((2.2, "a"), (0, "b"), (0.5, "c")):
            await asyncio.sleep(delay)
            current_step().progress(f"page {page}")
        await asyncio.Event().wait()

    @service.handler
    async def run() -> None:
        await work()

    async def scenario():
        async with Embedded(None, service, admin="127.0.0.1:0") as engine:
            started = await engine.send(run)

            def describe():
                path = f"/perdure/invocations/{started.id}"
                return request(engine.admin_url, "GET", path, b"", {}).json().get("step_progress")

            await asyncio.to_thread(wait_for, describe, lambda shown: "page c" in str(shown))
            await started.kill()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"timeout": 0.01}, "attempt 1"),
        ({"stall_timeout": 0.01}, "attempt 1"),
        ({"timeout": 0.01, "retry": _ONCE}, "StepFailed"),
        ({"timeout": 0.01, "final": TimeoutError}, "StepFailed"),
        ({"timeout": 0.01, "at_most_once": True}, "OutcomeUnknown"),
    ],
)
def test_late_result_replaces_a_retry(service, options, expected):
    @step(**{"retry": Retry(tries=2), **options})
    def send() -> str:
        overrun()
        return f"attempt {current_step().attempt}"

    @service.handler
    async def run() -> str:
        try:
            return await send()
        except StepFailed as error:
            return type(error).__name__

    with Embedded(None, service) as engine:
        assert engine.call(run) == expected


@pytest.mark.parametrize(
    ("error", "expected"),
    [(TerminalError, "attempt 1"), (LookupError, "attempt 1"), (OSError, "2 times: TimeoutError")],
)
def test_late_error_is_retried_unless_it_is_terminal(service, error, expected):
    @step(timeout=0.01, retry=Retry(tries=2, first=0.01), final=LookupError)
    def charge() -> None:
        overrun()
        raise error(f"attempt {current_step().attempt}")

    @service.handler
    async def run() -> None:
        await charge()

    with Embedded(None, service) as engine, pytest.raises(TerminalError, match=expected):
        engine.call(run)


def test_timeout_warns_that_an_abandoned_step_may_take_effect(service, release):
    @step(timeout=0.01, stop_grace=0.01, retry=_ONCE)
    def send() -> None:
        release.wait(_WAIT_S)

    @service.handler
    async def run() -> None:
        await send()

    with Embedded(None, service) as engine:
        with pytest.raises(TerminalError, match=r"TimeoutError.*may still take effect.*stop_grace"):
            engine.call(run)
        release.set()


def test_late_once_step_commits_instead_of_being_retried(service, tmp_path):
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db")

    @step(once=connect, timeout=0.01, retry=Retry(tries=2))
    def book(db: sqlite3.Connection) -> int:
        overrun()
        return current_step().attempt

    @service.handler
    async def run() -> int:
        return await book()

    create_step_table(connect)
    with Embedded(None, service) as engine:
        assert engine.call(run) == 1


def test_once_step_cannot_commit_after_its_timeout(
    service: Service, release: threading.Event, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inserted, closed = threading.Event(), threading.Event()
    start_timeouts_when(monkeypatch, inserted.is_set)

    class Connection(sqlite3.Connection):
        def close(self) -> None:
            super().close()
            closed.set()

    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db", factory=Connection)

    @step(once=connect, timeout=0.05, stop_grace=0, retry=_ONCE)
    def book(db: sqlite3.Connection) -> None:
        db.execute("insert into orders values ('tea')")
        inserted.set()
        release.wait(_WAIT_S)

    @service.handler
    async def run() -> str:
        try:
            await book()
        except StepFailed:
            return "failed"
        return "booked"

    create_step_table(connect)
    with closing(connect()) as db:
        db.execute("create table orders (item text)")
    closed.clear()
    with Embedded(None, service) as engine:
        assert engine.call(run) == "failed"
        release.set()
        assert closed.wait(_WAIT_S)
    with closing(connect()) as db:
        assert db.execute("select * from orders").fetchall() == []
        assert db.execute("select * from perdure_steps").fetchall() == []


# With the long delay, the server schedules the retries, and each one is a new attempt.
@pytest.mark.parametrize("delay", [0.001, 3600], ids=["in the worker", "by the server"])
def test_current_step_describes_each_attempt(
    service: Service, durable: Durable, delay: float
) -> None:
    attempts, keys, identities = list[tuple[int, bool, Any]](), list[str](), set[tuple[str, str]]()

    @step(retry=Retry(tries=3, first=delay, longest=2 * 3600))
    def export() -> None:
        this = current_step()
        attempts.append((this.attempt, this.is_last_attempt, this.last_progress))
        keys.append(this.idempotency_key)
        identities.add((this.invocation_id, this.name))
        this.progress({"page": this.attempt})
        if len(attempts) < 3:
            raise OSError("try again")

    @service.handler
    async def run() -> None:
        await export()
        await export()

    durable.serve(service)
    finished = durable.run(run)
    assert finished.result is None
    first_call = [(1, False, None), (2, False, {"page": 1}), (3, True, {"page": 2})]
    assert attempts == [*first_call, (1, False, None)]
    assert keys[0] == keys[1] == keys[2] != keys[3]
    assert identities == {(finished.id, "export")}


def test_current_step_is_refused_in_a_handler(service: Service, durable: Durable) -> None:
    @service.handler
    async def run() -> None:
        with pytest.raises(OutsideStep, match="only inside a step"):
            current_step()

    durable.serve(service)
    assert durable.run(run).result is None


def test_current_step_works_without_a_handler() -> None:
    this = current_step()
    this.progress(1)
    this.raise_if_cancelled()
    this.sleep(0.001)
    assert (this.attempt, this.is_cancelled, this.last_progress) == (1, False, None)
    assert this.idempotency_key == this.idempotency_key != current_step().idempotency_key


def test_progress_has_a_size_limit() -> None:
    largest = "x" * (STEP_PROGRESS_BYTES_MAX - len('""'))
    current_step().progress(largest)
    with pytest.raises(ValueError, match="1,025 bytes, which exceeds the limit"):
        current_step().progress(largest + "x")


def test_step_that_is_stopped_before_it_starts_leaves_no_unawaited_coroutine(
    service: Service, durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StepAttempt, "start_clock", lambda attempt: attempt.stop(TimeoutError()))

    @step(timeout=_WAIT_S, retry=_ONCE)
    async def export() -> None:
        raise AssertionError("it should not have started")

    @service.handler
    async def run() -> bool:
        with pytest.raises(StepFailed) as failure:
            await export()
        return failure.value.caused_by(TimeoutError)

    durable.serve(service)
    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        assert durable.run(run).result
    assert [str(each.message) for each in caught] == []
