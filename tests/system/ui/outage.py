"""Handlers that charge a card, and then can't send a receipt until a file ``repaired`` exists."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from perdure import (
    Retry,
    Saga,
    Service,
    StepFailed,
    TerminalError,
    Workflow,
    current_step,
    handler,
    step,
)

billing = Service("Billing")


def _folder() -> Path:
    return Path(os.environ["BOOKINGS_FOLDER"])


def _record(name: str) -> None:
    with (_folder() / name).open("a") as file:
        print(current_step().idempotency_key, file=file)


@step
def charge() -> None:
    _record("charges")


@step
def refund() -> None:
    _record("refunds")


@step(retry=Retry(tries=1))
def send_receipt() -> None:
    if not (_folder() / "repaired").exists():
        raise ConnectionError("the mail server is down")
    _record("receipts")


@billing.handler
async def invoice() -> None:
    await charge()
    await send_receipt()


@billing.handler(deadline=3600)
async def invoice_today() -> None:
    await charge()


@billing.handler
async def renew() -> None:
    await invoice()


@billing.handler
async def invoice_or_refund() -> None:
    await charge()
    try:
        await send_receipt()
    except StepFailed:
        await refund()
        raise


@billing.handler
async def checkout() -> None:
    await renew()


@billing.handler
async def invoice_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(refund)
        await charge()
        await send_receipt()


@billing.handler
async def remind() -> None:
    await asyncio.sleep(3600)


@billing.handler
async def renew_if_possible() -> None:
    with suppress(TerminalError):
        await invoice()


class Order(Workflow):
    @handler
    async def run(self) -> None:
        await charge()
        await send_receipt()
