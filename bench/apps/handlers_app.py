"""A program with many handlers, whose calls each occupy a worker's slot for a moment.

Steps wait while the file ``closed`` exists next to ``BENCH_MARKS``, so that a backlog builds up.
"""

import asyncio
import os
import random
from pathlib import Path

from perdure import Service, step

FINISHED = 2
_MARKS = Path(os.environ["BENCH_MARKS"])
_marks = os.open(_MARKS, os.O_WRONLY)

tasks = Service("Tasks")
other = Service("Other")


@step
async def work(number: int) -> None:
    while _MARKS.with_name("closed").exists():  # noqa: ASYNC110 - another process removes it
        await asyncio.sleep(0.5)
    await asyncio.sleep(random.uniform(0.1, 0.5))
    os.pwrite(_marks, bytes([FINISHED]), number)


@other.handler
async def ping(number: int) -> int:
    return number


def _declare(name: str) -> None:
    async def task(first: int, offset: int) -> None:
        await work(first + offset)

    task.__name__ = name
    tasks.handler(task)


for _number in range(int(os.environ["BENCH_HANDLERS"])):
    _declare(f"task{_number}")
