"""A test that can't finish raises ``Stuck``, or at least reports what it is running."""

import asyncio
import os
import select
import threading
from contextlib import closing
from itertools import count

import pytest

from perdure import Retry, Service, continue_as_new, step, sync
from perdure.embed.testing import engine_in_test, virtual_time, watchdog
from perdure.testing import Durable, Stuck

jobs = Service("HangingJobs", elsewhere=True)
reported = threading.Event()


@pytest.fixture
def durable(durable):
    durable.serve(jobs)
    return durable


@sync.step
def fail() -> None:
    raise OSError("always fails")


@step
def block() -> None:
    reported.wait(30)


@step
async def poll() -> None:
    for _ in range(3000):
        if not reported.is_set():
            await asyncio.sleep(0.01)


@jobs.handler
def retry(first: float) -> None:
    fail.using(retry=Retry(first=first))()


@jobs.handler
async def tick() -> None:
    for _ in count():
        await asyncio.sleep(0.2)


@jobs.handler
def renew() -> None:
    continue_as_new()


@jobs.handler
async def hang(kind: str) -> None:
    if kind == "handler":
        reported.wait(30)
    else:
        await (block() if kind == "thread" else poll())


@pytest.mark.slow
def test_synchronous_handler_whose_step_always_fails_is_stuck(durable):
    with pytest.raises(Stuck, match=r"step fail has failed \d+ times: .*always fails"):
        _ = durable.run(retry, 0.5).result


def test_start_returns_while_a_synchronous_handler_waits_for_a_retry(durable):
    run = durable.start(retry, 3600)
    assert run.tries("fail") == 1
    durable.advance(seconds=30)
    assert run.tries("fail") == 1


def test_endless_short_timers_are_stuck(durable, monkeypatch):
    monkeypatch.setattr(engine_in_test, "JUMPS_MAX", 10)
    monkeypatch.setattr(virtual_time, "_POLLING_S", 2)
    run = durable.start(tick)
    with pytest.raises(Stuck, match="10 timers"):
        _ = run.result


def test_endless_continuations_are_stuck(durable, monkeypatch):
    monkeypatch.setattr(engine_in_test, "REPEATS_MAX", 20)
    with pytest.raises(Stuck, match="renew was called 20 times"):
        durable.run(renew)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "location"), [("thread", "in block"), ("task", "in poll"), ("handler", "in hang")]
)
def test_long_wait_is_reported_and_may_still_finish(monkeypatch, kind, location):
    monkeypatch.setattr(watchdog, "TICK_S", 0.01)
    reported.clear()
    reader, writer = os.pipe()
    reports = []

    def read() -> None:
        while select.select([reader], [], [], 30)[0]:
            reports.append(os.read(reader, 65536).decode())
            if location in reports[-1]:
                break
        reported.set()

    thread = threading.Thread(target=read)
    thread.start()
    with closing(Durable(monkeypatch, terminal=writer)) as durable:
        durable.serve(jobs)
        assert durable.run(hang, kind).result is None
    thread.join()
    os.close(reader)
    os.close(writer)
    assert location in reports[-1] and "handler HangingJobs/hang (test_fixture" in reports[-1]
