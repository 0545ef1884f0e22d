"""``loop.time`` in handlers, and what journals from before a change don't have."""

import asyncio

import pytest
from tests.sdk.handler_runs import make, run
from tests.sdk.simulated_server import SimulatedServer

from perdure import changed, step


@step
async def tick() -> None:
    await asyncio.sleep(0.002)


@make
async def tick_until_late() -> int:
    loop, count = asyncio.get_running_loop(), 0
    now = loop.time()
    deadline = now + 0.01
    while now < deadline:
        await tick()
        now = loop.time()
        count += 1
    with pytest.raises(TimeoutError):
        async with asyncio.timeout_at(deadline):
            await asyncio.Event().wait()
    return count


def test_steps_take_time_for_deadlines() -> None:
    for seed in range(10):
        assert 1 <= int(run(tick_until_late, seed, cut=0.2).value.content) <= 10


def test_journals_from_before_a_reading_or_a_change_fit() -> None:
    @make
    async def before() -> None:
        await tick()

    @make
    async def after() -> list[bool]:
        loop = asyncio.get_running_loop()
        found = [changed("clock"), loop.time() > 0]
        await tick()
        return [*found, changed("later"), loop.time() >= 0]

    old = SimulatedServer(before.run, 1, cut=0, close=0)
    asyncio.run(old.run_on_loop())
    new = SimulatedServer(after.run, 1, cut=0, close=0)
    new.journal = old.journal[:-1]  # without the result
    assert b"[false,false,true,true]" in asyncio.run(new.run_on_loop())
