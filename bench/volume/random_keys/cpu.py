"""The server's CPU time per call on a new node, compared with another checkout.

Every round gets new processes, because two that run the same code can differ by a percent or two
for their whole lifetime.
"""

import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.loadgen import Load
from bench.systems.base import System
from bench.volume.random_keys.comparison import Comparison
from bench.volume.rows import Row, Target
from bench.volume.run import make_program, running, take_turns

_PATHS = {"workflow with a random key": "/Flow/{random}/run", "plain call": "/Bench/steps"}
_CALLERS = 50
_TURN_SECONDS = 0.4
_FLUSH_SECONDS = 1.1  # Tables are flushed once a second, which is part of a call's cost.


def measure_cpu(run: Comparison) -> Iterator[Row]:
    rounds = []
    for number in range(run.count_rounds(12)):
        order = -1 if number % 2 else 1
        with ExitStack() as stack:
            nodes = [_start(run, checkout, stack) for checkout in run.checkouts[::order]]
            for path in _PATHS.values():
                _take_turns(run, nodes, path, 1)  # to warm up
            time.sleep(_FLUSH_SECONDS)
            rounds.append({kind: _measure(run, nodes, _PATHS[kind])[::order] for kind in _PATHS})
    for kind in _PATHS:
        ours, baseline = zip(*(each[kind] for each in rounds), strict=True)
        yield Row(f"Server CPU per {kind}, ms", ours, run.commit, baseline, Target(1.03))


def _start(run: Comparison, checkout: Path, stack: ExitStack) -> System:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=run.work)))
    return stack.enter_context(running(make_program(checkout, folder)))


def _measure(run: Comparison, nodes: Sequence[System], path: str) -> list[float]:
    before_ns = [node.measured[0].cpu_ns() for node in nodes]
    counts = _take_turns(run, nodes, path, run.size(4, 1))
    time.sleep(_FLUSH_SECONDS)
    return [
        (node.measured[0].cpu_ns() - start_ns) / count / 1e6
        for node, start_ns, count in zip(nodes, before_ns, counts, strict=True)
    ]


def _take_turns(run: Comparison, nodes: Sequence[System], path: str, turns: int) -> list[int]:
    """Returns the number of calls that each node has finished."""

    def drive(node: System) -> int:
        load = Load(node.port, path, b"3", sys.maxsize, _CALLERS, seconds_max=_TURN_SECONDS)
        return run.drive(load)[0].answered

    return [sum(counts) for counts in take_turns(nodes, turns, drive)]
