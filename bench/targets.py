"""perdure's performance targets, most of them relative to other systems, and whether a run meets
them.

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
_RATE_50 = "throughput: 3 steps, 50 clients, /s"

_NO_HOT_SPOT = "The server is written in Python, and its CPU time has no hot spot left to remove."
_SHARED_COSTS = "The client, the SDK and the syncs take the same time with either server."
_SDK_BOUND = "Restate's Python SDK is the bottleneck: see the rate relative to the SDK alone."
_IMPORTS = "Most of a start is spent importing about a thousand Python modules."


class Target(NamedTuple):
    """A figure with its upper or lower bound. ``value`` is nan if it wasn't measured."""

    what: str
    value: float
    bound: float
    is_upper_bound: bool
    unit: str
    cause: str = ""
    """Why the target is known to be hard to meet. The report shows it only if it is missed."""

    @property
    def is_met(self) -> bool:
        return self.value <= self.bound if self.is_upper_bound else self.value >= self.bound

    @property
    def verdict(self) -> str:
        return "met" if self.is_met else f"not met. {self.cause or 'The cause is unknown.'}"


def targets(results: Results) -> list[Target]:
    """Returns all targets in the order of the report."""
    found = [*_costs(results), *_latencies(results), *_rates(results), *_comparisons(results)]
    return [*found, *_footprint(results), *_own_sdk(results), *_queues(results)]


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


def _costs(results: Results) -> list[Target]:
    found: list[Target] = []
    for steps, bound_ms in ((0, 0.6), (3, 1.5)):
        cost_ms = results.median_of("perdure", f"cpu: {steps} steps, system, ms")
        what = f"CPU of a {steps}-step invocation"
        found.append(Target(what, cost_ms, bound_ms, True, "ms", _NO_HOT_SPOT))
    for system, what, bound in (
        ("perdure", "relative to reference", 0.25),
        ("perdure-plain", "own SDK, relative to reference with restate-sdk", 0.15),
    ):
        ratio = results.ratio("cpu: 3 steps, system, ms", system, "reference")
        what = f"CPU of a 3-step invocation, {what}"
        found.append(Target(what, ratio, bound, True, "x", _NO_HOT_SPOT))
    return found


def _latencies(results: Results) -> list[Target]:
    found: list[Target] = []
    for system, baseline, name in _PAIRS:
        ratio = median_ratio(added_ms(results, system), added_ms(results, baseline))
        what = f"added latency of a step, {name}, relative to reference"
        cause = "This is the difference of two noisy latencies, and varies widely between rounds."
        found.append(Target(what, ratio, 0.35, True, "x", cause))
    for (system, baseline, name), bounds in zip(_PAIRS, ((0.75, 0.75), (0.5, 0.5)), strict=True):
        for steps in (1, 10):
            for share, bound in zip(("p50", "p99"), bounds, strict=True):
                ratio = results.ratio(f"latency: {steps} steps {share}, ms", system, baseline)
                what = f"{share} latency of {steps} steps, {name}, relative to reference"
                found.append(Target(what, ratio, bound, True, "x", _SHARED_COSTS))
    bounds_ms = median_ratio(added_ms(results, "perdure"), sync_and_trip_ms(results, "perdure"))
    what = "added latency of a step, relative to one sync and one round trip"
    cause = "On a fast disk, the server's CPU time for a step is as long as the sync and the trip."
    return [*found, Target(what, bounds_ms, 1.5, True, "x", cause)]


def _rates(results: Results) -> list[Target]:
    what = "3-step invocations/s of 200 clients, Python, relative to"
    ratio = results.ratio(_THROUGHPUT, "perdure", "reference")
    share = results.ratio(_THROUGHPUT, "perdure", FLOORS["python"])
    return [
        Target(f"{what} reference", ratio, 1.5, False, "x", _SDK_BOUND),
        Target(f"{what} the SDK alone", share, 0.85, False, "x"),
    ]


def _comparisons(results: Results) -> list[Target]:
    found: list[Target] = []
    for other, clients in (("dbos-postgres", 200), ("temporal", 10)):
        key = f"throughput: 3 steps, {clients} clients, /s"
        rate = results.ratio(key, "perdure", other)
        what = f"3-step invocations/s of {clients} clients, relative to {other}"
        found.append(Target(what, rate, 4.0, False, "x"))
        # With one client, latency is the inverse of throughput.
        time = results.ratio("throughput: 3 steps, 1 clients, /s", other, "perdure")
        what = f"latency of a 3-step invocation, relative to {other}"
        cause = "Restate's Python SDK and the syncs alone take longer than the target allows."
        found.append(Target(what, time, 0.3, True, "x", cause))
    return found


def _footprint(results: Results) -> list[Target]:
    crowd = results.median_of("perdure", "sleep: crowd")
    each = results.median_of("perdure", "sleep: memory each, bytes")
    idle = results.median_of("perdure", "start: memory idle, MB")
    first_result = "start: process to first result, s"
    start = results.ratio(first_result, "perdure", "reference")
    what = "memory of 10,000 suspended invocations"
    sleeping = each * 10_000 / 1e6 if crowd >= 1_000 else math.nan
    start_s = results.median_of("perdure", first_result)
    cause = "Most of it doesn't grow with their number: a million need less than 100 MB in all."
    return [
        Target("idle memory", idle, 80.0, True, "MB"),
        Target("time to first result", start_s, 0.5, True, "s", _IMPORTS),
        Target("time to first result, relative to reference", start, 1.0, True, "x", _IMPORTS),
        Target(what, sleeping, 10.0, True, "MB", cause),
    ]


def _own_sdk(results: Results) -> list[Target]:
    """perdure's own SDK beside Restate's, with the same server and without one."""
    own, other = FLOORS["plain"], FLOORS["python"]
    cost, both = "cpu: {} steps, {}, ms", "system and service"
    threads = "By default, each `def` step is handed to a thread and back."
    found: list[Target] = []
    for steps, cause in ((0, ""), (3, threads)):
        ratio = results.ratio(cost.format(steps, "service"), own, other)
        what = f"own SDK: CPU of the service, {steps} steps, relative to restate-sdk"
        found.append(Target(what, ratio, 0.25, True, "x", cause))
    ratio = results.ratio(cost.format(3, "system"), "perdure-plain", "perdure")
    what = "own SDK: CPU of the server, 3 steps, relative to restate-sdk"
    cause = "Most of the server's work is the same for both SDKs."
    found.append(Target(what, ratio, 0.8, True, "x", cause))
    rate = "own SDK: 3-step invocations/s"
    what = f"{rate} of the service alone, relative to restate-sdk"
    found.append(Target(what, results.ratio(_RATE_50, own, other), 4.0, False, "x", threads))
    cause = "The client, the server and the service all run Python, and compete for the cores."
    for what, baseline, bound in (
        (f"{rate} relative to restate-sdk", "perdure", 2.0),
        (f"{rate} relative to reference with restate-sdk", "reference", 4.0),
    ):
        ratio = results.ratio(_THROUGHPUT, "perdure-plain", baseline)
        found.append(Target(what, ratio, bound, False, "x", cause))
    ratio = results.ratio(cost.format(3, both), "perdure-embedded", "perdure-plain")
    what = "own SDK: CPU of 3 steps with the engine in the process, relative to two processes"
    cause = "Embedding saves only the transport, and the steps' threads share the engine's GIL."
    return [*found, Target(what, ratio, 0.8, True, "x", cause)]


def _queues(results: Results) -> list[Target]:
    found: list[Target] = []
    for other in OTHER_QUEUES:
        rate = results.ratio("queue: enqueue in bulk, /s", PerdureQueue.name, other.name)
        what = f"tasks enqueued in bulk per second, relative to {other.name}"
        found.append(Target(what, rate, 1.0, False, "x"))
    return found


_PAIRS = (("perdure", "reference", "Python"), ("perdure-ts", "reference-ts", "TypeScript"))
