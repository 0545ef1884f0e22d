"""Tasks and generator cleanups that the end of a handler cuts short are reported."""

import asyncio
from contextlib import aclosing

import pytest
from tests.sdk.strict_runs import run

from perdure import RetryLater, step


@step
async def mail() -> None: ...


async def remind():
    try:
        await asyncio.sleep(7200)
    finally:
        await mail()
        await asyncio.sleep(60)


async def read_rows():
    try:
        yield 1
    finally:
        await mail()
        await asyncio.sleep(60)


async def with_callback() -> None:
    asyncio.create_task(remind()).add_done_callback(id)


@step
async def report() -> None:
    raise RetryLater(60)


async def with_step() -> None:
    asyncio.create_task(report()).add_done_callback(id)


async def with_unawaited_gather() -> None:
    asyncio.gather(remind(), remind())


async def cancelling() -> None:
    task = asyncio.create_task(remind())
    await mail()
    task.cancel()


async def leaving_generator() -> None:
    async for _ in read_rows():
        break


async def keeping_generator() -> None:
    rows = read_rows()
    await anext(rows)
    await mail()


async def closing_generator() -> None:
    async with aclosing(read_rows()) as rows:
        await anext(rows)
        await asyncio.sleep(3600)


async def outlasting_cleanup() -> None:
    await leaving_generator()
    await asyncio.sleep(3600)


async def racing_timer() -> None:
    async def expire():
        await asyncio.sleep(7200)

    await asyncio.wait([asyncio.create_task(expire())], timeout=3600)


async def leaving_sleeping_task() -> None:
    await asyncio.wait([asyncio.create_task(remind())], timeout=3600)


async def leaving_shielded_task() -> None:
    await asyncio.wait([asyncio.shield(remind())], timeout=3600)


async def poll():
    while True:
        await asyncio.sleep(7200)
        await mail()


async def poll_in_gather():
    await asyncio.gather(poll(), poll())


async def poll_in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(poll())


async def poll_with_timeout():
    await asyncio.wait_for(poll(), 86_400)


async def poll_in_race():
    await asyncio.wait([asyncio.create_task(poll())], return_when=asyncio.FIRST_COMPLETED)


async def with_wait(loser):
    futures = [asyncio.ensure_future(each) for each in (loser, mail())]
    return await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def with_wait_and_cancel(loser):
    _, (pending,) = await with_wait(loser)
    pending.cancel()


async def with_as_completed(loser):
    await next(iter(asyncio.as_completed([loser, mail()])))


async def racing_gather() -> None:
    await with_wait(asyncio.gather(poll(), poll()))


@pytest.mark.parametrize(
    ("handler", "function", "advice"),
    [
        (with_callback, "remind", ".send()"),
        (with_unawaited_gather, "remind", ".send()"),
        (leaving_shielded_task, "remind", ".send()"),
        (with_step, "with_step", ".send()"),
        (cancelling, "remind", "after cancelling"),
        (leaving_generator, "read_rows", "aclosing"),
        (keeping_generator, "read_rows", "aclosing"),
    ],
)
def test_dropped_work_is_reported(handler, function, advice, caplog):
    run(handler)
    [message] = [each for each in caplog.messages if "will be retried" not in each]
    assert f" in {function} " in message
    assert advice in message


@pytest.mark.parametrize(
    "handler",
    [closing_generator, outlasting_cleanup, racing_timer, leaving_sleeping_task, racing_gather],
)
def test_finished_cleanups_and_unneeded_timers_are_not_reported(handler, caplog):
    run(handler)
    assert caplog.messages == []


@pytest.mark.parametrize("race", [with_wait, with_wait_and_cancel, with_as_completed])
@pytest.mark.parametrize(
    "loser", [poll, poll_in_gather, poll_in_group, poll_with_timeout, poll_in_race]
)
def test_loser_of_a_race_is_not_reported(race, loser, caplog):
    async def choose() -> None:
        await race(loser())

    run(choose)
    assert caplog.messages == []
