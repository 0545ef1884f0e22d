"""Background tasks don't end unseen. Timeouts are the same in all supported versions of Python."""

import asyncio

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.core.task_supervisor import Supervisor, run_together, spawn_critical


def test_timeout_error_after_ignored_cancellation() -> None:
    async def work(loop: SimLoop) -> None:
        events = list[str]()

        async def wait() -> None:
            try:
                await asyncio.sleep(10)
            except asyncio.CancelledError:
                events.append("went on")
            try:
                async with asyncio.timeout(1):
                    await asyncio.sleep(10)
            except TimeoutError:
                events.append("time is up")

        task = Supervisor().start("waits", wait())
        await asyncio.sleep(1)
        task.cancel()
        await task
        assert events == ["went on", "time is up"]

    run(1, work)


def test_loop_learns_at_once_of_a_task_that_ends() -> None:
    async def work() -> None:
        found = list[BaseException]()
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: found.append(context["exception"]))

        async def watch() -> None:
            raise LookupError("a bug")

        task = spawn_critical(watch(), "watch")
        await asyncio.wait([task])
        await asyncio.sleep(0)
        assert [str(each) for each in found] == ["a bug"]

    asyncio.run(work())


def test_run_together_returns_results_in_order_and_cancels_after_a_failure() -> None:
    async def fail() -> None:
        raise KeyError("first")

    async def work(loop: SimLoop) -> None:
        began = loop.time()
        assert await run_together(asyncio.sleep(2, "a"), asyncio.sleep(1, "b")) == ["a", "b"]
        assert loop.time() - began == pytest.approx(2)
        other = asyncio.ensure_future(asyncio.sleep(10))
        with pytest.raises(KeyError, match="first"):
            await run_together(other, fail())
        assert other.cancelled()

    run(1, work)
