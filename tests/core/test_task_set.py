"""Tests of the set of owned tasks, in virtual time."""

import asyncio

from tests.simulation.harness.environment.loop import run

from perdure.core.task_set import TaskSet


def test_finished_tasks_are_removed():
    async def scenario(loop):
        tasks = TaskSet()
        short = tasks.start(asyncio.sleep(1, "result"), name="short")
        long = tasks.add(asyncio.create_task(asyncio.sleep(9)))
        tasks.add(long)
        assert list(tasks) == [short, long]
        await asyncio.sleep(2)
        assert (short.get_name(), short.result()) == ("short", "result")
        assert list(tasks) == [long]
        tasks.cancel()
        await asyncio.sleep(1)
        assert long.cancelled()
        assert not tasks

    run(1, scenario)


def test_closing_cancels_in_order_and_waits_for_cleanup():
    async def scenario(loop):
        tasks, cancelled, finished = TaskSet(), [], []

        class Blocker(asyncio.Future):
            def cancel(self, msg=None):
                cancelled.append(self.number)
                return super().cancel(msg)

        async def work(number):
            blocker = Blocker()
            blocker.number = number
            try:
                await blocker
            finally:
                await asyncio.sleep(1)
                finished.append(number)
                raise OSError("cleanup failed")

        for number in range(20):
            tasks.start(work(number))
        await asyncio.sleep(1)
        await tasks.aclose()
        assert cancelled == sorted(finished) == list(range(20))
        assert not tasks

    run(1, scenario)
