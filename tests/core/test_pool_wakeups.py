"""How a thread pool wakes its idle threads."""

import asyncio
import threading
from contextlib import closing
from functools import partial

import pytest
from tests.support.polling import until

from perdure.core.executor import PoolExecutor, submit_to_executor

THREADS = 8


async def meet(pool: PoolExecutor, count: int) -> None:
    """Runs jobs that finish only if they all run concurrently."""
    job = partial(threading.Barrier(count).wait, 20)
    await asyncio.gather(*[submit_to_executor(pool, job) for _ in range(count)])


def test_burst_of_jobs_wakes_one_thread() -> None:
    async def check() -> None:
        with closing(PoolExecutor("burst", THREADS)) as pool:
            await meet(pool, THREADS)
            await until(lambda: len(pool._idle) == THREADS)
            with pool._lock:  # keeps the woken thread from running
                jobs = [submit_to_executor(pool, int) for _ in range(THREADS)]
                assert len(pool._idle) == THREADS - 1
            await asyncio.gather(*jobs)

    asyncio.run(check())


@pytest.mark.parametrize("idle_s", [None, 0, 0.0002])
def test_no_job_waits_behind_a_blocked_one(idle_s: float | None) -> None:
    async def check() -> None:
        with closing(PoolExecutor("blocked", THREADS, lambda: None, idle_s)) as pool:
            size = THREADS
            for change in [0, 0, -1, 1, -1, -1, 0, 1, 1] * 5:
                pool.resize(change)
                size += change
                await meet(pool, size)

    asyncio.run(check())
