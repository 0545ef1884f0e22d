"""A program whose steps fail, retry and hang, for the tests of attempts."""

import asyncio
import logging
import os
from pathlib import Path

from perdure import App, Retry, Service, current_step, step

log = logging.getLogger("invoices")
invoices = Service("Invoices")


class Reversing:
    """A codec that the tests' decoder can undo."""

    full_coverage = True

    def encode(self, content: bytes) -> bytes:
        return content[::-1]

    def decode(self, content: bytes) -> bytes:
        return content if content.startswith(b'"') else content[::-1]  # inputs are plain JSON


def read_total(invoice: dict[str, str]) -> str:
    return invoice["total"]


@step(retry=Retry(first=0.01, factor=1, tries=14, on=KeyError))
def add_up(invoice: dict[str, str]) -> str:
    log.warning("adding up %s", invoice["note"])
    return read_total(invoice)


@step(retry=Retry(first=0.2))
async def notify(failures: int) -> None:
    if current_step().attempt <= failures:
        raise ConnectionError("the mail server is down")


@step
async def print_out(flag: str) -> None:
    while not Path(flag).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)


@invoices.handler
async def issue(note: str) -> None:
    log.warning("issuing an invoice")
    await asyncio.gather(notify(0), notify(2))
    await add_up({"note": note})


@invoices.handler
async def archive(flag: str) -> None:
    await print_out(flag)


app = App(invoices, codec=Reversing() if os.environ.get("INVOICES_ARE_ENCRYPTED") else None)
