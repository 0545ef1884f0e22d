"""Attempts that wait for a worker or a host leave nothing behind when they are cancelled."""

import asyncio
import sys
from functools import partial
from unittest.mock import Mock

import pytest
from tests.web.loopback import run

from perdure.node.invoker.capacity.batches import STARTS_PER_ITERATION_MAX
from perdure.node.invoker.capacity.concurrency_limiter import (
    ConcurrencyLimiter,
    QueuedStart,
    WaitingStarts,
)
from perdure.node.workers.workers import Workers


@pytest.mark.parametrize("awaited", ["process", "host"])
def test_cancelled_attempt_is_not_retained(awaited: str) -> None:
    async def work() -> None:
        limiter, workers = ConcurrencyLimiter(1, int), Workers(Mock(), Mock(), Mock(), 1)
        is_host = awaited == "host"
        wait = partial(workers.wait_for_host, "absent") if is_host else limiter.wait_for_worker
        queued, unreferenced = wait(Mock()), QueuedStart(Mock())
        assert sys.getrefcount(queued) > sys.getrefcount(unreferenced)
        queued.cancel()
        assert sys.getrefcount(queued) == sys.getrefcount(unreferenced)

    run(work)


def test_release_starts_the_remaining_attempts_of_one_event_in_order() -> None:
    async def work() -> None:
        waiting, started = WaitingStarts(), list[int]()
        queued = [waiting.add(partial(started.append, number), "one") for number in range(4)]
        waiting.add(partial(started.append, 4), "other")
        queued[1].cancel()
        waiting.release("one")
        queued[2].cancel()  # between the release and the start
        await asyncio.sleep(0)
        assert started == [0, 3]

    run(work)


def test_limiter_yields_while_it_admits_attempts_that_use_no_capacity() -> None:
    async def work() -> None:
        limiter, started = ConcurrencyLimiter(0, int), list[int]()
        for number in range(1000):
            limiter.enqueue("S/h", partial(started.append, number))
        limiter.set_workers(1, 1)
        assert len(started) == STARTS_PER_ITERATION_MAX
        for _ in range(1000 // STARTS_PER_ITERATION_MAX):
            await asyncio.sleep(0)
        assert started == [*range(1000)]

    run(work)
