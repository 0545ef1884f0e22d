"""Runs the manual's recipe for exporting a handler's Prometheus counter."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tests.support.calls import request
from tests.support.child_process import ManagedProcess
from tests.support.guides import find_block
from tests.support.polling import until
from tests.support.ports import free_port, is_listening
from tests.system.process.supervised import supervised

PROGRAM = """
import os
from perdure import Attempt, Service, handler_middleware, step

{counter}
jobs = Service("Jobs")

@step(process=True)
def in_process() -> None:
    completed.labels("step", "counted").inc()

@jobs.handler
async def work(_: None) -> None:
    await in_process()

@jobs.handler
async def pid() -> int:
    return os.getpid()
"""


async def scrape(port: int) -> dict[str, float]:
    """Returns the counter's values by handler."""
    text = (await request(port, "GET", "/metrics")).body.decode()
    samples = (each for family in text_string_to_metric_families(text) for each in family.samples)
    return {
        sample.labels["handler"].rpartition("/")[2]: sample.value
        for sample in samples
        if sample.name == "shop_invocations_total"
    }


@pytest.mark.slow
def test_exporter_adds_up_the_counts_of_all_processes(tmp_path: Path) -> None:
    port, files = free_port(), tmp_path / "metrics"
    files.mkdir()
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(files)}
    source = find_block("middleware.md", "exporter.py").replace("8000", f"{port}, '127.0.0.1'")
    command = [sys.executable, "-c", source]
    exporter = ManagedProcess("exporter", command, tmp_path / "exporter.log", variables)
    program = PROGRAM.format(counter=find_block("middleware.md", "import Counter"))

    async def scenario() -> None:
        async with supervised(tmp_path, program, "up", variables) as system:
            await until(lambda: is_listening(port), details=exporter.log_tail)
            first = await system.wait_for_worker()
            await system.wait_for_status(await system.send("work", None), "completed")
            await until(lambda: scrape(port), lambda counts: counts.get("work") == 1)
            os.kill(first, signal.SIGTERM)
            await system.wait_for_worker(other_than=first)
            await system.wait_for_status(await system.send("work", None), "completed")
            counts = await until(lambda: scrape(port), lambda counts: counts["work"] == 2)
            assert counts["step"] == 2
            assert len(list(files.iterdir())) == 4  # two workers, and two attempts of the step

    exporter.start()
    try:
        asyncio.run(scenario())
    finally:
        exporter.close()
