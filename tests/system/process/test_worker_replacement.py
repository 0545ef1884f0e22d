"""A supervisor replaces a worker that has frozen, or has abandoned a thread."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from tests.system.process.supervised import supervised

pytestmark = pytest.mark.slow

PROGRAM = """
import os, pathlib, signal, threading
from perdure import Retry, Service, step

jobs = Service("Jobs")

@step
async def freeze_once() -> None:
    marker = pathlib.Path(os.environ["FOLDER"], "frozen")
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGSTOP)

@step(timeout=0.1, stop_grace=0.1, retry=Retry(tries=1))
def ignore_timeout() -> None:
    threading.Event().wait()

@jobs.handler
async def freeze(_: None) -> None:
    await freeze_once()

@jobs.handler
async def hang(_: None) -> None:
    await ignore_timeout()

@jobs.handler
async def pid() -> int:
    return os.getpid()
"""
SHORT_TIMEOUTS = {
    "PERDURE_INVOKER__INACTIVITY_TIMEOUT": "500ms",
    "PERDURE_INVOKER__ABORT_TIMEOUT": "500ms",
    "PERDURE_INVOKER__KEEP_ALIVE_TIMEOUT": "1s",
}


@pytest.mark.long
@pytest.mark.parametrize(("command", "is_idle"), [("up", False), ("run", True)])
def test_frozen_worker_is_reported_and_replaced(
    tmp_path: Path, command: str, is_idle: bool
) -> None:
    async def scenario() -> None:
        async with supervised(tmp_path, PROGRAM, command, SHORT_TIMEOUTS) as system:
            frozen = await system.wait_for_worker()
            if is_idle:
                os.kill(frozen, signal.SIGSTOP)
            else:
                await system.wait_for_status(await system.send("freeze", None), "completed")
            await system.wait_for_log("handlers.unresponsive")
            await system.wait_for_log("handlers.frozen")
            await system.wait_for_worker(other_than=frozen)

    asyncio.run(scenario())


def test_worker_with_an_abandoned_thread_is_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with supervised(tmp_path, PROGRAM, "up") as system:
            first = await system.wait_for_worker()
            await system.wait_for_status(await system.send("hang", None), "completed")
            await system.wait_for_log("step ignore_timeout was abandoned")
            await system.wait_for_worker(other_than=first)

    asyncio.run(scenario())
