"""Shapes in which many invocations wait: for a timer, in a step, for a worker or for their turn."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from statistics import median
from threading import Event

from bench.footprint import Usage
from bench.processes import BenchFailed
from bench.shapes.node import FINISHED, STARTED, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target
from bench.systems.program import ReferenceProgram

_MONTH_SECONDS = 30 * 86_400
_PILOT_MAX = 30_000
_PILOT_MARGIN = 1.3
_PLAIN_CALLS_MAX = 20_000
_DISTANT_SECONDS = 70
"""Longer than the inactivity timeout, so that even the last sleeper is suspended."""
_DRAIN_SECONDS = 60
_FILL_CLIENTS = 2_000
"""Many clients let a server commit large batches, which shortens the largest runs."""
_CALLS = 2_000
_ROUNDS = 5


def measure_starts(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Starting handlers that take a step and sleep for a month, against plain one-step calls"""
    for size in sizes:
        with nodes.start() as node:
            before = node.usage()
            plain_s, between = _run_plain_calls(node, size), node.idle_usage()
            sleepers_s = _start_sleepers(node, range(size), time.time() + _MONTH_SECONDS)
            yield {
                "plain calls per second": size / plain_s,
                "sleepers per second": size / sleepers_s,
                "rate of sleepers, % of plain calls": 100 * plain_s / sleepers_s,
                "CPU per plain call, ms": (between.cpu_s - before.cpu_s) / size * 1e3,
                "CPU per sleeper, ms": (node.idle_usage().cpu_s - between.cpu_s) / size * 1e3,
            }


def measure_sleepers(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Sleeping invocations, a restart after kill -9, and all of them waking at once"""
    due_in_s = nodes.due_in_s or _estimate_due_in_s(nodes, sizes[-1])
    with nodes.start() as node:
        calls = min(sizes[-1], _PLAIN_CALLS_MAX)
        plain_rate = calls / _run_plain_calls(node, calls)
    nodes.take_stalls()
    with nodes.start() as node:
        empty, empty_mb = node.idle_usage(), node.disk_mb()
        due = time.time() + due_in_s
        print(
            f"  all are due in {due_in_s:,.0f} s",
            flush=True,
        )
        seconds = 0.0
        for first, size in pairwise((0, *sizes)):
            seconds += _fill(node, range(first, size), due)
            figures = {"starts per second": size / seconds} | _held(node, size, empty, empty_mb)
            if size == sizes[-1]:
                figures |= _restart(nodes, node)
                for name, value in figures.items():  # in case the long wake-up is interrupted
                    print(f"  asleep: {name}: {value:,.2f}", flush=True)
                figures |= _wake(node, size, due, plain_rate)
            yield figures


def measure_disk(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Disk space of sleeping invocations, in perdure and then in Restate's server"""
    own = [(disk_mb, nodes.take_stalls()) for disk_mb in _sleepers_disk_mb(nodes, sizes)]
    other = _sleepers_disk_mb(nodes.using(ReferenceProgram), sizes)
    for (own_mb, stalls), other_mb in zip(own, other, strict=True):
        yield {
            "disk, MB": own_mb,
            "disk of Restate's server, MB": other_mb,
            _RELATIVE_DISK.figure: own_mb / other_mb,
        } | stalls


def measure_backlog(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Calls queued while no worker is up, and a restart with a worker after kill -9"""
    with nodes.start() as node:
        node.stop_worker()
        empty, empty_mb = node.idle_usage(), node.disk_mb()
        seconds = 0.0
        for first, size in pairwise((0, *sizes)):
            started = time.perf_counter()
            node.load("/Work/once/send", range(first, size), clients=_FILL_CLIENTS)
            seconds += time.perf_counter() - started
            figures = {"sends per second": size / seconds} | _held(node, size, empty, empty_mb)
            if size == sizes[-1]:
                figures |= _restart(nodes, node) | _drain(node, size)
            yield figures


def measure_waiting(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A trivial call alongside handlers that wait in a step"""
    # Calls don't spread evenly, so a partition would reach the default limit before the node does.
    with nodes.start(f"invoker.concurrent-invocations-max={sizes[-1] + _CALLS}") as node:
        empty = node.idle_usage()
        for first, size in pairwise((0, *sizes)):
            node.load("/Work/wait/send", range(first, size))
            node.wait_marked(STARTED, size)
            held = node.idle_usage()
            yield {
                "CPU per call, ms": call_cpu_ms(node),
                "server memory per handler, kB": (held.server.memory_mb - empty.server.memory_mb)
                * (1e3 / size),
                "worker memory per handler, kB": (held.worker.memory_mb - empty.worker.memory_mb)
                * (1e3 / size),
            }


def measure_burst(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """A trivial call during another service's burst"""
    for size in sizes:
        with nodes.start() as node:
            node.call("/Work/burst/send", size)
            most = 0
            while (before := node.count(FINISHED)) < size:
                most = max(most, node.call("/Other/count_finished") - before)
                node.report_progress("calling the other service")
            yield {"most calls that ran while it waited": most}


def measure_controls(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """Limiting, pausing and resuming a service that is working through a backlog"""
    for size in sizes:
        with nodes.start() as node:
            node.administer("POST", "/perdure/services/Work/pause")
            node.load("/Work/once/send", range(size))
            figures = {"CPU until resumed, ms": _change(node, "POST", "services/Work/resume")}
            node.wait_marked(FINISHED, size // 10)
            limit = {"pattern": "*", "concurrency": 10}
            figures["CPU until limited, ms"] = _change(node, "PUT", "limits", limit)
            figures["CPU until paused, ms"] = _change(node, "POST", "services/Work/pause")
            node.idle_usage()
            yield figures


def call_cpu_ms(node: Node, path: str = "/Other/ping") -> float:
    """Returns the CPU time that server and worker need for a trivial call: a median of rounds."""
    used = [node.idle_usage().cpu_s]
    for _ in range(_ROUNDS):
        node.load(path, range(_CALLS), clients=32)
        used.append(node.usage().cpu_s)
    return median(after - before for before, after in pairwise(used)) / _CALLS * 1e3


def _change(node: Node, method: str, path: str, body: object = None) -> float:
    """Returns the server's CPU time during an admin request, including that for other work."""
    before = node.usage().server
    node.administer(method, f"/perdure/{path}", body)
    return (node.usage().server.cpu_s - before.cpu_s) * 1e3


def _estimate_due_in_s(nodes: Nodes, size: int) -> float:
    """Returns enough time to start ``size`` sleepers, based on a trial run."""
    count = min(size, _PILOT_MAX, 1_000 + size // 10)
    with nodes.start() as pilot:
        seconds = _start_sleepers(pilot, range(count), time.time() + _MONTH_SECONDS)
    return seconds / count * size * _PILOT_MARGIN + _DISTANT_SECONDS


def _run_plain_calls(node: Node, count: int) -> float:
    """Returns the seconds that it takes to send and run calls with one step."""
    started = time.perf_counter()
    node.load("/Work/once/send", range(count))
    node.wait_marked(FINISHED, count)
    return time.perf_counter() - started


def _sleepers_disk_mb(nodes: Nodes, sizes: Sequence[int]) -> Iterator[float]:
    with nodes.start() as node:
        for first, size in pairwise((0, *sizes)):
            _fill(node, range(first, size), time.time() + _MONTH_SECONDS)
            node.idle_usage()
            disk_mb = node.disk_mb()
            print(f"  {node.system.name}: {disk_mb:,.0f} MB for {size:,}", flush=True)
            yield disk_mb


def _fill(node: Node, numbers: range, due: float) -> float:
    """Starts sleepers in batches, because Restate's server would overload its worker otherwise."""
    batches = (numbers[at : at + _FILL_CLIENTS] for at in range(0, len(numbers), _FILL_CLIENTS))
    return sum(_start_sleepers(node, batch, due, _FILL_CLIENTS) for batch in batches)


def _start_sleepers(node: Node, numbers: range, due: float, clients: int = 100) -> float:
    """Returns the seconds until all have taken their first step."""
    started = time.perf_counter()
    node.load("/Work/sleep/send", numbers, f'{{"number": {{n}}, "due": {due}}}', clients)
    if node.wait_marked(STARTED, numbers.stop, due - time.time()) < numbers.stop:
        raise BenchFailed("the first sleepers were due before the last had started: set --due-in")
    return time.perf_counter() - started


def _held(node: Node, size: int, empty: Usage, empty_mb: float) -> Figures:
    usage = node.idle_usage()
    return {
        "CPU per invocation, ms": (usage.cpu_s - empty.cpu_s) / size * 1e3,
        "server memory, MB": usage.server.memory_mb,
        "worker memory, MB": usage.worker.memory_mb,
        "disk, MB": node.disk_mb(),
        "disk per invocation, kB": (node.disk_mb() - empty_mb) / size * 1e3,
    }


def _restart(nodes: Nodes, node: Node) -> Figures:
    """Compares a restart with the median of three restarts of an empty node just before it."""
    with nodes.start() as empty:
        empty_s = median(nodes.crash(empty) for _ in range(3))
    seconds = nodes.crash(node)
    return {
        "first result after kill -9, s": seconds,
        "first result of an empty node, s": empty_s,
        "first result, relative to an empty node": seconds / empty_s,
        "server memory after the restart, MB": node.usage().server.memory_mb,
    }


def _drain(node: Node, size: int) -> Figures:
    before, started = node.count(FINISHED), time.perf_counter()
    finished = node.wait_marked(FINISHED, size, _DRAIN_SECONDS)
    return {
        "queued calls that ran before the first result": before,
        "calls per second in the next minute": (finished - before)
        / (time.perf_counter() - started),
        "server memory after that minute, MB": node.usage().server.memory_mb,
    }


def _wake(node: Node, size: int, due: float, plain_rate: float) -> Figures:
    if time.time() > due:
        print("  WARNING: the sleepers woke during the measurements above: set --due-in")
    node.wait_until(lambda: time.time() >= due, "not due yet")
    is_over = Event()
    with ThreadPoolExecutor(2) as pool:
        latencies = pool.submit(_call_other_service, node, is_over)
        usages = pool.submit(_watch_usage, node, is_over)
        try:
            node.wait_marked(FINISHED, size)
            seconds = time.time() - due
        finally:
            is_over.set()
    answered = [each for each in latencies.result() if each is not None] or [float("inf")]
    return {
        "all finished after, s": seconds,
        "plain calls per second": plain_rate,
        _WAKE_RATE.figure: 100 * size / seconds / plain_rate,
        "peak server memory while waking, MB": max(u.server.memory_mb for u in usages.result()),
        "peak worker memory while waking, MB": max(u.worker.memory_mb for u in usages.result()),
        "other service: median latency, s": median(answered),
        "other service: highest latency, s": max(answered),
        "other service: calls failed or over 30 s": latencies.result().count(None),
    }


def _call_other_service(node: Node, is_over: Event) -> list[float | None]:
    """Returns the latency of each call, or None if it failed."""
    latencies: list[float | None] = []
    while not latencies or not is_over.wait(0.2):
        started = time.perf_counter()
        try:
            node.call("/Other/ping", 0, timeout_s=30)
            latencies.append(time.perf_counter() - started)
        except OSError:
            latencies.append(None)
    return latencies


def _watch_usage(node: Node, is_over: Event) -> list[Usage]:
    usages = [node.usage()]
    while not is_over.wait(1):
        usages.append(node.usage())
    return usages


_RESTART = Target("first result, relative to an empty node", 2)
_WAKE_RATE = Target("rate of wake-ups, % of plain calls", at_least=60)
_RELATIVE_DISK = Target("disk, relative to Restate's server", 1)
SHAPES = {
    "starts": Shape(
        measure_starts,
        (1_000, 10_000),
        (Target("rate of sleepers, % of plain calls", at_least=70),),
    ),
    "sleepers": Shape(
        measure_sleepers,
        (1_000, 10_000),
        (
            Target("server memory, MB", 150),
            Target("worker memory, MB", 100),
            _RESTART,
            _WAKE_RATE,
            Target("other service: calls failed or over 30 s", 0),
        ),
    ),
    "disk": Shape(measure_disk, (1_000_000,), (_RELATIVE_DISK,)),
    "backlog": Shape(
        measure_backlog,
        (2_000, 20_000),
        (Target("server memory, MB", 1.5, is_ratio=True), _RESTART),
    ),
    "waiting": Shape(
        measure_waiting, (600, 6_000), (Target("CPU per call, ms", 1.2, is_ratio=True),)
    ),
    "controls": Shape(measure_controls, (3_000, 30_000)),
    "burst": Shape(
        measure_burst, (1_000, 10_000), (Target("most calls that ran while it waited", 200),)
    ),
}
