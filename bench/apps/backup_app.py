"""The program of ``bench/backup``."""

import asyncio
import os
import time
from pathlib import Path
from uuid import uuid4

from perdure import Object, Service, handler, state, step

bench = Service("Bench")


@step(thread=False)
def new_id() -> str:
    return str(uuid4())


@step(thread=False)
def random_bytes(size: int) -> bytes:
    return os.urandom(size)


@bench.handler
async def steps(count: int) -> None:
    for _ in range(count):
        await new_id()


@bench.handler
async def fill(count: int, size: int) -> None:
    """Stores ``count`` journal entries that can't be compressed."""
    await asyncio.gather(*(random_bytes(size) for _ in range(count)))


@step(thread=False)
def write_delay(sent_at: float, path: str) -> None:
    with Path(path).open("a") as file:
        file.write(f"{time.time() - sent_at}\n")


@bench.handler
async def note_delay(sent_at: float, path: str) -> None:
    await write_delay(sent_at, path)


class Counter(Object):
    total = state(0)

    @handler
    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total
