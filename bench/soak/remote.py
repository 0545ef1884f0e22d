"""The soak of an existing cluster: the workers, the load and the ledger, without any faults."""

import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.apps import soak_orders
from bench.processes import READY_SECONDS, ROOT, BenchFailed, Process
from bench.soak.audit import check_ledger
from bench.soak.clients import CLIENT_ERROR, open_load
from bench.soak.growth import format_thirds
from bench.soak.sampling import take_samples
from bench.soak.timeline import VIOLATION, Timeline
from perdure import Client, TerminalError, Unreachable


def soak(urls: Sequence[str], minutes: float, rate: float | None) -> int:
    """Runs the soak, prints the verdict, and returns the exit code. The run's files are kept."""
    timeline = Timeline(Path(tempfile.mkdtemp(prefix="perdure-soak-")))
    timeline.note(f"files in {timeline.folder}")
    for number in (signal.SIGTERM, signal.SIGHUP):  # so that the workers are stopped
        signal.signal(number, signal.default_int_handler)
    obstacle = ""
    with ExitStack() as stack:
        workers = {}
        for number, url in enumerate(dict.fromkeys(urls), 1):
            workers[url] = _start_worker(url, timeline.folder, number)
            stack.callback(workers[url].stop)
        try:
            asyncio.run(_run(workers, timeline, minutes, rate))
        except (BenchFailed, KeyboardInterrupt) as error:
            obstacle = str(error) or "the run was interrupted"
    if errors := timeline.failures[CLIENT_ERROR]:
        timeline.note(f"{errors} calls raised an error, so they don't count as accepted")
    if violations := timeline.failures[VIOLATION]:
        timeline.note(f"FAILED: {violations} violations, listed in {timeline.path}")
        return 1
    if obstacle:
        timeline.note(f"NO VERDICT: {obstacle}")
        return 2
    timeline.note("PASSED: no accepted order was lost or repeated")
    return 0


def _start_worker(url: str, folder: Path, number: int) -> Process:
    command = [sys.executable, "-m", "perdure", "run", soak_orders.__file__, "--connect", url]
    environment = {"SOAK_LEDGER": str(folder / "ledger"), "PYTHONPATH": str(ROOT)}
    if ca_file := os.environ.get("PERDURE_CA_FILE"):  # The worker runs in another directory.
        environment["PERDURE_CA_FILE"] = os.path.abspath(ca_file)
    (folder / "ledger").mkdir(exist_ok=True)
    return Process([*command, "--grace", "1"], environment, folder / f"worker-{number}.log")


async def _run(
    workers: dict[str, Process], timeline: Timeline, minutes: float, rate: float | None
) -> None:
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    credentials = {
        "token": os.environ.get("PERDURE_AUTH_TOKEN"),
        "ca_file": os.environ.get("PERDURE_CA_FILE"),
    }
    for url, worker in workers.items():
        timeline.note(f"connecting to {url}")
        async with Client(url, **credentials) as client:
            await _wait_until_served(client, worker)
    async with open_load([*workers], timeline, **credentials) as load:
        rate = rate or await load.choose_rate()
        timeline.note("you can break things now. Press Ctrl-C for an early verdict")
        loop.add_signal_handler(signal.SIGINT, done.set)
        calls = asyncio.create_task(load.run(minutes, rate, done))
        samples = await take_samples(load, timeline, done)
        loop.remove_signal_handler(signal.SIGINT)
        timeline.note(
            "the load has stopped. Repair the cluster, so that the last orders can finish"
        )
        await calls
        timeline.note(f"results:\n{format_thirds(samples, load.latencies)}")
        await check_ledger(timeline.folder / "ledger", load, timeline)


async def _wait_until_served(client: Client, worker: Process) -> None:
    deadline, reason = time.monotonic() + READY_SECONDS, ""
    while (left := deadline - time.monotonic()) > 0:
        worker.check_running()
        try:
            await asyncio.wait_for(client.call(soak_orders.release), left)
            return
        except (TerminalError, Unreachable, TimeoutError) as error:
            reason = str(error) or reason or "it timed out"
            if isinstance(error, TerminalError) and error.code in (401, 403):
                raise BenchFailed(f"{reason}. Set PERDURE_AUTH_TOKEN to a service key") from error
        await asyncio.sleep(0.5)
    raise BenchFailed(f"the first call didn't succeed: {reason}. See also {worker.log}")
