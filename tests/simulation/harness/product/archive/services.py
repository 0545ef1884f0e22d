"""The services under test, which take orders and record the end of every run in the world."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any
from unittest.mock import patch

import msgspec
from tests.simulation.harness.product.archive.stories import Shape
from tests.simulation.harness.product.archive.world import RETENTION_HOURS, Run, World

import perdure
from perdure import TerminalError, handler
from perdure.sdk.api.handlers import declared
from perdure.sdk.runtime.handler_attempt import running_handler_attempt
from perdure.sdk.steps.step_options import DeclaredSteps

ROOTS: dict[Shape, str] = {
    "service": "Shop/buy",
    "own retention": "Brief/buy",
    "object": "Account/buy",
    "workflow": "Order/run",
    "reusable": "Refill/run",
    "chain": "Shop/chain",
    "fallback": "Shop/fallback",
    "sender": "Shop/sender",
    "parent": "Shop/parent",
    "delegate": "Shop/delegate",
}
"""The handler that a story's orders are placed with."""

CARD, PAYMENT = "Shop/card", "Payment/run"

_worlds: list[World] = []
_declared_before = len(declared)


class Job(msgspec.Struct, frozen=True):
    """An order. The tenant is also the key, and the value of the label ``tenant``."""

    tenant: str
    order: int = 0


@contextmanager
def acting_on(world: World) -> Iterator[None]:
    """Connects the services to a world."""
    _worlds.append(world)
    try:
        yield
    finally:
        _worlds.pop()


def secret_of(tenant: str) -> str:
    """Returns the text that is in a tenant's errors, step results, state and promises."""
    return f"secret of {tenant}:"


@contextmanager
def _recorded(name: str, job: Job) -> Iterator[None]:
    world, id, run = _worlds[-1], perdure.invocation().id, running_handler_attempt().start.run
    key = id, job.order, world.hour, run and (run.number, run.seed)

    def record(has_failed: bool) -> None:
        world.add_run(key, Run(id, name, job.tenant, job.order, world.hour, has_failed, bool(run)))

    try:
        yield
    except TerminalError:
        if world.providers.get(job.tenant) != "hanging":  # the player records missed deadlines
            record(has_failed=True)
        raise
    record(has_failed=False)


@perdure.step
async def _do(effect: str, job: Job) -> str:
    world = _worlds[-1]
    if effect == "pay" and world.providers[job.tenant] != "up":
        await asyncio.sleep(600 if world.providers[job.tenant] == "hanging" else 0)
        raise TerminalError(f"{secret_of(job.tenant)} declined", code=402)
    world.effects[job.order, effect].add((world.hour, perdure.current_step().idempotency_key))
    return secret_of(job.tenant)


async def _buy(name: str, job: Job) -> None:
    with _recorded(name, job):
        await _do("reserve", job)
        await _do("pay", job)


shop = perdure.Service("Shop")
brief = perdure.Service("Brief", retention=RETENTION_HOURS * 3600)


@shop.handler
async def buy(job: Job) -> None:
    await _buy("Shop/buy", job)


@brief.handler(name="buy")
async def buy_briefly(job: Job) -> None:
    await _buy("Brief/buy", job)


@shop.handler
async def card(job: Job) -> None:
    await _buy(CARD, job)


@shop.handler
async def chain(job: Job) -> None:
    with _recorded("Shop/chain", job):
        await card(job)


@shop.handler
async def fallback(job: Job) -> None:
    with _recorded("Shop/fallback", job):
        try:
            await card(job)
        except TerminalError:
            await _do("bill", job)


@shop.handler
async def sender(job: Job) -> None:
    with _recorded("Shop/sender", job):
        card.send(job)


@shop.handler
async def parent(job: Job) -> None:
    with _recorded("Shop/parent", job):
        await Deposit(f"order-{job.order}").run(job)
        await _do("pay", job)


@shop.handler
async def delegate(job: Job) -> None:
    with _recorded("Shop/delegate", job):
        await Payment(f"order-{job.order}").run(job)


@shop.handler
async def relay(shape: Shape, job: Job) -> None:
    with _recorded("Shop/relay", Job(job.tenant)):
        target, key = address(shape, job)
        target.using(idempotency_key=key).send(job)


@shop.handler
async def attach(tenant: str, id: str) -> int:
    """Returns the status with which a handler's wait for an invocation ends."""
    with _recorded("Shop/attach", Job(tenant)):
        try:
            await perdure.running(id).result()
        except TerminalError as error:
            return error.code
        return 200


class Account(perdure.Object):
    @handler
    async def buy(self, job: Job) -> None:
        await _buy("Account/buy", job)


class Deposit(perdure.Workflow):
    @handler
    async def run(self, job: Job) -> None:
        with _recorded("Deposit/run", job):
            await _do("deposit", job)


class Payment(perdure.Workflow):
    @handler
    async def run(self, job: Job) -> None:
        await _buy(PAYMENT, job)


async def _look_inside(workflow: Any) -> list[int]:
    """Returns the numbers in a workflow's state and its two promises, with 0 for none."""
    texts = workflow.stage, await workflow.receipt.peek(), await workflow.approval.peek()
    return [int(text.rpartition(":")[2]) if text else 0 for text in texts]


async def _run_workflow(name: str, workflow: Any, job: Job) -> None:
    with _recorded(name, job):
        sightings, text = _worlds[-1].sightings, f"{secret_of(job.tenant)}{job.order}"
        found = sightings[job.order, "start"] = await _look_inside(workflow)
        workflow.stage = text
        if not found[1]:
            await workflow.receipt.resolve(text)
        await _do("reserve", job)
        await _do("pay", job)
        sightings[job.order, "end"] = await _look_inside(workflow)


def _declare_workflow(name: str, is_reusable: bool) -> Any:
    class Workflow(perdure.Workflow, name=name, reusable=is_reusable):
        stage = perdure.state("")
        receipt = perdure.promise(str)
        approval = perdure.promise(str)

        @handler
        async def run(self, job: Job) -> None:
            await _run_workflow(f"{name}/run", self, job)

        @handler
        async def look(self, tenant: str) -> list[int]:
            with _recorded(f"{name}/look", Job(tenant)):
                return await _look_inside(self)

        @handler
        async def approve(self, tenant: str, number: int) -> bool:
            with _recorded(f"{name}/approve", Job(tenant)):
                try:
                    await self.approval.resolve(f"{secret_of(tenant)}{number}")
                except TerminalError:
                    return False
                return True

    return Workflow


WORKFLOW_CLASSES = {
    "workflow": _declare_workflow("Order", is_reusable=False),
    "reusable": _declare_workflow("Refill", is_reusable=True),
}
_HANDLERS: dict[str, Any] = {
    "service": buy,
    "own retention": buy_briefly,
    "chain": chain,
    "fallback": fallback,
    "sender": sender,
    "parent": parent,
    "delegate": delegate,
}
_SERVICES = shop, brief, Account, Deposit, Payment, *WORKFLOW_CLASSES.values()
del declared[_declared_before:]  # otherwise, `App()` in other tests would serve these services


def address(shape: Shape, job: Job) -> tuple[Any, str | None]:
    """Returns the handler and the idempotency key with which an order is placed."""
    if shape in WORKFLOW_CLASSES:
        return WORKFLOW_CLASSES[shape](job.tenant).run, None
    return Account(job.tenant).buy if shape == "object" else _HANDLERS[shape], job.tenant


def make_app() -> perdure.App:
    app = perdure.App(*_SERVICES)
    app.discover = _cached_discovery()  # building the manifest takes as long as half a run
    return app


@cache
def _cached_discovery() -> Any:
    # Other programs in this process have at-most-once steps, which make bulk retries cautious.
    in_isolation = patch.object(DeclaredSteps, "any_at_most_once", False)
    return cache(in_isolation(perdure.App(*_SERVICES).discover))
