"""The default capacity for async steps, and for the threads that they use."""

import asyncio
import threading
from contextlib import closing

import pytest

from perdure import Retry, Service, step
from perdure.core.limits import STEP_THREADS_MAX
from perdure.embed.thread_runner import ThreadRunner
from perdure.sdk.runtime.slots import CONCURRENCY_VARIABLE, MANY_STEPS, Slots
from perdure.testing import Durable

uploads = Service("ThreadedUploads", elsewhere=True)


async def meet(count: int) -> int:
    barrier = threading.Barrier(count, timeout=20)
    return len(await asyncio.gather(*(asyncio.to_thread(barrier.wait) for _ in range(count))))


@step(retry=Retry(tries=1))
async def fill_threads() -> int:
    return await meet(STEP_THREADS_MAX)


@uploads.handler
async def upload() -> int:
    return await fill_threads()


def test_to_thread_has_as_many_threads_as_synchronous_steps(durable: Durable) -> None:
    durable.serve(uploads)
    assert durable.client.call(upload) == STEP_THREADS_MAX


def test_higher_concurrency_adds_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CONCURRENCY_VARIABLE, "70")
    with closing(ThreadRunner("test")) as runner:
        assert runner.run(meet(70)) == 70


@pytest.mark.parametrize(
    ("total", "service", "in_thread", "warnings"),
    [("", None, False, 1), ("999", None, False, 0), ("", 999, False, 0), ("", None, True, 0)],
)
def test_many_unlimited_async_steps_warn_once(
    monkeypatch, caplog, total, service, in_thread, warnings
) -> None:
    monkeypatch.setenv(CONCURRENCY_VARIABLE, total)
    slots = Slots().for_handler("Shop", service)
    for _ in range(2 * MANY_STEPS):
        assert slots.request(in_thread) is None
    assert caplog.text.count("--concurrency") == warnings
