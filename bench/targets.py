"""The targets that guard against performance regressions, and whether a run meets them.

The published results meet every target, so a miss that recurs is worth investigating. Times and
rates are relative to another system in the same round, because machines differ too much.

The added latency of a step is its latency minus that of the SDK alone (``sdk_alone.py``). With
Python, the SDK takes most of a step's time.
"""

import math
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from bench.results import FLOORS, Results, floor_of
from bench.systems.queues import OTHER_QUEUES, PerdureQueue

_EACH_STEP = "latency: each further step, ms"
_SDK_STEP = "floor: SDK alone, each further step, ms"
_SYNC, _TRIP = "floor: fdatasync of 512 bytes, ms", "floor: HTTP/2 round trip, ms"
_THROUGHPUT = "throughput: 3 steps, 200 clients, /s"


class Target(NamedTuple):
    """A figure with its upper or lower bound. ``value`` is nan if it wasn't measured."""

    what: str
    value: float
    bound: float
    is_upper_bound: bool
    unit: str

    @property
    def is_met(self) -> bool:
        return self.value <= self.bound if self.is_upper_bound else self.value >= self.bound

    @property
    def verdict(self) -> str:
        return "met" if self.is_met else "not met"


def targets(results: Results) -> list[Target]:
    """Returns all targets in the order of the report."""
    return [*_server(results), *_memory(results), *_own_sdk(results), *_queues(results)]


def added_ms(results: Results, system: str) -> list[float]:
    """Returns, for each round, the latency that a system adds to a step. nan: not measured."""
    floor = floor_of(system)
    return _each(
        results, (system, _EACH_STEP), (floor, _SDK_STEP), lambda whole, alone: whole - alone
    )


def sync_and_trip_ms(results: Results, system: str) -> list[float]:
    """Returns, for each round, the time of one sync plus one round trip on this machine."""
    floor = floor_of(system)
    return _each(results, (floor, _SYNC), (floor, _TRIP), lambda sync, trip: sync + trip)


def median_ratio(system: list[float], baseline: list[float]) -> float:
    """Returns the median of the rounds' ratios."""
    pairs = zip(system, baseline, strict=False)
    ratios = [
        value / baseline for value, baseline in pairs if baseline > 0 and not math.isnan(value)
    ]
    return median(ratios) if ratios else math.nan


def _each(
    results: Results,
    first: tuple[str, str],
    second: tuple[str, str],
    combine: Callable[[float, float], float],
) -> list[float]:
    rounds = zip(results.runs.get(first[0], []), results.runs.get(second[0], []), strict=False)
    return [
        combine(one[first[1]], other[second[1]])
        if one and other and first[1] in one and second[1] in other
        else math.nan
        for one, other in rounds
    ]


def _server(results: Results) -> list[Target]:
    """Compares the two servers, both with Restate's Python SDK."""
    found: list[Target] = []
    for what, figure, bound in (
        ("CPU of a 0-step invocation", "cpu: 0 steps, system, ms", 0.5),
        ("CPU of a 3-step invocation", "cpu: 3 steps, system, ms", 0.5),
        ("p50 latency of 1 step", "latency: 1 steps p50, ms", 0.75),
        ("p50 latency of 10 steps", "latency: 10 steps p50, ms", 0.75),
        ("time to first result", "start: process to first result, s", 1.0),
    ):
        ratio = results.ratio(figure, "perdure", "reference")
        found.append(Target(f"{what}, relative to reference", ratio, bound, True, "x"))
    share = results.ratio(_THROUGHPUT, "perdure", FLOORS["python"])
    what = "3-step invocations/s of 200 clients, relative to the SDK alone"
    return [*found, Target(what, share, 0.75, False, "x")]


def _memory(results: Results) -> list[Target]:
    idle = results.median_of("perdure", "start: memory idle, MB")
    crowd = results.median_of("perdure", "sleep: crowd")
    each = results.median_of("perdure", "sleep: memory each, bytes")
    sleeping = each * 10_000 / 1e6 if crowd >= 1_000 else math.nan
    return [
        Target("idle memory", idle, 80.0, True, "MB"),
        Target("memory of 10,000 suspended invocations", sleeping, 15.0, True, "MB"),
    ]


def _own_sdk(results: Results) -> list[Target]:
    """Compares perdure's SDK with Restate's, both without a server and with the same one."""
    found: list[Target] = []
    for steps, bound in ((0, 0.25), (3, 0.5)):
        ratio = results.ratio(f"cpu: {steps} steps, service, ms", FLOORS["plain"], FLOORS["python"])
        what = f"own SDK: CPU of the service, {steps} steps, relative to restate-sdk"
        found.append(Target(what, ratio, bound, True, "x"))
    ratio = results.ratio("cpu: 3 steps, system, ms", "perdure-plain", "perdure")
    what = "own SDK: CPU of the server, 3 steps, relative to restate-sdk"
    return [*found, Target(what, ratio, 0.8, True, "x")]


def _queues(results: Results) -> list[Target]:
    found: list[Target] = []
    for other in OTHER_QUEUES:
        rate = results.ratio("queue: enqueue in bulk, /s", PerdureQueue.name, other.name)
        what = f"tasks enqueued in bulk per second, relative to {other.name}"
        found.append(Target(what, rate, 1.0, False, "x"))
    return found
