"""Handlers that wait for an upgrade halfway through a saga, a rerun or a code change.

The journals in ``data`` were recorded with this code, so add handlers instead of changing them.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from uuid import uuid4

from perdure import (
    Gather,
    Object,
    Saga,
    Service,
    TerminalError,
    changed,
    continue_as_new,
    current_step,
    handler,
    mapping,
    signal,
    state,
    step,
    sync,
)

trips = Service("Trips", elsewhere=True)
sync_trips = sync.Service("SyncTrips", elsewhere=True)
# The action and idempotency key of each step that has run.
effects: list[tuple[str, str]] = []
# Circumstances that apply only while the journals are being recorded.
conditions: set[str] = set()
_FOREVER = timedelta(days=36500)


def _perform(action: str) -> None:
    if action == "fail" or f"can't {action}" in conditions:
        raise TerminalError("declined")
    effects.append((action, current_step().idempotency_key))


perform = step(name="perform")(_perform)
perform_at_most_once = step(name="perform_at_most_once", at_most_once=True)(_perform)
perform_as_sdk = step(name="saga scope")(_perform)  # the SDK also uses this name
perform_sync = sync.step(name="perform_sync")(_perform)


async def wait_for_upgrade() -> None:
    await perform("wait")
    await signal("upgraded", bool)


async def book(saga: Saga) -> None:
    """Registers one compensation that runs before the upgrade, and one that runs after it."""
    saga.undo(perform, "refund")
    await perform("charge")
    saga.undo(wait_for_upgrade)
    saga.undo(release, "seat")
    await perform("reserve")


@trips.handler
async def release(item: str) -> None:
    await perform(f"release {item}")


@trips.handler
async def wait_forever() -> None:
    await signal("never", bool)


@trips.handler
async def still_open() -> None:
    async with Saga() as saga:
        saga.undo(perform, "refund")
        await perform_at_most_once("charge")
        await wait_for_upgrade()
        await perform("fail")


@trips.handler
async def compensating() -> None:
    async with Saga() as saga:
        await book(saga)
        await asyncio.gather(wait_forever(), perform("fail"))


@sync_trips.handler
def compensating_sync() -> None:
    with sync.Saga() as saga:
        saga.undo(perform_sync, "refund")
        saga.undo(sync.signal, "upgraded", bool)
        saga.undo(perform_sync, "wait")
        perform_sync("fail")


@trips.handler
async def failed_in_group() -> None:
    async with Saga() as saga, asyncio.TaskGroup():
        await book(saga)
        await perform("fail")


@trips.handler(inactivity_timeout=1)
async def cancelled() -> None:
    async with Saga() as saga:
        await book(saga)
        await wait_forever()


@trips.handler(inactivity_timeout=1)
async def cancelled_while_compensating() -> None:
    async with Saga() as saga:
        await book(saga)
        raise TerminalError("sold out")


@trips.handler
async def cancelled_while_retrying() -> None:
    async with Saga() as saga:
        await book(saga)
        if "outage" in conditions:
            raise ConnectionError("the airline is unreachable")
        await perform("confirm")


@trips.handler
async def error_handled() -> None:
    is_booked = asyncio.Event()

    async def hold_booking() -> None:
        async with Saga() as saga:
            await book(saga)
            is_booked.set()
            await wait_forever()

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(hold_booking())
            await is_booked.wait()
            raise ConnectionError("the hotel is unreachable")
    await perform("apologize")


@trips.handler
async def incomplete() -> None:
    try:
        async with Saga() as saga:
            saga.undo(perform, "refund")
            saga.undo(perform, "fail")
            raise TerminalError("sold out")
    except TerminalError:
        await wait_for_upgrade()
        raise


@trips.handler
async def continuing_on_error() -> None:
    async with Saga(continue_on_error=True) as saga:
        await book(saga)
        saga.undo(perform, "fail")
        raise TerminalError("sold out")


@trips.handler
async def continued(is_first_run: bool = True) -> None:
    if is_first_run:
        continue_as_new(False)
    await wait_for_upgrade()
    await release("room")


@trips.handler(inactivity_timeout=1)
async def guarded() -> None:
    await perform("quote")
    is_insured = "old code" not in conditions and changed("insurance")
    await signal("deployed", bool)
    await wait_for_upgrade()
    await perform("insure" if is_insured else "confirm")


@dataclass
class Ticket:
    number: str = field(default_factory=lambda: uuid4().hex)


@trips.handler
async def with_defaults(ticket: Ticket) -> str:
    await wait_for_upgrade()
    return ticket.number


@trips.handler
async def with_equal_timers() -> list[str]:
    loop, reminders = asyncio.get_running_loop(), []
    for _ in range(2):
        loop.call_later(0.01, reminders.append, "check in")
    await asyncio.sleep(0.1)
    await wait_for_upgrade()
    return reminders


@trips.handler
async def with_reserved_step_name() -> None:
    await perform_as_sdk("board")
    await wait_for_upgrade()


def _on_timeout(task: asyncio.Task) -> None:  # asyncio has a function with the same name
    task.cancel()


@trips.handler
async def cancelled_explicitly() -> None:
    is_compensating = asyncio.Event()

    async def refund() -> None:
        is_compensating.set()
        await wait_for_upgrade()
        await perform("refund")

    async def order() -> None:
        async with Saga() as saga:
            saga.undo(refund)
            await perform("fail")

    task = asyncio.create_task(order())
    await is_compensating.wait()
    _on_timeout(task)
    await asyncio.gather(task, return_exceptions=True)


@trips.handler(gather=Gather(count=2, within="1h"))
async def weigh(kilos: list[int]) -> None:
    await perform("weigh")


@trips.handler
async def with_refused_input() -> str:
    try:
        await weigh.send(["heavy"])
    except TerminalError as error:
        await wait_for_upgrade()
        return str(error)
    return "sent"


@trips.handler(retention=_FOREVER, journal_retention=_FOREVER)
async def recovered_call() -> str:
    await perform("charge")
    await perform("print")
    await wait_for_upgrade()
    await perform("mail")
    return "ticket"


@trips.handler(retention=_FOREVER, journal_retention=_FOREVER)
async def recovered_caller() -> str:
    await perform("quote")
    ticket = await recovered_call()
    await signal("upgraded", bool)
    await perform("confirm")
    return ticket


class Flight(Object, elsewhere=True, lazy_state=True):
    gate = state("")
    seats = mapping(str)

    @handler
    async def assign(self) -> list[str]:
        self.gate = "B7"
        self.seats["12A"] = "Ada"
        taken = await self.seats.keys()
        await wait_for_upgrade()
        return taken


class Cart(Object, elsewhere=True, lazy_state=True):
    items = state(factory=list[str])
    orders = state(0)

    @handler
    async def order(self) -> tuple[list[str], int]:
        self.items.append("milk")
        await perform("ship")
        await wait_for_upgrade()
        self.orders += 1
        return self.items, self.orders


SERVICES = (trips, sync_trips, Cart, Flight)
