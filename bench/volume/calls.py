"""The latency and throughput of small calls, compared with Restate's server."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from bench.loadgen import Outcome
from bench.systems.restate_sdk import Perdure, Reference
from bench.volume.model import CLOUD
from bench.volume.rows import Row, Target
from bench.volume.run import Run, Side, take_turns


def measure_servers(run: Run) -> Iterator[Row]:
    """Compares the servers with as little else as possible: raw requests and ``async`` steps."""
    workloads = (
        ("Latency of three steps, ms", 1, Target(0.33)),
        ("Three-step calls per second, 10 clients", 10, Target(2.15, is_upper_bound=False)),
    )
    with ExitStack() as stack:
        sides = [stack.enter_context(run.start(kind)) for kind in (Perdure, Reference)]
        for side in sides:
            _drive(run, side, 20, run.size(2.0, 0.2))
            side.volume.limit(CLOUD)
        for what, clients, target in workloads:
            ours, reference = take_turns(sides, run.size(9, 1), partial(_measure, run, clients))
            yield Row(what, ours, "Restate", reference, target)


def _measure(run: Run, clients: int, side: Side) -> float:
    """Returns the median latency of a single client, or the rate of several."""
    if clients == 1:
        return _drive(run, side, clients, run.size(1.5, 0.5)).quantile_ms(0.5)
    return _drive(run, side, clients, run.size(3.0, 0.5)).rate


def _drive(run: Run, side: Side, clients: int, seconds: float) -> Outcome:
    load = side.load("/Bench/async_steps", b"3", sys.maxsize, clients)
    return run.drive(load._replace(seconds_max=seconds))[0]
