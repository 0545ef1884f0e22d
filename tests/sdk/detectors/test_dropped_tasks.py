"""Tasks and generator cleanups that the end of a handler cuts short are reported."""

import asyncio
from contextlib import aclosing

import pytest
from tests.sdk.strict_runs import run

from perdure import step


@step
async def mail() -> None: ...


async def remind():
    try:
        await asyncio.sleep(7200)
    finally:
        await mail()


async def read_rows():
    try:
        yield 1
    finally:
        await mail()


async def with_callback() -> None:
    asyncio.create_task(remind()).add_done_callback(id)


async def with_step() -> None:
    asyncio.create_task(mail()).add_done_callback(id)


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


@pytest.mark.parametrize(
    ("handler", "function", "advice"),
    [
        (with_callback, "remind", ".send()"),
        (with_unawaited_gather, "remind", ".send()"),
        (leaving_sleeping_task, "remind", ".send()"),
        (with_step, "with_step", ".send()"),
        (cancelling, "remind", "after cancelling"),
        (leaving_generator, "read_rows", "aclosing"),
        (keeping_generator, "read_rows", "aclosing"),
    ],
)
def test_dropped_work_is_reported(handler, function, advice, caplog):
    run(handler)
    [message] = caplog.messages
    assert f" in {function} " in message
    assert advice in message


@pytest.mark.parametrize("handler", [closing_generator, outlasting_cleanup, racing_timer])
def test_finished_cleanups_and_unneeded_timers_are_not_reported(handler, caplog):
    run(handler)
    assert caplog.messages == []
