"""A program with a planted bug, for the pictures of docs/debugging.md."""

import asyncio
import logging

from perdure import Retry, Service, step

logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
log = logging.getLogger("billing")
log.setLevel(logging.INFO)
billing = Service("Billing")
MIGRATED_ACCOUNT = 1742


@step
async def load_usage(account: int) -> dict[str, int]:
    amount = "subtotal" if account == MIGRATED_ACCOUNT else "total"
    return {"account": account, "seats": 12, amount: 14400}


@step(retry=Retry(first=2))
async def create_invoice(usage: dict[str, int], currency: str) -> str:
    log.info("creating an invoice for %d seats", usage["seats"])
    return f"{usage['total'] / 100:.2f} {currency}"


@billing.handler
async def bill(account: int) -> str:
    log.info("billing account %d", account)
    usage = await load_usage(account)
    return await create_invoice(usage, "EUR")


@billing.handler
async def bill_all(first: int, count: int) -> list[str]:
    return await asyncio.gather(*map(bill, range(first, first + count)))
