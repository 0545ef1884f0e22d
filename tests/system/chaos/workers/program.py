"""Sagas of long steps that log every start, every end, and a heartbeat in between.

Each worker host runs a copy of this file, on either release, so it imports no test modules.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import perdure
from perdure import Object, Retry, Saga, Service, TerminalError, handler, step

STOP_GRACE_SECONDS = 4.0
TIMEOUT_SECONDS = 3.0
_BEAT_SECONDS = 0.2

jobs = Service("Jobs")


@dataclass(frozen=True)
class Work:
    """A step. ``linger``: how many seconds it keeps running after it is told to stop."""

    name: str
    kind: str
    seconds: float
    linger: float = 0.0


@dataclass(frozen=True)
class Job:
    """A saga. ``key``: the object that runs it, if any. ``ending``: see ``history.ENDINGS``."""

    name: str
    key: str
    ending: str
    steps: list[Work]


def identify(pid: int) -> str:
    """Returns a name that no other process has, even after its container has restarted."""
    started = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
    return f"{socket.gethostname()}/{pid}/{started}"


def _find_owner() -> int:
    """Returns the parent process, skipping the prepared one that forks the processes of steps."""
    parent = os.getppid()
    if "step_parent" not in str(sys.orig_argv):
        return parent
    return int(Path(f"/proc/{parent}/stat").read_text().rpartition(")")[2].split()[1])


class Recorder:
    """Logs one execution of a step, and decides when it is over."""

    def __init__(self, job: Job, work: Work, parents: dict[str, str]) -> None:
        self._id = uuid4().hex
        self._linger = work.linger
        self._ends_at = time.monotonic() + work.seconds
        self.is_stopping = False
        is_child = work.kind == "process"
        process, parent = identify(os.getpid()), identify(_find_owner())
        self.log(
            "start",
            job=job.name,
            key=job.key,
            step=work.name,
            kind=work.kind,
            worker=parent if is_child else process,
            parents={process: parent, **parents},
        )

    def beat(self) -> bool:
        """Returns whether the step has more to do."""
        self.log("beat")
        return time.monotonic() < self._ends_at

    def stop(self) -> None:
        if not self.is_stopping:
            self.is_stopping = True
            self._ends_at = time.monotonic() + self._linger
            self.log("stop")

    def end(self) -> None:
        self.log("end")
        if self.is_stopping:
            raise asyncio.CancelledError

    def log(self, event: str, **details: object) -> None:
        record = {"id": self._id, "event": event, "at": time.monotonic(), **details}
        with Path(os.environ["STEP_LOG"]).open("a") as file:
            file.write(json.dumps(record) + "\n")


@contextmanager
def _subprocess(*, is_left_running: bool) -> Iterator[dict[str, str]]:
    """Stands in for a tool such as ffmpeg. Yields its name, mapped to that of this process."""
    tool = subprocess.Popen(["sleep", "600"])
    try:
        yield {identify(tool.pid): identify(os.getpid())}
    finally:
        if not is_left_running:
            tool.kill()
            tool.wait()


async def _run_async(job: Job, work: Work) -> None:
    recorder = Recorder(job, work, {})
    while recorder.beat():
        try:
            await asyncio.sleep(_BEAT_SECONDS)
        except asyncio.CancelledError:
            recorder.stop()
    recorder.end()


def _run_sync(job: Job, work: Work) -> None:
    with _subprocess(is_left_running=work.kind == "process") as parents:
        recorder = Recorder(job, work, parents)
        while recorder.beat():
            try:
                if recorder.is_stopping:
                    time.sleep(_BEAT_SECONDS)
                else:
                    perdure.current_step().sleep(_BEAT_SECONDS)
            except asyncio.CancelledError:
                recorder.stop()
        recorder.end()


_PATIENT: dict[str, Any] = {"stop_grace": STOP_GRACE_SECONDS}
_HASTY: dict[str, Any] = {**_PATIENT, "timeout": TIMEOUT_SECONDS, "retry": Retry(tries=2)}


@step(**_PATIENT)
async def in_task(job: Job, work: Work) -> None:
    await _run_async(job, work)


@step(**_HASTY)
async def in_task_with_timeout(job: Job, work: Work) -> None:
    await _run_async(job, work)


@step(**_PATIENT)
def in_thread(job: Job, work: Work) -> None:
    _run_sync(job, work)


@step(**_HASTY)
def in_thread_with_timeout(job: Job, work: Work) -> None:
    _run_sync(job, work)


@step(**_PATIENT, process=True)
def in_process(job: Job, work: Work) -> None:
    _run_sync(job, work)


@step(**_HASTY, process=True)
def in_process_with_timeout(job: Job, work: Work) -> None:
    _run_sync(job, work)


_STEPS = {
    "async": (in_task, in_task_with_timeout),
    "thread": (in_thread, in_thread_with_timeout),
    "process": (in_process, in_process_with_timeout),
}


async def _run_saga(job: Job) -> None:
    async with Saga() as saga:
        for work in job.steps:
            saga.undo(in_task, job, Work(f"undo {work.name}", "async", 1.0))
            plain, with_timeout = _STEPS[work.kind]
            ending = job.ending if work is job.steps[-1] else "success"
            if ending == "step timeout":
                await with_timeout(job, work)
            elif ending == "handler timeout":
                try:
                    async with asyncio.timeout(TIMEOUT_SECONDS):
                        await plain(job, work)
                except TimeoutError:
                    raise TerminalError("the handler timed out") from None
            else:
                await plain(job, work)
        if job.ending == "failure":
            raise TerminalError("the job failed as planned")


@jobs.handler
async def run(job: Job) -> None:
    await _run_saga(job)


class Machine(Object):
    @handler
    async def run(self, job: Job) -> None:
        await _run_saga(job)
