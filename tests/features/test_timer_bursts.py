"""A burst of one handler's timers, with the real invoker and SDK."""

import asyncio

import pytest

from perdure import Service, step
from perdure.testing import Durable

COUNT = 400

reminders = Service("Reminders")
events = list[str]()


@step
async def note(event: str) -> None:
    events.append(event)


@reminders.handler
async def remind(seconds: int) -> None:
    await asyncio.sleep(seconds)
    await note("woke")
    await asyncio.sleep(0.01)
    await note("finished")


@reminders.handler
async def remind_all(count: int) -> int:
    return len(await asyncio.gather(*(remind(3_600) for _ in range(count))))


@pytest.mark.long
def test_burst_finishes_although_its_invocations_sleep_again(durable: Durable) -> None:
    events.clear()
    assert durable.run(remind_all, COUNT).result == COUNT
    assert events.count("woke") == events.count("finished") == COUNT
