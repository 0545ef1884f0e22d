"""``sys.exit(0)`` ends a step as ``return`` does, unless that would give a wrong result."""

import asyncio
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import pytest
from tests.support.step_timeouts import start_timeouts_when

from perdure import Embedded, InvocationPaused, Retry, Service, StepFailed, current_step, step
from perdure.testing import Stuck

pytestmark = pytest.mark.usefixtures("in_real_processes")


def work(ledger: str, status=0) -> None:
    with open(ledger, "a") as file:
        file.write("ran\n")
    sys.exit(status)


async def work_async(ledger: str) -> None:
    await asyncio.to_thread(work, ledger)


def work_without_annotation(ledger):
    if not ledger:
        return
    with open(os.devnull):
        work(ledger, None)


def count(ledger: str) -> int:
    work(ledger)


def find(ledger: str) -> int | None:
    work(ledger)


def count_without_annotation(ledger):
    work(ledger)
    return 3


def find_without_annotation(ledger):
    work(ledger)
    return len(ledger) if ledger else None


async def work_under_gather(ledger: str) -> None:
    await asyncio.gather(work_async(ledger), asyncio.Event().wait())


def exit_in_signal_handler(ledger: str) -> None:
    previous = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


async def exit_in_callback(ledger: str) -> None:
    asyncio.get_running_loop().call_soon(sys.exit, 0)
    await asyncio.Event().wait()


@pytest.fixture
def ledger(tmp_path):
    return str(tmp_path / "ledger")


def make_handler(function, **options):
    command = step(function, name="command", **options)

    @Service("Jobs", elsewhere=True).handler
    async def job(ledger: str) -> str:
        try:
            return repr(await command(ledger))
        except StepFailed as error:
            return error.message

    return job


@pytest.mark.parametrize("options", [{}, {"thread": False}, {"timeout": 600}], ids=str)
@pytest.mark.parametrize("function", [work, work_async, work_without_annotation])
def test_exit_returns_none(durable, ledger, function, options):
    assert durable.run(make_handler(function, **options), ledger).result == "None"
    assert Path(ledger).read_text() == "ran\n"


@pytest.mark.parametrize("status", [1, True, "", "no such file"])
def test_any_other_status_is_retried(durable, ledger, status):
    job = make_handler(partial(work, status=status), retry=Retry(tries=2))
    assert "failed 2 times: SystemExit" in durable.run(job, ledger).result


@pytest.mark.parametrize(
    ("function", "problem"),
    [
        (count, "instead of returning its result"),
        (find, "instead of returning its result"),
        (count_without_annotation, "instead of returning its result"),
        (find_without_annotation, "instead of returning its result"),
        (work_under_gather, "in one of its tasks"),
    ],
)
def test_exit_pauses_if_the_step_is_unfinished(durable, ledger, function, problem):
    with pytest.raises(Stuck, match=rf"called sys\.exit\(0\) {problem}.*exits\.py:\d+"):
        _ = durable.run(make_handler(function), ledger).result
    assert Path(ledger).read_text() == "ran\n"


def test_exit_in_a_signal_handler_fails_the_attempt(durable, ledger):
    job = make_handler(exit_in_signal_handler, thread=False, retry=Retry(tries=1))
    assert "failed once: SystemExit" in durable.run(job, ledger).result


@pytest.mark.parametrize(("sees_timeout", "result"), [(False, "None"), (True, "TimeoutError")])
def test_late_exit_counts_unless_the_step_has_seen_its_timeout(
    durable, monkeypatch, ledger, sees_timeout, result
):
    started = []

    def work_slowly(ledger: str) -> None:
        started.append(attempt := current_step())
        while not (attempt.is_cancelled if sees_timeout else attempt._should_stop):
            time.sleep(0.001)
        work(ledger)

    start_timeouts_when(monkeypatch, lambda: bool(started) and not started[-1].is_over)
    job = make_handler(work_slowly, timeout=0.01, retry=Retry(tries=2))
    assert result in durable.run(job, ledger).result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "result"),
    [
        (work, "None"),
        (work_async, "None"),
        (exit_in_signal_handler, "ChildProcessError"),
        (exit_in_callback, "ChildProcessError"),
    ],
)
def test_exit_in_a_process(ledger, function, result):
    job = make_handler(function, process=True, retry=Retry(tries=1))
    with Embedded(None, job.service) as engine:
        assert result in engine.call(job, ledger)


@pytest.mark.slow
def test_exit_in_a_task_of_a_process_pauses(ledger):
    job = make_handler(work_under_gather, process=True)
    with Embedded(None, job.service) as engine, pytest.raises(InvocationPaused):
        engine.call(job, ledger)
