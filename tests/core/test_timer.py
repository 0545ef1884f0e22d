"""Tests of the restartable timer, in virtual time."""

import asyncio

from tests.simulation.harness.environment.loop import run

from perdure.core.timer import Timer


def test_starting_replaces_the_pending_call():
    async def scenario(loop):
        timer, calls = Timer(), []
        timer.start_soon(calls.append, "soon")
        timer.start(1, calls.append, "delayed")
        timer.start(3, calls.append, "last")
        await asyncio.sleep(2)
        assert timer.is_pending
        assert calls == []
        await asyncio.sleep(2)
        assert not timer.is_pending
        assert calls == ["last"]

    run(1, scenario)


def test_cancelled_timer_can_be_started_again():
    async def scenario(loop):
        timer, calls = Timer(), []
        timer.cancel()
        timer.start(1, calls.append, "cancelled")
        timer.cancel()
        assert not timer.is_pending
        await asyncio.sleep(2)
        timer.start_soon(calls.append, "restarted")
        await asyncio.sleep(1)
        assert calls == ["restarted"]

    run(1, scenario)


def test_callback_can_restart_its_own_timer():
    async def scenario(loop):
        timer, ticks = Timer(), []

        def tick():
            ticks.append((round(loop.time()), timer.is_pending))
            timer.start(1, tick)

        timer.start(1, tick)
        await asyncio.sleep(2.5)
        timer.cancel()
        await asyncio.sleep(2)
        assert ticks == [(1, False), (2, False)]

    run(1, scenario)
