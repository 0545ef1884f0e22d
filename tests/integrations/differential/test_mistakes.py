"""Habits from other libraries, for which perdure must name the fix."""

import asyncio
from datetime import timedelta

import pytest
from tests.integrations.differential.harness import reports
from tests.integrations.differential.steps import echo

import perdure
from perdure import Saga, step, sync

both_apis = pytest.mark.parametrize("api", [perdure, sync], ids=["async", "sync"])


@both_apis
@reports("client.send(handler, ...)")
def test_delay_on_a_step(side, api):

    async def main(name):
        api.step(str.upper).delay(name)  # reported

    return main


@both_apis
@reports("handler.send(...)")
def test_delay_on_a_handler(side, api):
    @api.Service("Shop").handler
    def buy(name: str) -> None: ...

    async def main(name):
        buy.delay(name)  # reported

    return main


@both_apis
@reports("write @step")
def test_step_of_a_service(side, api):
    @api.Service("Shop").step  # reported
    def main(name): ...

    return main


@both_apis
@reports("subclass Object")
def test_service_on_a_class(side, api):
    @api.Service  # reported
    class Shop: ...

    async def main(name):
        return name

    return main


@both_apis
@reports("subclass Object")
def test_named_service_on_a_class(side, api):
    @api.Service("Shop")  # reported
    class Shop: ...

    async def main(name):
        return name

    return main


@reports("saga.undo(refund, order)")
def test_undo_with_a_call(side):

    async def main(name):
        async with Saga() as saga:
            saga.undo(echo(name))  # reported

    return main


@reports("saga.undo(refund, order)")
def test_synchronous_undo_with_a_call(side):
    def main(name):
        with sync.Saga() as saga:
            saga.undo(sync.step(str.upper)(name))  # reported

    return main


@reports(".total_seconds()")
def test_sleep_with_a_timedelta(side):

    async def main(name):
        await asyncio.sleep(timedelta(days=1))  # reported

    return main


@reports(".total_seconds()")
def test_timeout_with_a_timedelta(side):

    async def main(name):
        async with asyncio.timeout(timedelta(days=1)):  # reported
            await echo(name)

    return main


@reports("Return a list")
def test_async_generator_as_a_step(side):
    @step  # reported
    async def pages():
        yield 1

    async def main(name):
        return [page async for page in pages()]

    return main


@reports("Return a list")
def test_generator_as_a_step(side):
    @sync.step  # reported
    def pages():
        yield 1

    def main(name):
        return list(pages())

    return main
