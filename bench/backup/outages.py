"""How a node behaves while its object store hangs or fails."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from bench.backup.node import Node, Row, Run
from bench.footprint import read_usage
from bench.intervals import Verdict

_BATCH_MB = 10
_ROW_BYTES = 100_000


def measure_hanging(run: Run) -> Iterator[Row]:
    return _measure(run, "Store hangs", run.store.hanging)


def measure_down(run: Run) -> Iterator[Row]:
    return _measure(run, "Store is down", run.store.failing)


def _measure(
    run: Run, name: str, outage: Callable[[], AbstractContextManager[None]]
) -> Iterator[Row]:
    seconds, batches = run.size(4), run.size(16)  # each half overflows the upload queue twice
    with run.node() as node:
        node.start()
        node.wait_backed_up()
        node.load(1, clients=1)  # warms up
        before = node.load(seconds, clients=1)
        node.wait_backed_up()
        initial_mb = read_usage(node).server.memory_mb
        with outage():
            started = time.perf_counter()
            during = node.load(seconds, clients=1)
            first_mb, second_mb = _peak_memory_mb(node, batches), _peak_memory_mb(node, batches)
            reported_s, actual_s = node.backup_lag_s(), time.perf_counter() - started
        yield Row(
            f"{name}: median and p99 latency",
            f"{during.quantile_ms(0.5):.1f} and {during.quantile_ms(0.99):.1f} ms "
            f"(before: {before.quantile_ms(0.5):.1f} and {before.quantile_ms(0.99):.1f} ms)",
            "no failures, median within 20%",
            Verdict.of(during.quantile_ms(0.5) <= 1.2 * before.quantile_ms(0.5)),
        )
        half_mb = batches * _BATCH_MB
        yield Row(
            f"{name}: peak memory while writing {half_mb} MB, and then as much again",
            f"{first_mb:.0f} and {second_mb:.0f} MB (before: {initial_mb:.0f} MB)",
            f"grows by less than {half_mb / 4:.0f} MB",
            Verdict.of(second_mb - first_mb < half_mb / 4),
        )
        yield Row(
            f"{name}: reported age of the backup",
            f"{reported_s:.1f} s after {actual_s:.1f} s",
            "within 1 s",
            Verdict.of(abs(reported_s - actual_s) <= 1),
        )
        yield Row(f"{name}: time to catch up afterwards", f"{node.wait_backed_up():.1f} s")


def _peak_memory_mb(node: Node, batches: int) -> float:
    peak_mb = 0.0
    for _ in range(batches):
        node.fill(_BATCH_MB, _ROW_BYTES)
        peak_mb = max(peak_mb, read_usage(node).server.memory_mb)
    return peak_mb
