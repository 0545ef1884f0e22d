"""What tasks cost: enqueueing them in bulk, and running Django's."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from bench.processes import ROOT, BenchFailed
from bench.ratios.rows import CLIENTS, PROGRAM, Row, Run, call_cpu, measure_in_turns, measure_pairs
from bench.shapes.node import FINISHED, Node
from bench.systems.queues import OTHER_QUEUES, PerdureQueue, TaskQueue

_SITE = "bench.apps.django_site"


def measure_bulk(run: Run) -> Iterator[Row]:
    with run.nodes.start(program=PROGRAM) as node:
        pairs = measure_pairs(
            partial(_enqueue_cpu_ms, run, PerdureQueue, run.size(20_000)),
            lambda: call_cpu(node, "/Shop/plain", "0", run.size(5_000)).total,
        )
    yield Row("CPU per input of `send_many` / per call without steps", pairs, "ms", 0.2)


def measure_queues(run: Run) -> Iterator[Row]:
    rounds = measure_in_turns(
        *(
            partial(_enqueue_cpu_ms, run, kind, run.size(5_000))
            for kind in (PerdureQueue, *OTHER_QUEUES)
        )
    )
    for index, kind in enumerate(OTHER_QUEUES, 1):
        what = f"CPU per input of `send_many` / of a bulk enqueue in {kind.name.title()}"
        yield Row(what, [(each[0], each[index]) for each in rounds], "ms", 1)


def measure_django(run: Run) -> Iterator[Row]:
    def enqueue_tasks(numbers: range) -> None:
        command = [sys.executable, "-m", _SITE, str(numbers.start), str(numbers.stop)]
        environment = os.environ | node.system.environment
        if subprocess.run(command, env=environment, cwd=ROOT).returncode:
            raise BenchFailed("Django couldn't enqueue the tasks")

    count, variables = run.size(2_500), {"DJANGO_SETTINGS_MODULE": f"{_SITE}.settings"}
    with run.nodes.start(program="perdure.django.handlers", environment=variables) as node:
        send_calls = partial(node.load, "/Site/as_handler/send", clients=CLIENTS)
        pairs = measure_pairs(
            partial(_drain_cpu_ms, node, count, enqueue_tasks),
            partial(_drain_cpu_ms, node, count, send_calls),
        )
    yield Row("CPU per Django task / per handler with a `def` step", pairs, "ms", 1.5)


def _enqueue_cpu_ms(run: Run, kind: type[TaskQueue], count: int) -> float:
    """Returns the CPU time of producer and broker for each task, while no worker runs."""
    with tempfile.TemporaryDirectory(dir=run.nodes.folder) as folder:
        system = kind(Path(folder))
        try:
            system.launch()
            system.prepare()
            system.enqueue("bulk", 10, settle_s=0)
            return system.enqueue("bulk", count).cpu_s / count * 1e3
        finally:
            system.stop()


def _drain_cpu_ms(node: Node, count: int, enqueue: Callable[[range], object]) -> float:
    """Queues calls while no worker runs. Returns the CPU time that it then takes to run each."""
    first = node.count(FINISHED)
    node.stop_worker()
    enqueue(range(first, first + count))
    node.system.shut_down()
    node.system.spawn()
    while (done := node.count(FINISHED)) == first:  # starting the worker isn't included
        node.report_progress("starting the worker")
        time.sleep(0.002)
    before = node.usage()
    if done == node.wait_marked(FINISHED, first + count):
        raise BenchFailed("all calls finished before the measurement began: raise --scale")
    return (node.idle_usage().cpu_s - before.cpu_s) / (first + count - done) * 1e3
