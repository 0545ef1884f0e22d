"""A deploy that breaks ten invocations among many sleepers, for the background check to find."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from bench.loadgen import Load
from bench.processes import BenchFailed
from bench.shapes.node import PROGRAM, STARTED, Node, Nodes
from bench.shapes.shape import Figures, Shape, Target

# The sleepers' own service gets two rare handlers, and each deploy renames the step of one.
_RARE_HANDLERS = """
import perdure

@step
async def before() -> None: ...

@step
async def renamed() -> None: ...

@work.handler
async def timer(number: int) -> None:
    await {timer}()
    await asyncio.sleep(30 * 86_400)

@work.handler(inactivity_timeout=1)
async def signal(number: int) -> None:
    await {signal}()
    await perdure.signal("approval", str)
"""
_WAITS = ("timer", "signal")
_RARE_COUNT = 10
_ROUNDS = 3
_MONTH_SECONDS = 30 * 86_400
_FILL_CLIENTS = 500
_WINDOW_SECONDS = 10
_GIVE_UP_SECONDS = 25
_NAMED = Target("ten sleepers: seconds until named", at_most=10)
_SLOWDOWN = Target("median latency during the check, % of normal", at_most=110)
_CPU = Target("CPU of the check, % of a core", at_most=10)


def measure_check(nodes: Nodes, sizes: Sequence[int]) -> Iterator[Figures]:
    """The background check after a deploy that breaks ten invocations among many sleepers"""
    program = nodes.folder / "deployed.py"
    for size in sizes:
        _write(program)
        with nodes.start(program=program) as node:
            _fill(node, size)
            yield _deploy_repeatedly(nodes, node, program)


def _deploy_repeatedly(nodes: Nodes, node: Node, program: Path) -> Figures:
    """Compares each check with the periods before and after it, because machines drift."""
    normal, during = [_call(nodes, node, _WINDOW_SECONDS / 2)], list[list[float]]()
    seconds, percentages = dict.fromkeys(_WAITS, 0.0), list[float]()
    for broken in _WAITS * _ROUNDS:
        _reload(node, program, broken)
        with ThreadPoolExecutor() as threads:
            naming = threads.submit(_seconds_until, node, partial(_is_named, broken))
            during.append(_call(nodes, node, _WINDOW_SECONDS))
        seconds[broken] = max(seconds[broken], naming.result())
        if len(during) == 1:
            replays = _measure_replays(node)
        _reload(node, program)
        _seconds_until(node, lambda check: check["state"] == "done")
        normal.append(_call(nodes, node, _WINDOW_SECONDS / 2))
        percentages.append(100 * median(during[-1]) / median(normal[-2] + normal[-1]))
    return {
        _NAMED.figure: seconds["timer"],
        "ten that await a signal: seconds until named": seconds["signal"],
        "median latency, ms": median(chain(*normal)) * 1e3,
        _SLOWDOWN.figure: median(percentages),
        "the same in the best deploy": min(percentages),
        "the same in the worst deploy": max(percentages),
        "p99 latency, ms": quantiles(chain(*normal), n=100)[-1] * 1e3,
        "p99 latency during the check, ms": quantiles(chain(*during), n=100)[-1] * 1e3,
    } | replays


def _fill(node: Node, size: int) -> None:
    """Starts the rare invocations halfway through, so that they are neither oldest nor newest."""
    body = f'{{"number": {{n}}, "due": {time.time() + _MONTH_SECONDS}}}'
    node.load("/Work/sleep/send", range(size // 2), body, _FILL_CLIENTS)
    for handler in _WAITS:
        node.load(f"/Work/{handler}/send", range(_RARE_COUNT), clients=1)
    node.load("/Work/sleep/send", range(size // 2, size), body, _FILL_CLIENTS)
    node.wait_marked(STARTED, size)
    node.idle_usage()


def _measure_replays(node: Node) -> Figures:
    _seconds_until(node, lambda check: check["state"] != "sampling")
    checked, cpu_s = _read_check(node)["checked"], node.usage().cpu_s
    time.sleep(_WINDOW_SECONDS)
    return {
        _CPU.figure: 100 * (node.usage().cpu_s - cpu_s) / _WINDOW_SECONDS,
        "journals checked per second": (_read_check(node)["checked"] - checked) / _WINDOW_SECONDS,
    }


def _call(nodes: Nodes, node: Node, seconds: float) -> list[float]:
    load = Load(node.system.port, "/Other/ping", b"0", 10**6, 1, seconds_max=seconds, pause_s=0.002)
    outcome = nodes.generator.drive(load)
    if outcome.failures:
        raise BenchFailed(f"calls failed, with statuses {outcome.statuses}")
    return outcome.latencies


def _write(program: Path, broken: str = "") -> None:
    steps = {wait: "renamed" if wait == broken else "before" for wait in _WAITS}
    program.write_text(PROGRAM.read_text() + _RARE_HANDLERS.format(**steps))


def _reload(node: Node, program: Path, broken: str = "") -> None:
    _write(program, broken)
    node.administer("POST", "/perdure/workers/reload")


def _seconds_until(node: Node, is_reached: Callable[[Any], bool]) -> float:
    started = time.perf_counter()
    while time.perf_counter() - started < _GIVE_UP_SECONDS:
        time.sleep(0.25)
        if is_reached(_read_check(node)):
            return time.perf_counter() - started
    return math.inf


def _is_named(handler: str, check: Any) -> bool:
    errors = [each["target"] for each in check["findings"] if each["severity"] == "error"]
    return errors == [f"Work/{handler}"]


def _read_check(node: Node) -> Any:
    [check] = node.administer("GET", "/perdure/checks")["checks"]
    return check


SHAPES = {"check": Shape(measure_check, (100_000,), (_NAMED, _SLOWDOWN, _CPU))}
