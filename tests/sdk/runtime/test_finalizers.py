"""The garbage collector can run finalizers at any point in a handler's turn."""

import asyncio
import gc

import pytest

from perdure import Service, step
from perdure.sdk.runtime import loop
from perdure.sdk.runtime.handler_attempt import is_in_handler


class Client:
    """Closes itself on the running loop, like the clients of OpenAI and Anthropic."""

    def __init__(self, closed_in_handler):
        self.closed_in_handler = closed_in_handler

    def __del__(self):
        asyncio.get_running_loop().create_task(self.aclose())

    async def aclose(self):
        self.closed_in_handler.append(is_in_handler())


def collect(objects):
    """Moves the contents of a list into a reference cycle, and has the collector free them."""
    if objects:
        cycle = [objects.pop()]
        cycle.append(cycle)
        del cycle
        gc.collect()


@pytest.fixture(params=["task creation", "suspension"])
def garbage(request, monkeypatch):
    """A list whose contents are collected while the loop is working on its table of tasks."""
    objects, numbers, interrupt = [], loop._process_numbers, loop.interrupt
    if request.param == "task creation":
        numbered = iter(lambda: collect(objects) or next(numbers), None)
        monkeypatch.setattr(loop, "_process_numbers", numbered)
    else:
        monkeypatch.setattr(loop, "interrupt", lambda waiter: collect(objects) or interrupt(waiter))
    return objects


def run_after(durable, prepare):
    service = Service("Shouter", elsewhere=True)

    @service.handler
    async def shout() -> str:
        await prepare()
        return await asyncio.create_task(step(str.upper)("tea"))

    durable.serve(service, replay="each")
    return durable.run(shout).result


def test_unrelated_client_is_closed_outside_the_handler(durable, garbage):
    closed_in_handler = []
    clients = [Client(closed_in_handler)]

    async def drop_client():
        if clients:
            garbage.append(clients.pop())

    assert run_after(durable, drop_client) == "TEA"
    assert closed_in_handler == [False]


def test_abandoned_generator_does_not_strand_its_handler(durable, garbage):
    async def count():
        yield 1

    async def abandon_generator():
        garbage.append(count())
        await anext(garbage[-1])

    assert run_after(durable, abandon_generator) == "TEA"
