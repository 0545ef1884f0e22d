"""The CPU time of calls and steps that use a feature, relative to those that don't."""

import json
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.ports import free_port

from bench.footprint import read_footprint
from bench.loadgen import Load
from bench.processes import ROOT, BenchFailed, Process
from bench.ratios.rows import CLIENTS, PROGRAM, Row, Run, cpu_each, measure_pairs
from bench.shapes.node import Node

_PROCESS_PROGRAM = "bench.apps.process_app"
_EXPORT_SECONDS = 2.5
"""Long enough for the last batch of spans to be exported."""


def measure_process(run: Run) -> Iterator[Row]:
    def step_cpu_ms(name: str, count: int) -> float:
        node.call("/Isolation/repeat", {"name": name, "count": 1})  # starts what is reused
        before = node.system.cpu_seconds()  # includes processes that have exited
        node.call("/Isolation/repeat", {"name": name, "count": count})
        return (node.system.cpu_seconds() - before) / count * 1e3

    with run.nodes.start(program=_PROCESS_PROGRAM) as node:
        pairs = measure_pairs(
            partial(step_cpu_ms, "fork", run.size(150)),
            partial(step_cpu_ms, "thread", run.size(2_000)),
        )
        yield Row('CPU per step with `process="fork"` / in a thread', pairs, "ms", 15)
        pairs = measure_pairs(
            partial(step_cpu_ms, "process", run.size(15)),
            partial(_interpreter_cpu_ms, run.size(8)),
        )
        what = "CPU per step with `process=True` / of a new interpreter that imports the program"
        yield Row(what, pairs, "ms", 0.5)


def measure_models(run: Run) -> Iterator[Row]:
    item = {"article": "A-104729", "description": "Notebook, dotted", "quantity": 2}
    item["price_cents"] = 1_250
    count = run.size(10)

    def worker_cpu_ms(each: dict[str, object]) -> float:
        body = json.dumps({"items": [each] * 10_000})
        load = partial(node.load, "/Shop/checkout", range(count), body, clients=1)
        return cpu_each(node, count, load, settle_s=0).worker

    with run.nodes.start(program=PROGRAM) as node:
        pairs = measure_pairs(
            partial(worker_cpu_ms, item), partial(worker_cpu_ms, item | {"comment": "gift"})
        )
    yield Row("Worker CPU for 1 MB of pydantic models with an unset field / none", pairs, "ms", 1.4)


def measure_gather(run: Run) -> Iterator[Row]:
    calls = run.size(200)

    def worker_cpu_ms(count: int, width: int) -> float:
        load = partial(node.load, "/Shop/gather", range(count), str(width), clients=1)
        return cpu_each(node, count * width, load, settle_s=0).worker

    with run.nodes.start(program=PROGRAM) as node:
        pairs = measure_pairs(
            partial(worker_cpu_ms, 1, calls * 50), partial(worker_cpu_ms, calls, 50)
        )
    yield Row(f"Worker CPU per step in a `gather` of {calls * 50:,} / of 50", pairs, "ms", 1.5)


def measure_tracing(run: Run) -> Iterator[Row]:
    count = run.size(3_000)

    def server_cpu_ms(node: Node) -> float:
        load = partial(node.load, "/Shop/steps", range(count), "3", CLIENTS)
        return cpu_each(node, count, load, _EXPORT_SECONDS).server

    with (
        _collector() as port,
        run.nodes.start(
            f"tracing-endpoint=otlp+http://127.0.0.1:{port}", program=PROGRAM
        ) as traced,
        run.nodes.start(program=PROGRAM) as plain,
    ):
        pairs = measure_pairs(partial(server_cpu_ms, traced), partial(server_cpu_ms, plain))
    yield Row("Server CPU per three-step call with tracing / without", pairs, "ms", 1.3)


def measure_hot_key(run: Run) -> Iterator[Row]:
    count = run.size(3_000)

    def cpu_ms(keys: int) -> float:
        load = Load(node.system.port, "/Counter/{n}/add", b"1", count, CLIENTS, keys=keys)
        return cpu_each(node, count, partial(_drive, run, load)).total

    with run.nodes.start(program=PROGRAM) as node:
        pairs = measure_pairs(partial(cpu_ms, 1), partial(cpu_ms, 1_000))
    yield Row("CPU per call to one object key / to 1,000 keys", pairs, "ms", 1.3)


def measure_plain(run: Run) -> Iterator[Row]:
    def cpu_ms(process: Process, port: int, count: int) -> float:
        before = read_footprint(process.tree()).cpu_s
        _drive(run, Load(port, "/Shop/plain", b"3", count, CLIENTS, "HTTP/1.1"))
        time.sleep(1.1)  # both flush their tables once a second
        return (read_footprint(process.tree()).cpu_s - before) / count * 1e3

    with run.nodes.start(program=PROGRAM) as node, _bare_engine(node.system.folder) as bare:
        pairs = measure_pairs(
            partial(cpu_ms, node.system.measured[0], node.system.port, run.size(5_000)),
            partial(cpu_ms, *bare, run.size(20_000)),
        )
    yield Row("CPU per plain three-step call / in a bare engine", pairs, "ms", 10)


def _drive(run: Run, load: Load) -> None:
    outcome = run.nodes.generator.drive(load._replace(deadline_s=600))
    if outcome.failures:
        raise BenchFailed(f"requests to {load.path} failed, with statuses {outcome.statuses}")


def _interpreter_cpu_ms(count: int) -> float:
    """Returns the least that a step in a process costs if no process is prepared for it."""
    imports = f"import perdure.sdk.steps.step_process, {_PROCESS_PROGRAM}"
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    for _ in range(count):
        subprocess.run([sys.executable, "-c", imports], cwd=ROOT, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) / count * 1e3


@contextmanager
def _bare_engine(folder: Path) -> Iterator[tuple[Process, int]]:
    port = free_port()
    command = [sys.executable, "-m", "bench.apps.bare_engine", str(port), str(folder)]
    process = Process(command, {}, folder / "bare-engine.log")
    try:
        process.wait_listening(port)
        yield process, port
    finally:
        process.kill()


@contextmanager
def _collector() -> Iterator[int]:
    """Accepts and discards OTLP exports on the port that it yields. Fails if none arrives."""
    has_received = threading.Event()

    class Discard(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            has_received.set()
            self.send_response_only(200)
            self.send_header("content-length", "0")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Discard) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
    if not has_received.is_set():
        raise BenchFailed("the server exported no spans")
