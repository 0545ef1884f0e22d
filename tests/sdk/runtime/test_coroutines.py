"""Results of steps and calls pass for coroutines where libraries ask for these."""

import asyncio
from collections.abc import Coroutine

import anyio
import pytest
from tests.sdk.handler_runs import make, run

from perdure import step


@step
async def double(number: int) -> int:
    return number * 2


def test_anyio_starts_steps_and_asyncio_takes_them_for_futures() -> None:
    @make
    async def main() -> int:
        async with anyio.create_task_group() as group:
            first = group.start_soon(double, 1)
            second = group.create_task(double(2))
        done, _ = await asyncio.wait([double(3), double(4)])
        later = [await each for each in asyncio.as_completed([double(5), double(6)])]
        return await first + await second + sum(each.result() for each in done) + sum(later)

    for seed in range(5):
        assert run(main, seed, cut=0.3).value.content == b"42"


def test_group_that_has_ended_takes_no_step() -> None:
    @make
    async def main() -> None:
        async with anyio.create_task_group() as group:
            pass
        result = double(1)
        assert isinstance(result, Coroutine) and not asyncio.iscoroutine(result)
        group.create_task(result)

    with pytest.raises(AssertionError, match="This task group is not active"):
        run(main, cut=0, close=0)


def test_wait_without_an_end_needs_no_timer() -> None:
    @make
    async def main() -> int:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep_forever)
            found = await double(1)
            group.cancel_scope.cancel()
        return found

    assert run(main).value.content == b"2"
