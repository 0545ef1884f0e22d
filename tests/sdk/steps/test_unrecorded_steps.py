"""A step that a handler calls in another thread isn't recorded, which is reported."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from tests.sdk.handler_runs import make, run

from perdure import step, sync
from perdure.sdk.detectors import guard
from perdure.sdk.steps import unrecorded_steps

REPORT = r"test_unrecorded_steps\.py:\d+ in .* runs step bill in another thread"
bills = []


@sync.step
def bill() -> None:
    bills.append(1)


@step(name="bill")
async def bill_async() -> None:
    bill()


def in_thread():
    thread = threading.Thread(target=bill)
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
    unrecorded_steps._warn_once.cache_clear()
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.mark.parametrize("job", [*JOBS.values(), in_thread], ids=[*JOBS, "nested thread"])
def test_production_warns_once(pool, caplog, job):
    def handler() -> None:
        for _ in range(2):
            pool.submit(job).result()

    run(make(handler), cut=0, close=0)
    [message] = caplog.messages
    assert re.search(REPORT, message) and len(bills) == 2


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
