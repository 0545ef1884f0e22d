"""Loads generated source, together with the steps and helpers that all releases share."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

from tests.simulation.harness.product.edits.stories import Setup
from tests.simulation.harness.product.edits.world import TICK_S, World

import perdure
from perdure import sync
from perdure.sdk.api.handlers import declared

RETENTION_S = 3600
STEP_NAMES = ("charge", "reserve", "ship", "audit", "notify")
_STEP_S = 0.01
_EXPORTS = ("Object", "Service", "Workflow", "awakeable", "changed", "handler", "signal", "state")

_worlds: list[World] = []


@contextmanager
def acting_on(world: World) -> Iterator[None]:
    """Connects the steps to a world, and afterwards forgets the services that were loaded."""
    count = len(declared)
    _worlds.append(world)
    try:
        yield
    finally:
        _worlds.pop()
        del declared[count:]  # otherwise, `App()` in other tests would serve them


def load(source: str, setup: Setup) -> perdure.App:
    """Imports a release."""
    timeout = 2.25 * TICK_S if setup.suspends_late else 1
    module = {**_shared(), "OPTIONS": {"inactivity_timeout": timeout, "retention": RETENTION_S}}
    exec(compile(source, "shop.py", "exec"), module)
    return perdure.App(module["Shop"], module["Bank"])


@cache
def _shared() -> dict[str, Any]:
    steps = {name: _declare_step(name) for name in STEP_NAMES}
    bank = perdure.Service("Bank")

    @bank.handler
    async def bill(effect: str) -> None:
        await steps["charge"](effect)

    return {
        "__name__": __name__,
        **{name: getattr(perdure, name) for name in _EXPORTS},
        **steps,
        "Bank": bank,
        "bill": bill,
        "ask": _ask,
        "gather": _gather,
        "is_new": lambda name: perdure.changed(name),
        "signal_within": _signal_within,
        "sleep": asyncio.sleep,
        "ticks": lambda count: _worlds[-1].duration_of(count),
        "wait": sync.wait,
    }


def _declare_step(name: str) -> Callable[..., Any]:
    @perdure.step(name=name)
    async def perform(effect: str, is_busy: bool = False) -> str:
        world = _worlds[-1]
        if is_busy and effect not in world.refused:
            world.refused.add(effect)
            raise perdure.RetryLater(world.duration_of(1))
        world.perform(effect, perdure.current_step().idempotency_key)
        await asyncio.sleep(_STEP_S)
        return effect

    return perform


@perdure.step(name="ask")
async def _ask(effect: str, awakeable_id: str, ticks: int) -> None:
    world = _worlds[-1]
    world.perform(effect, perdure.current_step().idempotency_key)
    world.questions[awakeable_id] = world.tick + ticks


async def _gather(*branches: Any) -> None:
    await asyncio.gather(*branches)


async def _signal_within(name: str, seconds: float) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(perdure.signal(name, int), seconds)
