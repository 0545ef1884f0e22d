"""What a restore loses after a crash or a clean stop, and how long a start is unprotected."""

import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from typing import NamedTuple

from bench.backup.node import Node, Row, Run
from bench.footprint import disk_mb
from bench.intervals import Verdict
from bench.processes import BenchFailed
from bench.rounds import say

_CLIENTS = 16
_TARGET_SECONDS = 2
_RESTART_SECONDS = 5
ROW_BYTES = 8_000


class Trial(NamedTuple):
    acknowledged: int
    lost_ages_s: list[float]
    stop_s: float


def measure_lost_disk(run: Run) -> Iterator[Row]:
    trials = list[Trial]()
    for _ in range(run.size(6)):
        with run.node() as node:
            node.start()
            node.wait_backed_up()
            trials.append(interrupt_and_restore(node, node.kill))
    yield describe_losses("Disk lost under load", trials, _TARGET_SECONDS)


def describe_losses(what: str, trials: list[Trial], target_s: int) -> Row:
    ages = [age for trial in trials for age in trial.lost_ages_s]
    oldest, calls = max(ages, default=0), sum(trial.acknowledged for trial in trials)
    measured = f"{oldest:.2f} s ({len(ages):,} of {calls:,} calls lost; trials: {len(trials)})"
    target = f"≤ {target_s} s"
    verdict = Verdict.of(oldest <= target_s)
    return Row(f"{what}: age of the oldest lost call", measured, target, verdict)


def measure_clean_stop(run: Run) -> Iterator[Row]:
    for count, name in ((1, "one engine process"), (2, "two engine processes")):
        with run.node("--engine-processes", str(count)) as node:
            node.start()
            trial = interrupt_and_restore(node, node.shut_down)
        lost = len(trial.lost_ages_s)
        measured = f"{lost:,} of {trial.acknowledged:,} (stopped in {trial.stop_s:.1f} s)"
        what = f"Clean stop under load, {name}: calls lost"
        yield Row(what, measured, "0", Verdict.of(not lost))


def measure_start(run: Run) -> Iterator[Row]:
    """Measures the time from a start's first result until that call can be restored."""
    with run.node() as node:
        destination, node.environment = node.environment, {}
        node.start()
        for tenth in range(10):
            node.fill(run.size(100), ROW_BYTES)
            say(f"  {(tenth + 1) * run.size(100):,} MB written")
        node.shut_down()
        size = f"{disk_mb(node.folder / 'data', '*.mdb'):,.0f} MB of tables"
        node.environment = destination
        node.start()
        measured = f"{node.wait_backed_up():.1f} s ({size}, in rows of {ROW_BYTES:,} bytes)"
        yield Row("Unprotected after the first start with a destination", measured)
        for name, stop in (("a clean stop", node.shut_down), ("a crash", node.kill)):
            node.load(1, _CLIENTS)
            stop()
            node.start()
            seconds = node.wait_backed_up()
            verdict = Verdict.of(seconds <= _RESTART_SECONDS)
            what, target = f"Unprotected after {name} and a restart", f"≤ {_RESTART_SECONDS} s"
            yield Row(what, f"{seconds:.1f} s", target, verdict)


def interrupt_and_restore(
    node: Node, stop: Callable[[], None], target_s: int = _TARGET_SECONDS
) -> Trial:
    """Stops a node while each client increments its own counter, and restores it.

    A restored counter's total shows how many of that client's calls have survived.
    """
    keys = random.sample(range(10**9), _CLIENTS)
    with ThreadPoolExecutor(_CLIENTS) as pool:
        clients = [pool.submit(_count_until_failure, node, key) for key in keys]
        try:
            time.sleep(target_s * random.uniform(1.2, 1.8))  # ends anywhere between two uploads
            if any(client.done() for client in clients):
                raise BenchFailed("a call failed before the node was stopped")
        finally:
            stopping_at = time.perf_counter()
            stop()
        stopped_at = time.perf_counter()
    times = [client.result() for client in clients]
    node.restore()
    ages = [
        stopped_at - at
        for key, each in zip(keys, times, strict=True)
        for at in each[node.add(key, 0) :]
    ]
    say(f"  {len(ages):,} calls lost, up to {max(ages, default=0):.2f} s old")
    return Trial(sum(map(len, times)), ages, stopped_at - stopping_at)


def _count_until_failure(node: Node, key: int) -> list[float]:
    """Returns the time at which each call was acknowledged."""
    times = list[float]()
    with suppress(OSError, HTTPException):
        while True:
            node.add(key, 1)
            times.append(time.perf_counter())
    return times
