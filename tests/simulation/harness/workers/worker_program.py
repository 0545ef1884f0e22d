"""The program of the simulated workers: sagas of long steps, which report to the history."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from tests.simulation.harness.environment.step_threads import SimEvent
from tests.simulation.harness.workers.worker_history import (
    GPU_CONCURRENCY,
    STOP_GRACE_S,
    Execution,
    History,
)

from perdure import App, Object, Retry, Saga, Service, TerminalError, current_step, handler, step

WORKER: ContextVar[tuple[str, History]] = ContextVar("WORKER")
"""The name of the worker that the code runs in, and where it reports."""

_TIMEOUT_S = 8


@dataclass(frozen=True)
class Work:
    """A step that takes ``seconds``, or ``cleanup`` more seconds once it is told to stop."""

    job: int
    key: str
    name: str
    seconds: float
    cleanup: float = 0.0
    in_thread: bool = False
    has_timeout: bool = False
    needs_gpu: bool = False
    is_call: bool = False  # it is an invocation of its own, in any worker


@dataclass(frozen=True)
class Job:
    """A saga, which first sleeps for ``delay`` seconds. The steps of a stage run concurrently."""

    service: str
    stages: list[list[Work]]
    undo: Work
    deadline: float | None
    delay: float = 0.0


def draw_job(dice: random.Random, number: int, is_crowded: bool, may_stick: bool) -> Job:
    """``is_crowded``: the job needs a GPU, but only after its attempt has been given a worker."""
    services = ("Jobs", "Jobs", "Gpu", "Account", "Account") + ("Sticky",) * 10 * may_stick
    service = "Gpu" if is_crowded else dice.choice(services)
    key = dice.choice("ab") if service == "Account" else ""

    def draw_work(name: str) -> Work:
        return Work(
            number,
            key,
            name,
            seconds=round(dice.uniform(1, dice.choice((5, 20, 60))), 1),
            cleanup=dice.choice((0, 0.5, 3, 3, 8, 8, STOP_GRACE_S + 5)),
            in_thread=dice.random() < 0.5,
            has_timeout=dice.random() < 0.25,
            needs_gpu=service == "Gpu",
        )

    stages = [
        [draw_work(f"step {stage}{branch}") for branch in dice.choice(("", "", "ab")) or [""]]
        for stage in range(dice.randint(1, 2))
    ]
    by_call = not key and dice.random() < 0.5
    needs_gpu = service == "Gpu" and not by_call
    undo = Work(number, key, "undo", dice.randint(1, 5), needs_gpu=needs_gpu, is_call=by_call)
    deadline = dice.choice((None, None, None, 4, 25))
    return Job(service, stages, undo, deadline, dice.uniform(1, 4) if is_crowded else 0.0)


@contextmanager
def _recorded(work: Work) -> Iterator[Any]:
    """Records an execution. Yields the function that notes a request to stop."""
    worker, history = WORKER.get()
    execution = Execution(
        job=work.job,
        step=work.name,
        key=work.key,
        is_compensation=work.name == "undo",
        needs_gpu=work.needs_gpu,
        is_call=work.is_call,
        worker=worker,
        start=history.now(),
    )
    history.on_start(execution)
    try:
        yield partial(history.on_stop_requested, execution)
    finally:
        history.on_end(execution)


async def _in_task(work: Work) -> None:
    with _recorded(work) as on_stop_requested:
        try:
            await asyncio.sleep(work.seconds)
        except asyncio.CancelledError:
            on_stop_requested()
            await asyncio.sleep(work.cleanup)
            raise


def _in_thread(work: Work) -> None:
    with _recorded(work) as on_stop_requested:
        this = current_step()
        this._wake = cast(Any, SimEvent(on_stop_requested))
        try:
            this.sleep(work.seconds)
        except asyncio.CancelledError:
            SimEvent().wait(work.cleanup)
            raise


_STEPS: dict[tuple[bool, bool], Any] = {
    (function is _in_thread, timeout is not None): step(
        timeout=timeout, stop_grace=STOP_GRACE_S, retry=Retry(tries=3, factor=4)
    )(function)
    for function in (_in_task, _in_thread)
    for timeout in (None, _TIMEOUT_S)
}


async def _perform(work: Work) -> None:
    await _STEPS[work.in_thread, work.has_timeout](work)


async def _run(job: Job) -> None:
    if job.delay:
        await asyncio.sleep(job.delay)
    async with Saga() as saga:
        saga.undo(undo if job.undo.is_call else _perform, job.undo)
        try:
            async with asyncio.timeout(job.deadline):
                for stage in job.stages:
                    async with asyncio.TaskGroup() as group:
                        for work in stage:
                            group.create_task(_perform(work))
        except* (TimeoutError, TerminalError):
            raise TerminalError("a step failed, or the job took too long") from None


jobs = Service("Jobs", elsewhere=True)
gpu = Service("Gpu", elsewhere=True, concurrency=GPU_CONCURRENCY)
sticky = Service("Sticky", elsewhere=True)


@jobs.handler
async def undo(work: Work) -> None:
    await _perform(work)


@jobs.handler(name="run")
async def run_anywhere(job: Job) -> None:
    await _run(job)


@gpu.handler(name="run")
async def run_on_gpu(job: Job) -> None:
    await _run(job)


@sticky.handler(name="run", sticky=True)
async def run_on_one_host(job: Job) -> None:
    await _run(job)


class Account(Object, elsewhere=True):
    @handler
    async def run(self, job: Job) -> None:
        await _run(job)


def make_app() -> App:
    return App(jobs, gpu, sticky, Account)
