"""The latency and throughput of small calls, compared with Restate's server."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

from bench.client_load import Calls
from bench.loadgen import Outcome
from bench.systems.base import System
from bench.systems.restate_sdk import Perdure, PerdureUp, Reference
from bench.volume.model import CLOUD
from bench.volume.rows import Row, Target
from bench.volume.run import DEADLINE_SECONDS, Run, Side, take_turns

_Drive = Callable[[Side, int, int, float], Outcome]
"""Calls a handler with a number of steps, from a number of clients, for a number of seconds."""


def measure_servers(run: Run) -> Iterator[Row]:
    """Compares the servers with as little else as possible: raw requests and ``async`` steps."""

    def drive(side: Side, steps: int, clients: int, seconds: float) -> Outcome:
        load = side.load("/Bench/async_steps", b"%d" % steps, sys.maxsize, clients)
        return run.drive(load._replace(seconds_max=seconds))[0]

    workloads = (
        ("Latency of three steps, ms", 1, Target(0.33)),
        ("Three-step calls per second, 10 clients", 10, Target(2.15, is_upper_bound=False)),
        ("Three-step calls per second, 200 clients", 200, Target(1.5, is_upper_bound=False)),
    )
    with ExitStack() as stack:
        sides = [_start(run, stack, kind, drive) for kind in (Perdure, Reference)]
        for what, clients, target in workloads:
            measure = partial(_measure, run, drive, 3, clients)
            ours, reference = take_turns(sides, run.size(4, 1), measure)
            yield Row(what, ours, "Restate", reference, target)


def measure_client(run: Run) -> Iterator[Row]:
    """Uses the calls and handlers of ``make bench``, so that only the disk differs from it."""

    def drive(side: Side, steps: int, clients: int, seconds: float) -> Outcome:
        calls = Calls(side.system.port, "/Bench/steps", steps, sys.maxsize, clients, seconds)
        return run.call(calls._replace(deadline_s=DEADLINE_SECONDS))

    workloads = (
        ("`Client`: latency of one step, ms", 1, 1),
        ("`Client`: three-step calls per second, 200 clients", 3, 200),
    )
    with ExitStack() as stack:
        sides = [_start(run, stack, kind, drive) for kind in (Perdure, PerdureUp, Reference)]
        for what, steps, clients in workloads:
            measure = partial(_measure, run, drive, steps, clients)
            same_sdk, own_sdk, reference = take_turns(sides, run.size(3, 1), measure)
            yield Row(f"{what}, Restate's SDK", same_sdk, "Restate", reference)
            yield Row(f"{what}, perdure's SDK", own_sdk, "Restate", reference)


def _start(run: Run, stack: ExitStack, kind: type[System], drive: _Drive) -> Side:
    side = stack.enter_context(run.start(kind))
    drive(side, 3, 20, run.size(2.0, 0.2))
    side.volume.limit(CLOUD)
    return side


def _measure(run: Run, drive: _Drive, steps: int, clients: int, side: Side) -> float:
    """Returns the median latency of a single client, or the rate of several."""
    if clients == 1:
        return drive(side, steps, clients, run.size(1.5, 0.5)).quantile_ms(0.5)
    return drive(side, steps, clients, run.size(3.0, 0.5)).rate
