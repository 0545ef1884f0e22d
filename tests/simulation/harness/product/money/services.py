"""The shop under test. It is written as its manual suggests, with default settings."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any
from unittest.mock import patch

from tests.simulation.harness.product.money.stories import Shape
from tests.simulation.harness.product.money.world import World

import perdure
from perdure import Retry, Saga, TerminalError, Workflow, current_step, handler, promise, step
from perdure.sdk.api.handlers import declared
from perdure.sdk.steps.step_options import DeclaredSteps

ANSWER_S = 1800  # how long a request waits, which is less than the time between two visits

_worlds: list[World] = []
_declared_before = len(declared)
shop = perdure.Service("Shop")


@contextmanager
def acting_on(world: World) -> Iterator[None]:
    """Connects the services to a world."""
    _worlds.append(world)
    try:
        yield
    finally:
        _worlds.pop()


@step
async def pay(order: int) -> None:
    await _worlds[-1].charge(order, current_step().idempotency_key)


@step(key_lifetime=None)
async def pay_lastingly(order: int) -> None:
    await _worlds[-1].charge(order, current_step().idempotency_key)


@step(retry=Retry(tries=2))
async def charge(order: int) -> None:
    await _worlds[-1].charge(order, current_step().idempotency_key)


@step
async def refund(order: int) -> None:
    await _worlds[-1].refund(order)


@step
async def ship(order: int) -> None:
    _worlds[-1].ship(order)


@step
async def move_seat() -> None:
    await asyncio.sleep(0.05)


@shop.handler
async def payment(order: int) -> None:
    await charge(order)


@shop.handler
async def shipment(order: int) -> None:
    await ship(order)


@shop.handler
async def buy(order: int, shape: Shape) -> None:
    if plain := {"payout": pay, "lasting": pay_lastingly, "limited": charge}.get(shape):
        await plain(order)
        return
    async with Saga() as saga:
        saga.undo(move_seat)
        await move_seat()
        if shape not in ("saga", "callee"):
            saga.undo(refund, order)
        await (payment if shape == "callee" else charge)(order)
        if shape == "shipping":
            await shipment(order)
        elif shape == "sending":
            await shipment.send(order).result()


@step
async def note_request(key: str, number: int) -> None:
    _worlds[-1].requests[key] = number


@step
async def note_answer(key: str, number: int, answer: int) -> None:
    _worlds[-1].answers.add((key, number, answer))
    _worlds[-1].log(f"request {number} of {key} receives the answer to request {answer}")


class Request(Workflow):
    answer = promise(int)

    @handler
    async def run(self, number: int, kind: str) -> None:
        await note_request(self.key, number)
        if kind == "failing request":
            raise TerminalError("the question couldn't be sent")
        with suppress(TimeoutError):
            answer = self.answer.peek() if kind == "peek" else self.answer
            if found := await asyncio.wait_for(answer, ANSWER_S):
                await note_answer(self.key, number, found)

    @handler
    async def reply(self, number: int) -> None:
        await self.answer.resolve(number)


del declared[_declared_before:]  # otherwise, `App()` in other tests would serve these services


def make_app() -> perdure.App:
    app = perdure.App(shop, Request)
    app.discover = _cached_discovery()
    return app


@cache
def _cached_discovery() -> Any:
    # Other programs in this process have at-most-once steps, which make bulk retries cautious.
    in_isolation = patch.object(DeclaredSteps, "any_at_most_once", False)
    return cache(in_isolation(perdure.App(shop, Request).discover))
