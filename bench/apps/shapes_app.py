"""The program of ``bench/shapes``, for perdure and for the reference server.

Each numbered invocation reports its progress in one byte of the file ``BENCH_MARKS``. The benchmark
reads that file, so it needs no request to a server that may be overloaded.
"""

import asyncio
import os
from pathlib import Path

from perdure import Object, Service, handler, mapping, now, state, step

STARTED, FINISHED = 1, 2
_MARKS = Path(os.environ["BENCH_MARKS"])
_marks = os.open(_MARKS, os.O_WRONLY)

work = Service("Work")
other = Service("Other")


def write_mark(number: int, progress: int) -> None:
    os.pwrite(_marks, bytes([progress]), number)


@step(thread=False)
def mark(number: int, progress: int) -> None:
    write_mark(number, progress)


@step(thread=False)
def count_marks() -> int:
    return _MARKS.read_bytes().count(FINISHED)


@step
async def hang(number: int) -> None:
    write_mark(number, STARTED)
    await asyncio.sleep(3600)


@work.handler
async def once(number: int) -> None:
    await mark(number, FINISHED)


@work.handler
async def sleep(number: int, due: float) -> None:
    await mark(number, STARTED)
    await asyncio.sleep(max(0, due - now().timestamp()))
    await mark(number, FINISHED)


@work.handler(inactivity_timeout=3600)
async def wait(number: int) -> None:
    """Waits inside a step, so it can't be suspended."""
    await hang(number)


@work.handler
async def burst(count: int) -> None:
    for number in range(count):
        once.send(number)


@other.handler
async def ping(number: int) -> int:
    return number


@other.handler
async def count_finished() -> int:
    return await count_marks()


def _make_service(name: str) -> Service:
    service = Service(name)

    @service.handler
    async def echo(number: int) -> int:
        return number

    return service


for _number in range(int(os.environ.get("BENCH_EXTRA_SERVICES", 0))):
    globals()[f"extra_{_number}"] = _make_service(f"Extra{_number}")


class Store(Object):
    messages = state(factory=list[str])

    @handler
    async def append(self, message: str) -> None:
        self.messages.append(message)

    @handler
    async def measure(self, text: str) -> int:
        return len(text)


class Catalog(Object):
    entries = mapping(str)
    tags = mapping(str)

    @handler
    async def fill(self, first: int, end: int) -> None:
        self.tags["only"] = "tag"
        for number in range(first, end):
            self.entries[str(number)] = f"{number:0100}"

    @handler
    async def get(self, number: int) -> str | None:
        return await self.entries.get(str(number))

    @handler
    async def list_tags(self, number: int) -> list[str]:
        return await self.tags.keys()
