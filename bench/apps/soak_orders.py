"""The program of a soak: orders that record their effects in a ledger.

All service names start with ``Soak``, because the program also runs on users' clusters.
"""

import asyncio
import os
import secrets
from functools import cache
from pathlib import Path
from typing import Literal

from tests.system.process.ledger import LedgerWriter, Line

from bench.apps.soak_app import RETENTION, SoakRecent, soak  # noqa: F401 - served too
from perdure import Object, Service, handler, invocation, signal, state, step

RELEASE = 0  # Each deploy rewrites this line.
SLEEP_SECONDS = 10

# A sleeping order suspends, and is replayed when it wakes up.
orders = Service("SoakOrders", inactivity_timeout=SLEEP_SECONDS / 2, **RETENTION)


class SoakAccount(Object, **RETENTION):
    credits = state(0)

    @handler
    async def credit(self) -> int:
        self.credits += 1
        return self.credits

    @handler(shared=True)
    async def read(self) -> int:
        return self.credits


@orders.handler
async def place(order: str, account: str, waits_for: Literal["nothing", "timer", "signal"]) -> str:
    """Credits the account between two steps, and returns a receipt with the credit's number."""
    id = invocation().id
    if waits_for == "signal":
        await signal("release", bool)
    _ledger(account).append(Line("seen", order, 0, await effect(account, order, 0, id), id))
    if waits_for == "timer":
        await asyncio.sleep(SLEEP_SECONDS)
    receipt = f"{account}/{await SoakAccount(account).credit()}"
    _ledger(account).append(Line("seen", order, 1, await effect(account, order, 1, id), id))
    _ledger(account).append(Line("end", order, 2, receipt, id))
    return receipt


@orders.handler
async def release() -> int:
    return RELEASE


@step
def effect(account: str, order: str, index: int, invocation_id: str) -> str:
    nonce = secrets.token_hex(4)
    _ledger(account).append(Line("ran", order, index, nonce, invocation_id))
    return nonce


@cache
def _ledger(account: str) -> LedgerWriter:
    # Anyone who may call the cluster can choose the account, so it must not act as a path.
    return LedgerWriter(Path(os.environ["SOAK_LEDGER"], Path(account).name))
