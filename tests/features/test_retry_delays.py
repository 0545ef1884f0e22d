"""A step's next attempt starts when it is due, whatever happens to the invocation's attempt."""

import asyncio
from collections import defaultdict
from datetime import datetime
from math import inf
from typing import Any

import pytest
from tests.embed.frozen_clock import freeze_clock

from perdure import Retry, RetryLater, Service, current_step, step
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.invoker.session.session_statistics import is_backing_off
from perdure.node.workers.workers import Workers
from perdure.sdk.runtime import retry_delays
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.testing import Durable

api = Service("DelayedApi", elsewhere=True)
attempts = defaultdict[int, list[int]](list)  # by the delay of the step


@step(retry=Retry(tries=3))
async def throttled(delay: int) -> None:
    attempts[delay].append(current_step().attempt)
    raise RetryLater(delay)


@api.handler
async def call_all(delays: list[int]) -> None:
    await asyncio.gather(*map(throttled, delays), return_exceptions=True)


@api.handler
async def call_with_timeout(delays: list[int]) -> str:
    try:
        async with asyncio.timeout(100):
            await asyncio.gather(*map(throttled, delays))
    except TimeoutError:
        return "timed out"
    return "done"


@step
async def work() -> None:
    """Tests replace it."""


@api.handler
async def call_and_work(delays: list[int]) -> None:
    await asyncio.gather(work(), *map(throttled, delays), return_exceptions=True)


@pytest.fixture
def invocations(monkeypatch: pytest.MonkeyPatch) -> list[HandlerAttempt]:
    """Collects the worker's side of each attempt."""
    invocations, init = list[HandlerAttempt](), HandlerAttempt.__init__

    def collect(attempt: HandlerAttempt, *args: Any, **kwargs: Any) -> None:
        init(attempt, *args, **kwargs)
        invocations.append(attempt)

    monkeypatch.setattr(HandlerAttempt, "__init__", collect)
    return invocations


@pytest.fixture(autouse=True)
def sessions(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> list[InvocationSession]:
    """Collects the session of each attempt."""
    sessions, start = list[InvocationSession](), InvocationSession.open_attempt

    def open_attempt(session: InvocationSession, *args: Any) -> None:
        sessions.append(session)
        start(session, *args)

    monkeypatch.setattr(InvocationSession, "open_attempt", open_attempt)
    attempts.clear()
    durable.serve(api)
    return sessions


@pytest.fixture(params=["worker", "address"])
def any_service(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "address":
        monkeypatch.setattr(Workers, "serve", lambda *_: False)


@pytest.mark.usefixtures("any_service")
@pytest.mark.parametrize("delays", [[600], [600, 900]])
def test_early_attempt_of_the_invocation_keeps_the_delays(
    durable: Durable,
    sessions: list[InvocationSession],
    delays: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    freeze_clock(durable, monkeypatch)
    durable.client.send(call_all, delays)
    for _ in range(3):
        durable.advance(seconds=100)
        assert is_backing_off(sessions[-1])
        durable.loop.call_soon(sessions[-1].retry_now)  # as a new leader would
    durable.advance(seconds=299)
    assert attempts == {delay: [1] for delay in delays}
    durable.advance(seconds=2)
    assert attempts == {delay: [1, 2] if delay == 600 else [1] for delay in delays}


def test_lost_connection_keeps_the_delays(
    durable: Durable, sessions: list[InvocationSession]
) -> None:
    durable.client.send(call_with_timeout, [20, 30])
    durable.advance(seconds=5)
    durable.loop.call_soon(sessions[-1].abort_attempt)
    durable.advance(seconds=14)
    assert attempts == {20: [1], 30: [1]}
    durable.advance(seconds=2)
    assert attempts == {20: [1, 2], 30: [1]}


@pytest.mark.usefixtures("any_service")
@pytest.mark.parametrize("is_paused", [False, True])
def test_resume_skips_the_delays(durable: Durable, is_paused: bool) -> None:
    run = durable.client.send(call_all, [600, 900])
    durable.advance(seconds=5)
    if is_paused:
        run.pause()
        durable.advance(seconds=5)
    run.resume()
    durable.advance(seconds=5)
    assert attempts == {600: [1, 2], 900: [1, 2]}


def test_cancellation_ends_the_delays(durable: Durable) -> None:
    run = durable.client.send(call_all, [600, 900])
    durable.advance(seconds=5)
    run.cancel()
    durable.advance(seconds=1)
    assert [each.id for each in durable.client.list(status="cancelled")] == [run.id]
    assert attempts == {600: [1], 900: [1]}


def test_cancellation_that_crosses_a_failure_ends_the_delay(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel_and_fail(delay: int) -> None:
        monkeypatch.setattr(AttemptStream, "journal_grew", lambda *_: None)  # it is in transit
        await durable.send_cancel(current_step().invocation_id)
        raise RetryLater(delay)

    durable.stub(throttled, cancel_and_fail)
    run = durable.client.send(call_all, [600])
    durable.advance(seconds=5)
    assert [each.id for each in durable.client.list(status="cancelled")] == [run.id]


def test_timeout_ends_the_delays(durable: Durable) -> None:
    started_at = durable.now
    assert durable.run(call_with_timeout, [600, 900]).result == "timed out"
    assert (durable.now - started_at).total_seconds() < 110


def test_draining_worker_hands_over_waiting_steps(
    durable: Durable, invocations: list[HandlerAttempt]
) -> None:
    durable.client.send(call_with_timeout, [20, 30])
    durable.advance(seconds=5)
    draining = invocations[-1]
    durable.loop.call_soon(draining.drain)
    durable.advance(seconds=1)
    assert draining.is_over
    durable.advance(seconds=13)
    assert attempts == {20: [1], 30: [1]}
    durable.advance(seconds=2)
    assert attempts == {20: [1, 2], 30: [1]}


def test_draining_worker_finishes_a_running_step_but_starts_no_retry(
    durable: Durable, invocations: list[HandlerAttempt]
) -> None:
    used = list[tuple[str, int]]()

    async def drain_and_work() -> None:
        invocations[0].drain()
        await asyncio.sleep(0.05)
        used.append(("work", len(invocations)))

    async def fail(delay: int) -> None:
        used.append((f"attempt {current_step().attempt}", len(invocations)))
        raise RetryLater(delay)

    durable.stub(work, drain_and_work)
    durable.stub(throttled, fail)
    assert durable.run(call_and_work, [0]).result is None
    assert used == [("attempt 1", 1), ("work", 1), ("attempt 2", 2), ("attempt 3", 2)]


@pytest.mark.usefixtures("any_service")
def test_status_says_when_a_waiting_step_is_retried(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retry_delays, "STEP_WAIT_MS", inf)  # the steps wait in the worker
    run = durable.client.send(call_all, [30, 20])
    durable.advance(seconds=5)
    detail = durable._do(durable._read(f"/perdure/invocations/{run.id}"))
    due = detail["reason"]["next_at"]
    assert 10 < (datetime.fromisoformat(due) - durable.now).total_seconds() < 20
    assert detail["reason"]["sentence"] == (
        f"waiting to retry step 'throttled': attempt 2 starts at {due}"
    )
    assert [each["command_index"] for each in detail["step_attempts"]] == [1, 2]
