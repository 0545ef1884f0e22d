"""A program whose steps run until a test releases them, and record each start and end in a file."""

import asyncio
import os
import time
from pathlib import Path

from perdure import Object, Service, current_step, handler, step

FOLDER = Path(os.environ.get("STEPS_FOLDER", "."))
LASTING_SECONDS = 2.5
"""Longer than it takes to record a step's owner, and than the tests' two timeouts together."""
_POLL_SECONDS = 0.05

jobs = Service("Jobs")


def record(name: str, event: str) -> None:
    with (FOLDER / "events").open("a") as events:
        events.write(f"{name} {event} {os.getpid()}\n")


def is_released() -> bool:
    return (FOLDER / "released").exists()


@step
async def in_task(name: str) -> None:
    record(name, "started")
    lasting = asyncio.get_running_loop().call_later(LASTING_SECONDS, record, name, "lasting")
    try:
        while not is_released():  # noqa: ASYNC110  # another process releases it
            await asyncio.sleep(_POLL_SECONDS)
    except asyncio.CancelledError:
        record(name, "cancelled")
        raise
    finally:
        lasting.cancel()
        record(name, "ended")


@step
def in_thread(name: str) -> None:
    """Notices a cancellation, but ends only when it is released."""
    record(name, "started")
    lasting_at, seen = time.monotonic() + LASTING_SECONDS, set[str]()
    while not is_released():
        facts = {
            "lasting": time.monotonic() > lasting_at,
            "cancelled": current_step().is_cancelled,
        }
        for event in facts:
            if facts[event] and event not in seen:
                seen.add(event)
                record(name, event)
        time.sleep(_POLL_SECONDS)
    record(name, "ended")


@step
async def note(name: str) -> None:
    record(name, "followed")


async def run_step(name: str) -> str:
    await (in_thread if name.startswith("thread") else in_task)(name)
    return name


@jobs.handler
async def run(name: str) -> str:
    return await run_step(name)


@jobs.handler
async def pid() -> int:
    return await read_pid()


@step
async def read_pid() -> int:
    await asyncio.sleep(_POLL_SECONDS)  # so that concurrent calls go to different workers
    return os.getpid()


class Machine(Object):
    @handler
    async def run(self, name: str) -> str:
        return await run_step(name)

    @handler
    async def follow(self, name: str) -> None:
        await note(name)
