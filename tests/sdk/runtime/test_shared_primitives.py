"""Waiting for a lock, event or queue fails the attempt if the handler didn't create it."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from tests.sdk.strict_runs import run

from perdure import Service, step, sync
from perdure.testing import Stuck


def make_full_queue():
    queue = asyncio.Queue(1)
    queue.put_nowait(1)
    return queue


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize(
    ("make", "method"),
    [
        (asyncio.Event, "wait"),
        (asyncio.PriorityQueue, "get"),
        (make_full_queue, "join"),
        (lambda: asyncio.BoundedSemaphore(0), "acquire"),
        (lambda: asyncio.Barrier(2), "wait"),
    ],
)
def test_only_a_shared_primitive_is_refused(make, method, is_shared):
    shared = make()

    async def work() -> None:
        with suppress(Exception):
            await asyncio.wait_for(getattr(shared if is_shared else make(), method)(), 0.01)

    line = work.__code__.co_firstlineno + 2
    expected = f".py:{line} in work waits for an asyncio {type(shared).__name__} "
    with pytest.raises(Stuck, match=f"{expected}.*Pool") if is_shared else nullcontext():
        assert run(work) is None


def test_synchronous_handler_is_refused_too():
    ready = asyncio.Event()

    def work() -> None:
        sync.wait(ready.wait())

    with pytest.raises(Stuck, match=f".py:{work.__code__.co_firstlineno + 1} in work waits for"):
        run(work)


def test_handlers_that_share_a_semaphore_all_finish(durable):
    shop, limit = Service("Shop", elsewhere=True), asyncio.Semaphore(2)

    @shop.handler
    async def buy(number: int) -> int:
        async with limit:
            await asyncio.sleep(0.1)
        return number

    durable.serve(shop, replay="never")
    assert [each.result for each in [durable.start(buy, n) for n in range(8)]] == [*range(8)]


def test_free_locks_and_waits_in_steps_are_accepted(caplog):
    free, contended = asyncio.Lock(), asyncio.Lock()

    @step
    async def fetch() -> None:
        async with contended:
            await asyncio.sleep(0)

    async def work() -> None:
        async with free:
            await asyncio.gather(fetch(), fetch())

    run(work)
    assert caplog.messages == []
