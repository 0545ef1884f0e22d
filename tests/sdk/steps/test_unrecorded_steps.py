"""A step that a handler calls in another thread isn't recorded, so it doesn't run."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest
from tests.sdk.handler_runs import make, run

from perdure import step, sync
from perdure.sdk.detectors import guard

REPORT = r"test_unrecorded_steps\.py:\d+ in .* runs step bill in another thread"
bills = []


@sync.step
def bill() -> None:
    bills.append(1)


@step(name="bill")
async def bill_async() -> None:
    bill()


def suppressed(job):
    with suppress(RuntimeError):
        job()


def in_thread():
    thread = threading.Thread(target=suppressed, args=[bill])
    thread.start()
    thread.join()


JOBS = {
    "step": bill,
    "async step": lambda: asyncio.run(bill_async()),
    "copied context": lambda: copy_context().run(bill),
}


@pytest.fixture
def pool():
    bills.clear()
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.mark.parametrize("job", [*JOBS.values(), in_thread], ids=[*JOBS, "nested thread"])
def test_production_pauses_even_if_the_error_is_ignored(pool, job):
    def handler() -> None:
        pool.submit(job).exception()

    with pytest.raises(AssertionError, match=f"{REPORT}.*PY0003"):
        run(make(handler), cut=0, close=0)
    assert not bills


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
def test_strict_mode_fails_the_attempt_even_if_the_error_is_ignored(pool, job, request):
    def handler() -> None:
        pool.submit(job).exception()

    pool.submit(int).result()  # strict mode wouldn't let the handler start the thread
    guard.install()
    request.addfinalizer(guard.remove)
    with pytest.raises(AssertionError, match=REPORT):
        run(make(handler), cut=0, close=0)
    assert not bills


def test_steps_and_other_callers_may_share_a_handlers_pool(pool, caplog):
    @sync.step
    def bill_in_pool() -> None:
        pool.submit(bill).result()

    def handler() -> None:
        pool.submit(int).result()
        bill_in_pool()

    run(make(handler), cut=0, close=0)
    pool.submit(bill).result()
    assert (len(bills), caplog.messages) == (2, [])
