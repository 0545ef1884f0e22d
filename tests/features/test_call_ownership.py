"""A handler's timeout doesn't stop work that other callers, or its earlier runs, have asked for."""

import asyncio
from contextlib import suppress

from perdure import Saga, Service, continue_as_new

reports = Service("SharedReports")


@reports.handler
async def build() -> str:
    await asyncio.sleep(60)
    return "report"


@reports.handler
async def fetch(seconds: int) -> str:
    try:
        async with asyncio.timeout(seconds):
            return await build.using(idempotency_key="monday")()
    except TimeoutError:
        return "gave up"


@reports.handler
async def race() -> list[str]:
    return list(await asyncio.gather(fetch(1), fetch(600), fetch(2)))


@reports.handler
async def poll(is_first_run: bool) -> str:
    call = build.using(idempotency_key="monday")()
    await asyncio.wait([call], timeout=1)
    if is_first_run:
        continue_as_new(False)
    call.cancel()
    return await fetch(600)


def test_patient_caller_gets_the_result(durable):
    assert durable.run(race).result == ["gave up", "report", "gave up"]


def test_call_from_before_continue_as_new_is_not_withdrawn(durable):
    assert durable.run(poll, True).result == "report"


@reports.handler
async def fetch_twice() -> bool:
    outside = build.using(idempotency_key="monday")()
    with suppress(TimeoutError):
        async with Saga() as saga, asyncio.timeout(1):
            saga.undo(fetch, 1)
            await build.using(idempotency_key="monday")()
    has_waited = outside.done()
    await outside
    return has_waited


def test_saga_does_not_wait_for_a_call_that_its_own_handler_shares(durable):
    assert durable.run(fetch_twice).result is False
