"""The program of the cluster soak: orders that record their effects in a ledger."""

import asyncio
import os
import secrets
from functools import cache
from pathlib import Path

from tests.system.process.ledger import LedgerWriter, Line

from bench.apps.soak_app import Recent, soak  # noqa: F401 - the nodes serve these too
from perdure import Object, Service, handler, invocation, state, step

RELEASE = 0  # Each deploy rewrites this line.

orders = Service("Orders")


class Account(Object):
    credits = state(0)

    @handler
    async def credit(self) -> int:
        self.credits += 1
        return self.credits

    @handler(shared=True)
    async def read(self) -> int:
        return self.credits


@orders.handler
async def place(order: str, account: str, seconds: float) -> str:
    """Credits the account between two steps, and returns a receipt with the credit's number."""
    _record("seen", order, 0, await effect(order, 0, invocation().id))
    if seconds:
        await asyncio.sleep(seconds)
    receipt = f"{account}/{await Account(account).credit()}"
    _record("seen", order, 1, await effect(order, 1, invocation().id))
    _record("end", order, 2, receipt)
    return receipt


@orders.handler
async def release() -> int:
    return RELEASE


@step
def effect(order: str, index: int, invocation_id: str) -> str:
    nonce = secrets.token_hex(4)
    _ledger().append(Line("ran", order, index, nonce, invocation_id))
    return nonce


def _record(kind: str, order: str, index: int, value: str) -> None:
    _ledger().append(Line(kind, order, index, value, invocation().id))


@cache
def _ledger() -> LedgerWriter:
    return LedgerWriter(Path(os.environ["LEDGER"]))
