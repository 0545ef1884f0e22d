"""A payment confirmed by a webhook: ``perdure dev examples/python/payment.py``.

    curl localhost:8080/Payments/pay/send --json '{"order": "order-1", "cents": 990}'

The service prints a reference. Call the webhook with it, as your payment provider would:

    curl localhost:8080/Payments/webhook --json '"sign_1..."'
"""

import asyncio

from perdure import Service, TerminalError, awakeable, resolve, step

DAY = 86_400


@step
async def open_payment(order: str, cents: int, reference: str) -> None:
    """A real application would create the payment and email a link to the customer here."""
    print(f"{order}: waiting for {cents} cents, reference {reference}")


@step
async def fetch_status(reference: str) -> str:
    """A real application would verify the payment here, because anyone can call a webhook."""
    return "paid"


@step
async def remind(order: str) -> None:
    print(f"{order}: please pay")


payments = Service("Payments")


@payments.handler
async def pay(order: str, cents: int) -> str:
    """Waits up to nine days for the payment, with a reminder every three days."""
    status = awakeable(str)
    await open_payment(order, cents, status.id)
    for _ in range(3):
        await asyncio.wait([status], timeout=3 * DAY)
        if status.done():
            return f"{order}: {status.result()}"
        await remind(order)
    raise TerminalError(f"{order} was not paid", code=402)


@payments.handler
async def webhook(reference: str) -> None:
    """Resolves the awakeable that ``pay`` is waiting for. Duplicate calls have no effect."""
    status = await fetch_status(reference)
    if status != "open":
        resolve(reference, status)
