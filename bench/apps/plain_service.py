"""The service for perdure's own SDK: ``perdure run bench/apps/plain_service.py``."""

import asyncio
import os
import time
from typing import NamedTuple

from perdure import Object, RetryLater, Service, handler, invocation, state, step, streams

bench = Service(os.environ.get("BENCH_SERVICE", "Bench"))
_replayed = set[str]()


@step
def same(number: int) -> int:
    return number


@bench.handler
async def steps(count: int) -> int:
    """Runs ``count`` durable steps, one after the other."""
    for number in range(count):
        await same(number)
    return count


@bench.handler
async def fan(count: int) -> int:
    """Begins ``count`` calls and waits for all of them."""
    await asyncio.gather(*(steps(0) for _ in range(count)))
    return count


@bench.handler
async def replay(count: int) -> int:
    """Runs ``count`` durable steps, of which the second attempt replays all."""
    for number in range(count):
        await same(number)
    if invocation().id not in _replayed:
        _replayed.add(invocation().id)
        raise RetryLater(0)
    return count


class Pace(NamedTuple):
    """When a stream gets its tokens: ``count`` of them, from ``start`` on by ``time.time()``."""

    start: float
    pause: float
    count: int


@step
async def speak(pace: Pace) -> int:
    """Publishes tokens at a steady rate. Each holds the time at which it was sent."""
    async with streams.open(piece="tokens") as out:
        for number in range(pace.count):
            await asyncio.sleep(pace.start + number * pace.pause - time.time())
            await out.send(f"{time.time():.6f} tok")
    return pace.count


@bench.handler
async def tokens(pace: Pace) -> int:
    return await speak(pace)


class Counter(Object):
    total = state(0)

    @handler
    async def add(self, amount: int) -> int:
        """Reads a state entry and writes it."""
        self.total += amount
        return self.total
