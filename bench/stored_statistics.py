"""Measures the size of the daily statistics, and the cost of reading them.

``python -m bench.stored_statistics`` fills the eight partitions of a node with the statistics of
200 busy handlers. Every handler finishes invocations in every partition and hour, with durations
that span three orders of magnitude. The exit status is 1 if a limit is exceeded.
"""

import argparse
import http.client
import json
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median

from tests.support.server_process import ServerProcess

from bench.processes import Process
from bench.tables import commit, open_store
from perdure.core.limits import STATISTICS_DAYS
from perdure.engine.tables.daily_totals import (
    DAY_MS,
    HOURS_PER_DAY,
    NO_COUNTS,
    DailyTotals,
    totals_key,
)
from perdure.storage.data_directory import PARTITIONS_FOLDER

_MEGABYTES_MAX = 25
_CPU_SECONDS_MAX = 2
_BUCKETS = 20
# A day's rows are rewritten by every flush, which leaves free pages in the file.
_FLUSHES_PER_DAY = 3


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.stored_statistics", description=__doc__)
    parser.add_argument("--handlers", type=int, default=200)
    parser.add_argument("--calls", type=int, default=450, help="per handler, partition and hour")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="statistics-") as name:
        with _running_node(Path(name)):
            pass  # it creates the data directory
        partitions = next(Path(name).rglob(PARTITIONS_FOLDER))
        before = _disk_bytes(partitions)
        for folder in partitions.iterdir():
            _fill(folder, options.handlers, options.calls)
        megabytes = (_disk_bytes(partitions) - before) / 1e6
        print(f"disk: {megabytes:.1f} MB")
        with _running_node(Path(name)) as (port, node):
            idle_ms = median(_probe_ms(port) for _ in range(200))
            print(f"other requests, idle node: median {idle_ms:.1f} ms")
            cpu_seconds = [_read(port, node, each, options.handlers) for each in ("7d", "30d")]
    sys.exit(megabytes > _MEGABYTES_MAX or max(cpu_seconds) > _CPU_SECONDS_MAX)


@contextmanager
def _running_node(folder: Path) -> Iterator[tuple[int, Process]]:
    """Runs a node without a worker, and yields its admin port and process."""
    server = ServerProcess(folder)
    node = Process(server.command, server.environment, server.log_path)
    try:
        node.wait_healthy(f"{server.admin_url}/health", server.admin_port)
        yield server.admin_port, node
    finally:
        node.stop()


def _fill(folder: Path, handler_count: int, calls: int) -> None:
    store, dice = open_store(folder, int(folder.name)), random.Random(folder.name)
    today = round(time.time() * 1000) // DAY_MS
    for day in range(today - STATISTICS_DAYS, today + 1):
        names = [
            (f"Service{each // 5}", f"handle_order_{each}", "") for each in range(handler_count)
        ]
        rows = [DailyTotals(each, _counts(dice, calls)) for each in names]
        for _ in range(_FLUSHES_PER_DAY):
            for row in rows:
                store.daily_totals.put(totals_key(day, row.names), row)
            commit(store)
    store.close()


def _counts(dice: random.Random, calls: int) -> tuple[int, ...]:
    ended = [1 + int(2 * calls * dice.random()) for _ in range(HOURS_PER_DAY)]
    failed = [int(each * dice.random() / 25) for each in ended]
    duration_ms = int(sum(ended) * 2_000 * dice.random())
    share = 2 * sum(ended) / _BUCKETS
    histogram = [0] * 4 + [int(share * dice.random()) for _ in range(_BUCKETS)]
    counts = (*ended, *failed, duration_ms, *histogram)
    return counts + NO_COUNTS[len(counts) :]


def _disk_bytes(folder: Path) -> int:
    return sum(512 * each.stat().st_blocks for each in folder.rglob("*") if each.is_file())


def _read(port: int, node: Process, period: str, handler_count: int) -> float:
    """Reads a period alone, and then while other requests arrive. Returns the CPU seconds."""
    path, before_ns = f"/perdure/history?range={period}", node.cpu_ns()
    assert len(json.loads(_get(port, path))["handlers"]) == handler_count
    cpu_seconds = (node.cpu_ns() - before_ns) / 1e9
    time.sleep(10.5)  # The response is cached.
    with ThreadPoolExecutor() as threads:
        reading, delays_ms = threads.submit(_get, port, path), list[float]()
        while not reading.done():
            delays_ms.append(_probe_ms(port))
        reading.result()
    print(
        f"{period}: {cpu_seconds:.2f} s of CPU; other requests: median {median(delays_ms):.1f} ms, "
        f"slowest {max(delays_ms):.1f} ms"
    )
    return cpu_seconds


def _probe_ms(port: int) -> float:
    started = time.perf_counter()
    _get(port, "/version")
    return 1000 * (time.perf_counter() - started)


def _get(port: int, path: str) -> bytes:
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body
    return body


if __name__ == "__main__":
    main()
