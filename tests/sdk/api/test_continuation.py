"""Only an ``except`` clause lets ``continue_as_new`` override a cancellation."""

import asyncio
from contextlib import ExitStack, contextmanager, suppress

import pytest

from perdure import Cancelled, Service, continue_as_new, step, sync


@step
async def tidy() -> None:
    pass


async def in_finally():
    try:
        await asyncio.sleep(60)
    finally:
        with suppress(OSError):
            await tidy()
            continue_as_new(True)


async def after_reraising():
    try:
        await asyncio.sleep(60)
    except asyncio.CancelledError:
        await tidy()
        raise
    finally:
        try:
            continue_as_new(True)
        except OSError:
            await tidy()


async def in_exit():
    with ExitStack() as stack:
        stack.callback(continue_as_new, True)
        await asyncio.sleep(60)


async def in_generator():
    @contextmanager
    def looping():
        try:
            yield
        finally:
            continue_as_new(True)

    with looping():
        await asyncio.sleep(60)


async def in_except():
    try:
        await asyncio.sleep(60)
    except OSError:
        pass
    except asyncio.CancelledError as error:
        try:
            await tidy()
        finally:
            continue_as_new(bool(error))


async def in_bare_except():
    try:
        await asyncio.sleep(60)
    except:  # noqa: E722
        with suppress(OSError):
            continue_as_new(True)


async def after_catching():
    try:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
    finally:
        continue_as_new(True)


def start(durable, first_run):
    service = Service("Monitor", elsewhere=True)

    @service.handler
    async def watch(is_continued: bool) -> bool:
        return is_continued or await first_run()

    durable.serve(service)
    return durable.start(watch, False)


@pytest.mark.parametrize("first_run", [in_finally, after_reraising, in_exit, in_generator])
def test_cleanup_does_not_swallow_a_cancellation(durable, first_run):
    (run := start(durable, first_run)).cancel()
    with pytest.raises(Cancelled):
        _ = run.result


@pytest.mark.parametrize("first_run", [in_except, in_bare_except, after_catching])
def test_handler_that_catches_its_cancellation_continues(durable, first_run):
    (run := start(durable, first_run)).cancel()
    assert run.result is True


def test_timeout_is_not_a_cancellation(durable):
    run = start(durable, lambda: asyncio.wait_for(in_finally(), 1))
    durable.advance(seconds=2)
    assert run.result is True


def test_synchronous_handler_is_cancelled_too(durable):
    service = Service("Monitor", elsewhere=True)

    @service.handler
    def watch() -> None:
        try:
            sync.sleep(60)
        finally:
            continue_as_new()

    durable.serve(service)
    (run := durable.start(watch)).cancel()
    with pytest.raises(Cancelled):
        _ = run.result
