"""A future that other code will await may be tested or formatted."""

import asyncio
import logging
from contextlib import AsyncExitStack
from contextvars import ContextVar

import pytest

from perdure import Service, step

prefetched = ContextVar("prefetched")


@step
async def is_fraud() -> bool:
    return False


async def pass_to_an_unfinished_call():
    verdict = is_fraud()
    await asyncio.wait_for(verdict, 10 if verdict else 0)


async def pass_to_a_coroutine():
    verdict = is_fraud()
    waiting = asyncio.wait_for(verdict, 10)
    logging.getLogger(__name__).info(f"Waiting for {verdict}")
    await waiting


async def pass_to_a_context_manager():
    async with AsyncExitStack() as stack:
        verdict = is_fraud()
        stack.push_async_callback(asyncio.wait_for, verdict, 10)
        logging.getLogger(__name__).info(f"Waiting for {verdict}")


async def pass_to_a_context_variable():
    prefetched.set(is_fraud())
    if prefetched.get():
        await prefetched.get()


@pytest.mark.parametrize(
    "body",
    [
        pass_to_an_unfinished_call,
        pass_to_a_coroutine,
        pass_to_a_context_manager,
        pass_to_a_context_variable,
    ],
)
def test_future_that_has_been_passed_on_is_not_a_missing_await(durable, body):
    service = Service("Screening", elsewhere=True)

    @service.handler
    async def screen() -> None:
        await body()

    durable.serve(service)
    assert durable.run(screen).result is None
