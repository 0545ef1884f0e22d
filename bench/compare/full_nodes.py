"""Compares servers that store many workflows, with a cold cache and with their data cached.

Filling takes much longer than measuring, so each server is filled once and restarted for each turn.
Every load is a fixed number of workflows, so both servers store the same number in each round.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.compare.stored_server import StoredServer, open_server
from bench.loadgen import Generator
from bench.processes import BenchFailed
from bench.results import Results
from bench.rounds import say
from bench.volume.model import CLOUD, UNLIMITED
from bench.workloads import Figures

FULL_SERVERS = ("reference-ts", "perdure-ts")
"""With Restate's Python SDK, the service would be the limit. The slower server is filled first."""
STORED = "stored workflows"
"""The entry of ``Results.about`` with the number that each server stored before the first round."""
CACHED, COLD = "cached", "cold cache"
LOAD_WORKFLOWS = 3_000
_FLUSH_SECONDS = 1.2  # longer than the interval at which perdure flushes its tables


def measure_rounds(
    results: Results, stored: int, fill_seconds_max: float, work: Path, generator: Generator
) -> Iterator[None]:
    """Fills the servers, and adds each round to ``results``. Yields after every round."""
    with ExitStack() as stack:
        servers = [stack.enter_context(open_server(name, work, generator)) for name in FULL_SERVERS]
        results.about[STORED] = f"{fill_equally(servers, stored, fill_seconds_max):,}"
        for number in range(results.sizes.runs):
            for server in servers[::-1] if number % 2 else servers:
                say(f"round {number + 1} of {results.sizes.runs}: {server.name}, full")
                results.add(server.name, number, _measure_turn(server))
            yield


def fill_equally(servers: Sequence[StoredServer], count: int, seconds_max: float) -> int:
    """Stores ``count`` workflows in each server, or as many as the first reaches. Returns that."""
    first, *others = servers
    with first.running():
        first.fill(count, seconds_max)
        time.sleep(_FLUSH_SECONDS)
        first.check_stored()
    if first.stored < count:
        say(f"{first.name} ran out of time or disk space, so each server stores {first.stored:,}")
    for server in others:
        with server.running():
            server.fill(first.stored)
            time.sleep(_FLUSH_SECONDS)
            server.check_stored()
        if server.stored < first.stored:
            raise BenchFailed(f"{server.name} filled its volume: pass --stored {server.stored}")
    return first.stored


def _measure_turn(server: StoredServer) -> Figures:
    with server.running():
        server.evict_files()  # What it has read while starting would otherwise be cached.
        figures = _measure_load(server, COLD)
        server.cache_files()
        server.check_stored()  # Its scan also warms the server's own caches.
        return figures | _measure_load(server, CACHED)


def _measure_load(server: StoredServer, cache: str) -> Figures:
    server.volume.limit(CLOUD)
    before = server.volume.read_traffic()
    outcome = server.run_workflows(LOAD_WORKFLOWS)
    server.volume.limit(UNLIMITED)
    time.sleep(_FLUSH_SECONDS)
    after = server.volume.read_traffic()
    reads, writes, bytes_read, bytes_written = (
        (end - start) / LOAD_WORKFLOWS for start, end in zip(before, after, strict=True)
    )
    return {
        f"{cache}: workflows, /s": outcome.rate,
        f"{cache}: p50, ms": outcome.quantile_ms(0.5),
        f"{cache}: p99, ms": outcome.quantile_ms(0.99),
        f"{cache}: reads": reads,
        f"{cache}: writes": writes,
        f"{cache}: read, kB": bytes_read / 1e3,
        f"{cache}: written, kB": bytes_written / 1e3,
    }
