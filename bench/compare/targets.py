"""The targets that guard against performance regressions.

Times and rates are relative to another system in the same round, because machines differ too much.
"""

from collections.abc import Iterator
from typing import NamedTuple

from bench.compare.turns import CROWD, on_volume
from bench.intervals import Bound, Verdict, at_least, at_most, estimate_median
from bench.results import FLOORS, Results
from bench.systems.queues import OTHER_QUEUES, PerdureQueue

CROWD_RATE = f"throughput: 3 steps, {CROWD} clients, /s"


class Target(NamedTuple):
    """A figure's value in each round, and its bound."""

    what: str
    values: list[float]
    bound: Bound

    @property
    def verdict(self) -> Verdict:
        return self.bound.judge(estimate_median(self.values))


def list_targets(results: Results) -> list[Target]:
    """Returns the targets that the run has measured."""
    groups = (_server, _crowd, _memory, _own_sdk, _queues)
    return [target for group in groups for target in group(results) if target.values]


def _server(results: Results) -> Iterator[Target]:
    """Compares the two servers, both with Restate's Python SDK."""
    for what, figure, bound in (
        ("Server CPU time for a call without steps", "cpu: 0 steps, system, ms", 0.5),
        ("Server CPU time for three steps", "cpu: 3 steps, system, ms", 0.5),
        ("Latency of one step", "latency: 1 steps p50, ms", 0.75),
        ("Latency of ten steps", "latency: 10 steps p50, ms", 0.75),
        ("Time to the first result", "start: process to first result, s", 1.0),
    ):
        ratios = results.ratios(figure, "perdure", "reference")
        yield Target(f"{what}, relative to Restate", ratios, at_most(bound))


def _crowd(results: Results) -> Iterator[Target]:
    """Leaves out perdure with Restate's Python SDK, whose process is the limit at this load."""
    for sdk, system, baseline, bound in (
        ("the TypeScript SDK", "perdure-ts", "reference-ts", 1.0),
        ("perdure's SDK", "perdure-up", "reference", 1.5),
    ):
        for disk, name in (("fast disk", str), ("cloud volume", on_volume)):
            what = f"Throughput of {CROWD} clients with {sdk} on a {disk}, relative to Restate"
            ratios = results.ratios(CROWD_RATE, name(system), name(baseline))
            yield Target(what, ratios, at_least(bound))


def _memory(results: Results) -> Iterator[Target]:
    idle = results.values("perdure", "start: memory idle, MB")
    yield Target("Memory of the idle server, MB", idle, at_most(80))
    each_bytes = results.values("perdure", "sleep: memory each, bytes")
    sleeping = [size * 10_000 / 1e6 for size in each_bytes]
    yield Target("Memory of 10,000 suspended invocations, MB", sleeping, at_most(15))


def _own_sdk(results: Results) -> Iterator[Target]:
    """Compares perdure's SDK with Restate's, both without a server and with the same one."""
    for call, steps, bound in (("a call without steps", 0, 0.25), ("three steps", 3, 0.5)):
        figure = f"cpu: {steps} steps, service, ms"
        ratios = results.ratios(figure, FLOORS["plain"], FLOORS["python"])
        what = f"CPU time of perdure's SDK for {call}, relative to Restate's SDK"
        yield Target(what, ratios, at_most(bound))
    ratios = results.ratios("cpu: 3 steps, system, ms", "perdure-plain", "perdure")
    what = "Server CPU time for three steps with perdure's SDK, relative to Restate's SDK"
    yield Target(what, ratios, at_most(1))


def _queues(results: Results) -> Iterator[Target]:
    for other in OTHER_QUEUES:
        ratios = results.ratios("queue: enqueue in bulk, /s", PerdureQueue.name, other.name)
        what = f"Rate of bulk enqueues, relative to {other.name.title()}"
        yield Target(what, ratios, at_least(1))
