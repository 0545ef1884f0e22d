"""Order processing: approval, payment, invoice and report. Run ``perdure dev purchases.py``."""

import asyncio
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta

import httpx
from database import Order, Status, sessions
from sqlalchemy import func, select, update
from sqlalchemy.ext.asyncio import AsyncSession

from perdure import Pool, Service, Workflow, handler, promise, resource, step, stream

DAY = timedelta(days=1).total_seconds()
APPROVAL_CENTS = 100_000


@dataclass
class NewOrder:
    tenant: str
    item: str
    cents: int


@dataclass
class Payment:
    """The payload of the bank's webhook."""

    order: str
    reference: str


@resource
async def bank() -> AsyncIterator[httpx.AsyncClient]:
    """A client for the bank's API, with one connection pool per process."""
    url = os.environ.get("BANK_URL", "http://localhost:8000/bank")
    async with httpx.AsyncClient(base_url=url, timeout=10) as client:
        yield client


@step(once=sessions)
async def set_status(db: AsyncSession, id: str, status: Status) -> None:
    await db.execute(update(Order).where(Order.id == id).values(status=status))


@step
async def ask_for_payment(id: str, cents: int) -> None:
    """Creates the payment. This is idempotent, because the bank identifies orders by id."""
    client = await bank()
    (await client.put(f"/payments/{id}", json={"cents": cents})).raise_for_status()


@step
async def print_invoice(id: str) -> str:
    """Simulates the slow rendering of a PDF."""
    await asyncio.sleep(0.5)
    return f"invoice-{id}.pdf"


documents = Service("Documents", private=True)


@documents.handler(pools=Pool("documents/{input:/tenant}", concurrency=2))
async def write_invoice(tenant: str, order: str) -> str:
    return await print_invoice(order)


class Purchase(Workflow):
    """The workflow for one order, from the first request until it is paid."""

    approval = promise(bool)
    payment = promise(str)

    @handler
    async def run(self, order: NewOrder) -> Status:
        try:
            if order.cents >= APPROVAL_CENTS:
                await self.report("needs approval")
                async with asyncio.timeout(2 * DAY):
                    if not await self.approval:
                        return await self.report("refused")
            await ask_for_payment(self.key, order.cents)
            await self.report("needs payment")
            async with asyncio.timeout(9 * DAY):
                await self.payment
        except TimeoutError:
            return await self.report("expired")
        await write_invoice(order.tenant, self.key)
        return await self.report("paid")

    async def report(self, status: Status) -> Status:
        """Stores the status for order lists, and publishes it to clients that follow the order."""
        await set_status(self.key, status)
        await stream(status)
        return status

    @handler
    async def approve(self, is_approved: bool) -> None:
        await self.approval.resolve(is_approved)

    @handler
    async def pay(self, event: Payment) -> None:
        """Receives the bank's webhook."""
        await self.payment.resolve(event.reference)


@step
async def sum_up() -> dict[str, int]:
    """Returns the cents that each tenant's customers have paid."""
    async with sessions() as db:
        total = func.sum(Order.cents).label("total")
        paid = select(Order.tenant, total).where(Order.status == "paid").group_by(Order.tenant)
        return {row.tenant: row.total for row in await db.execute(paid)}


@step
async def send_mail(text: str) -> None:
    print(text)


reports = Service("Reports")


@reports.handler(schedule="0 2 * * * Europe/Berlin")
async def nightly() -> None:
    for tenant, cents in (await sum_up()).items():
        await send_mail(f"{tenant}: {cents / 100:.2f}")
