"""How far a cluster's continuous backup falls behind, and what its pauses add to calls."""

import argparse
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from bench.cluster.clusters import ADMIN, INGRESS, Perdure
from bench.cluster.rows import Row
from bench.cluster.sites import Zones
from bench.loadgen import Load, Outcome, drive_together
from bench.processes import BenchFailed

_POLL_SECONDS = 0.25
_CALLS_MAX = 10_000_000  # The time ends a load, not the count.
_CALL_SECONDS_MAX = 60.0
# The baseline needs less time, because it has no lag that could build up.
_BASELINE_SHARE = 1 / 3


class _Condition(NamedTuple):
    name: str
    lag_seconds_max: int
    round_trip_ms: int = 0
    clients_per_node: int = 2
    client_pause_s: float = 0.05
    busy_loops_per_core: int = 0


# Saturation comes last, because its backlog and its changes of leader would affect the others.
_CONDITIONS = (
    _Condition("nearby and almost idle", 5),
    _Condition("400 ms", 30, round_trip_ms=400),
    _Condition("saturated CPUs", 30, clients_per_node=300, client_pause_s=0, busy_loops_per_core=4),
)


def backup(work: Path, options: argparse.Namespace) -> Iterator[Row]:
    """Loads a cluster with continuous backup, and then one that only takes snapshot sets."""
    seconds = options.backup_seconds
    with _launch(work, {}) as (cluster, zones):
        for condition in _CONDITIONS:
            zones.set_round_trip(0)
            cluster.wait(partial(_check_backed_up, cluster))
            with _impose(condition, cluster, zones), ThreadPoolExecutor(1) as pool:
                calls = pool.submit(_load, cluster, condition, seconds)
                lag = _watch_lag(cluster, condition, calls)
            yield lag
            yield from _describe_calls(f"{condition.name}, with", calls.result())
    with _launch(work, {"PERDURE_SNAPSHOTS__LOG_INTERVAL": "never"}) as (cluster, zones):
        for condition in _CONDITIONS:
            with _impose(condition, cluster, zones):
                outcomes = _load(cluster, condition, seconds * _BASELINE_SHARE)
            yield from _describe_calls(f"{condition.name}, without", outcomes)


@contextmanager
def _launch(work: Path, env: Mapping[str, str]) -> Iterator[tuple[Perdure, Zones]]:
    with TemporaryDirectory(dir=work) as destination, closing(Zones(3)) as zones:
        env = {**env, "PERDURE_SNAPSHOTS__DESTINATION": Path(destination).as_uri()}
        with closing(Perdure(work, zones, env)) as cluster:
            cluster.launch()
            yield cluster, zones


@contextmanager
def _impose(condition: _Condition, cluster: Perdure, zones: Zones) -> Iterator[None]:
    zones.set_round_trip(condition.round_trip_ms)
    count = condition.busy_loops_per_core * len(os.sched_getaffinity(0))
    names = [f"busy-{number}" for number in range(count)]
    for name in names:
        cluster.spawn(cluster.nodes[0], name, [sys.executable, "-c", "while True: pass"], {})
    try:
        yield
    finally:
        for name in names:
            cluster.kill(name)


def _load(cluster: Perdure, condition: _Condition, seconds: float) -> list[Outcome]:
    load = Load(
        INGRESS,
        "/Bench/steps",
        b"1",
        _CALLS_MAX,
        condition.clients_per_node,
        seconds_max=seconds,
        deadline_s=seconds + _CALL_SECONDS_MAX,
        pause_s=condition.client_pause_s,
    )
    return drive_together([load._replace(host=host) for host in cluster.site.addresses.values()])


def _read_status(cluster: Perdure) -> Any:
    return cluster.request(cluster.nodes[-1], ADMIN, "/perdure/snapshots").body


def _check_backed_up(cluster: Perdure) -> None:
    if _read_status(cluster).get("backup_lag_ms") != 0:
        raise BenchFailed("the backup doesn't catch up")


def _watch_lag(cluster: Perdure, condition: _Condition, calls: Future[list[Outcome]]) -> Row:
    """Returns the highest lag that a node reports until the calls have ended."""
    worst = _read_status(cluster)
    while not calls.done():
        time.sleep(_POLL_SECONDS)
        worst = max(worst, _read_status(cluster), key=itemgetter("backup_lag_ms"))
    what, seconds = f"{condition.name}: worst lag of the backup, s", worst["backup_lag_ms"] / 1000
    return Row(what, seconds, condition.lag_seconds_max, note=worst.get("last_failure", ""))


def _describe_calls(title: str, outcomes: Sequence[Outcome]) -> Iterator[Row]:
    latencies = sorted(seconds for outcome in outcomes for seconds in outcome.latencies)
    if not latencies:
        raise BenchFailed(f"{title} continuous backup: no call was answered")
    calls = outcomes[0]._replace(latencies=latencies)
    note = f"{calls.answered:,} calls, {sum(each.failures for each in outcomes)} failed"
    yield Row(f"{title} continuous backup: median call, ms", calls.quantile_ms(0.5), note=note)
    yield Row(f"{title} continuous backup: 99th percentile, ms", calls.quantile_ms(0.99))
