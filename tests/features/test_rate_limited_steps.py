"""Retries of steps respect the rate limits and holds of pools, from the SDK to the engine."""

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import pairwise

import pytest

from perdure import Pool, Retry, RetryLater, Service, StepFailed, current_step, step, sync
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.testing import Durable, Stuck

model = Service("RateLimitedModel", elsewhere=True)
api = Pool("api", rate="6/1m", burst=1, concurrency=1)
unlimited = Pool("unlimited")
attempts = defaultdict[int, list[int]](list)
times = list[float]()


def note_request(number: int) -> None:
    attempts[number].append(current_step().attempt)
    times.append(asyncio.get_running_loop().time())


@step(retry=Retry(tries=3), timeout=1)
async def request(number: int) -> None:
    note_request(number)
    raise OSError("503")


@step
async def request_forever() -> None:
    raise OSError("503")


@step
async def throttled(seconds: float) -> None:
    if current_step().attempt == 1:
        raise RetryLater(seconds, hold=unlimited)
    note_request(0)


@model.handler(pools=api)
async def fan_out(count: int) -> list[str]:
    errors = await asyncio.gather(*map(request, range(count)), return_exceptions=True)
    return [str(error) for error in errors]


@model.handler(pools=api)
def fan_out_in_thread(count: int) -> None:
    for pending in [request(number) for number in range(count)]:
        with suppress(StepFailed):
            sync.wait(pending)


@model.handler(pools=api, deadline=15)
async def hurry() -> None:
    await asyncio.gather(*map(request, range(5)))


@model.handler(pools=api)
async def never_works(count: int) -> None:
    await asyncio.gather(*(request_forever() for _ in range(count)))


@model.handler(pools=unlimited)
async def held() -> None:
    await asyncio.gather(throttled(1), throttled(600))


@model.handler(pools=unlimited)
async def throttle(seconds: float) -> None:
    await asyncio.sleep(1)  # so that both have started before either fails
    await throttled(seconds)


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    attempts.clear()
    times.clear()
    durable.serve(model)


def check_three_attempts_each(errors: list[str], count: int) -> None:
    assert all("failed 3 times" in error for error in errors)
    assert attempts == {number: [1, 2, 3] for number in range(count)}
    assert all(later - earlier > 9 for earlier, later in pairwise(times[count - 1 :]))


@pytest.mark.parametrize("count", [1, 4])
def test_each_retry_takes_one_start(durable: Durable, count: int) -> None:
    check_three_attempts_each(durable.run(fan_out, count).result, count)
    assert times[-1] - times[0] < 2 * count * 10 + 5


def test_synchronous_handler_is_limited_too(durable: Durable) -> None:
    _ = durable.run(fan_out_in_thread, 3).result
    check_three_attempts_each([], 3)


def test_retries_are_limited_if_no_permit_can_be_sent(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_stream = AttemptStream.open

    def open_one_way(self: AttemptStream, step_report: bytes | None = None) -> None:
        self._is_bidirectional = False
        open_stream(self, step_report)

    monkeypatch.setattr(AttemptStream, "open", open_one_way)
    check_three_attempts_each(durable.run(fan_out, 3).result, 3)


def test_describe_names_the_step_and_the_pool(durable: Durable) -> None:
    durable.start(fan_out, 2)
    durable.advance(seconds=5)
    (reason,) = durable.find_reasons()
    assert "retry step 'request' because of the rate limit of @api" in reason


def test_describe_names_the_pool_of_a_single_step(durable: Durable) -> None:
    durable.start(fan_out, 1)
    durable.advance(seconds=5)
    (reason,) = durable.find_reasons()
    assert "waiting for the rate limit of @api" in reason


def test_cancellation_ends_the_wait(durable: Durable) -> None:
    run = durable.start(fan_out, 5)
    durable.advance(seconds=5)
    run.cancel()
    assert run.has_ended
    assert len(times) == 5


def test_deadline_ends_the_wait(durable: Durable) -> None:
    run = durable.start(hurry)
    durable.advance(seconds=16)
    assert run.has_ended
    assert len(times) == 6


def test_retry_by_the_server_waits_for_a_hold(durable: Durable) -> None:
    run = durable.start(throttle, 1.5)
    durable.start(throttle, 600)
    durable.advance(seconds=590)
    assert not times
    durable.advance(seconds=200)
    assert run.has_ended


def test_retry_waits_for_a_hold_from_another_step(durable: Durable) -> None:
    run = durable.start(held)
    durable.advance(seconds=590)
    assert not times
    durable.advance(seconds=200)
    assert run.has_ended


@pytest.mark.long
@pytest.mark.parametrize(("count", "rate"), [(1, "6/1m"), (1, "1/1h"), (3, "1/1h")])
def test_step_that_always_fails_is_reported_as_stuck(
    durable: Durable, count: int, rate: str
) -> None:
    durable.set_limit("@api", rate=rate)
    with pytest.raises(Stuck, match=r"step request_forever has failed \d+ times: OSError: 503"):
        _ = durable.run(never_works, count).result
