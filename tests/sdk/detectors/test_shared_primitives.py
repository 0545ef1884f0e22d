"""Waiting for a lock, event or queue is reported if the handler didn't create it."""

import asyncio
from contextlib import suppress

import pytest
from tests.sdk.strict_runs import run

from perdure import step, sync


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
def test_only_a_shared_primitive_is_reported(make, method, is_shared, caplog):
    shared = make()

    async def work() -> None:
        with suppress(TimeoutError, RuntimeError):  # a replay finds it bound to another loop
            await asyncio.wait_for(getattr(shared if is_shared else make(), method)(), 0.01)

    run(work)
    line = work.__code__.co_firstlineno + 2
    expected = f".py:{line} in work waits for an asyncio {type(shared).__name__} "
    assert [expected in text and "Pool" in text for text in caplog.messages] == [True] * is_shared


def test_synchronous_handler_is_reported_and_still_finishes(caplog):
    ready = asyncio.Event()

    def work() -> str:
        asyncio.get_running_loop().call_soon(asyncio.get_running_loop().call_soon, ready.set)
        sync.wait(ready.wait())
        return "done"

    assert run(work) == "done"
    assert f".py:{work.__code__.co_firstlineno + 2} in work waits for" in caplog.text


def test_free_locks_and_waits_in_steps_are_not_reported(caplog):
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
