"""A Celery task rewritten as a handler: ``perdure dev examples/python/from_celery.py``.

With Celery, each task has to schedule the next one:

    @app.task(autoretry_for=(OSError,), retry_backoff=True, max_retries=5)
    def send_invoice(customer, cents):
        number = make_invoice(customer, cents)
        mail(customer, f"Invoice {number}")
        remind.apply_async((customer, number), countdown=14 * DAY)

    @app.task(autoretry_for=(OSError,), retry_backoff=True, max_retries=5)
    def remind(customer, number):
        if not is_paid(number):
            mail(customer, f"Reminder: invoice {number}")

If sending the email fails, the retry creates a second invoice. With perdure, the whole process is
one function and the result of each step is recorded. The functions that do the work stay the same,
and callers need only a small change:

    send_invoice.delay("ada", 990)          client.send(bill, "ada", 990)
    send_invoice.apply_async(countdown=60)  client.using(delay=60).send(bill, "ada", 990)
    send_invoice.delay("ada", 990).get()    client.call(bill, "ada", 990)
"""

import asyncio
from uuid import uuid4

from perdure import Retry, Service, step

DAY = 86_400


@step
def make_invoice(customer: str, cents: int) -> str:
    return uuid4().hex[:8]


@step(retry=Retry(tries=5))
def mail(customer: str, text: str) -> None:
    print(f"to {customer}: {text}")


@step
def is_paid(number: str) -> bool:
    return False


billing = Service("Billing")


@billing.handler
async def bill(customer: str, cents: int) -> bool:
    """Sends an invoice, and a reminder if it's unpaid after two weeks. Returns True if paid."""
    number = await make_invoice(customer, cents)
    await mail(customer, f"Invoice {number}")
    await asyncio.sleep(14 * DAY)
    if not (paid := await is_paid(number)):
        await mail(customer, f"Reminder: invoice {number}")
    return paid
