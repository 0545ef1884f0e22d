"""A program with perdure's SDK that connects to a cluster, and notes in a ledger what it does."""

import asyncio
import os
import secrets
from pathlib import Path

from tests.system.process.ledger import LedgerWriter, Line

from perdure import Service, step

STEPS = 3

work = Service("Work")
ledger = LedgerWriter(Path(os.environ.get("LEDGER", os.devnull)))


@step
async def charge(name: str, index: int) -> str:
    nonce = secrets.token_hex(4)
    ledger.append(Line("ran", name, index, nonce, name))
    return nonce


@work.handler
async def run(name: str) -> list[str]:
    found = []
    for index in range(STEPS):
        found.append(await charge(name, index))
        ledger.append(Line("seen", name, index, found[-1], name))
        await asyncio.sleep(0.05)
    return found
