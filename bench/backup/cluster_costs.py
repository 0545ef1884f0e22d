"""What continuous backup costs a cluster in throughput, latency and an outbox's delivery time."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from statistics import median, quantiles

import psycopg
from tests.support.ports import free_port

from bench.backup.cluster import Cluster
from bench.backup.node import Row, Run
from bench.intervals import at_least, at_most, estimate_median
from bench.loadgen import Outcome
from bench.processes import BenchFailed
from bench.rounds import say
from bench.systems import postgres

_CLIENTS = 50
_TURN_SECONDS = 6  # at least two marks
_OUTBOX_ROWS_PER_SECOND = 100
_OUTBOX_TABLE = """
create table perdure_outbox (
  id bigint generated always as identity primary key, handler text not null, key text, input json,
  headers json, created_at timestamptz not null default clock_timestamp()
);
create index on perdure_outbox (handler, id)
"""


def measure_costs(run: Run) -> Iterator[Row]:
    """Loads two clusters in turns. Both take snapshots, but only one uploads increments."""
    with (
        run.open(Cluster(run)) as on,
        run.open(Cluster(run, "--set", "snapshots.log-interval=never")) as off,
    ):
        for cluster in (on, off):
            cluster.start()
        for cluster in (on, off):
            cluster.wait_balanced()
            cluster.take_set()
            cluster.load(2, _CLIENTS)
        yield from _compare_calls(run, on, off)
        with_backup, without = (_time_outbox(each, run.size(15)) for each in (on, off))
        what = f"Cluster, outbox at {_OUTBOX_ROWS_PER_SECOND} rows/s: median / p99 to the handler"
        yield Row(what, f"{with_backup} (without: {without})")


def _compare_calls(run: Run, on: Cluster, off: Cluster) -> Iterator[Row]:
    pairs = list[tuple[Outcome, Outcome]]()
    for number in range(run.size(10)):
        turns = dict[Cluster, Outcome]()
        for cluster in (on, off) if number % 2 else (off, on):
            on.wait_backed_up()  # Its last upload must not slow down the other cluster.
            turns[cluster] = cluster.load(_TURN_SECONDS, _CLIENTS)
        pairs.append((turns[on], turns[off]))
        say(f"  {turns[on].rate:,.0f} calls/s with, {turns[off].rate:,.0f} without")
    rate = estimate_median([a.rate / b.rate for a, b in pairs])
    tail = estimate_median([a.quantile_ms(0.99) / b.quantile_ms(0.99) for a, b in pairs])
    for what, ratio, bound in (
        ("throughput", rate, at_least(0.9)),
        ("99th percentile of latency", tail, at_most(1.2)),
    ):
        title = f"Cluster, {what} relative to no continuous backup"
        measured = f"{ratio.middle:.2f} (95% interval {ratio.low:.2f} to {ratio.high:.2f})"
        yield Row(title, measured, str(bound), bound.judge(ratio))


def _time_outbox(cluster: Cluster, seconds: int) -> str:
    port, delays = free_port(), cluster.folder / "delays"
    delays.touch()
    count = seconds * _OUTBOX_ROWS_PER_SECOND
    with psycopg.connect(postgres.launch(cluster, port), autocommit=True) as database:
        database.execute(_OUTBOX_TABLE)
        for command in (
            f"databases put main host=127.0.0.1 port={port} dbname=postgres user=bench",
            "subscriptions create postgres://main/perdure_outbox service://Bench/note_delay",
        ):
            words = [*command.split(), "--admin-url", f"http://127.0.0.1:{cluster.admin_port}"]
            subprocess.run([sys.executable, "-m", "perdure", *words], stdout=sys.stderr, check=True)
        time.sleep(3)  # The reader connects.
        began = time.monotonic()
        for number in range(count):
            time.sleep(max(0, began + number / _OUTBOX_ROWS_PER_SECOND - time.monotonic()))
            database.execute(
                "insert into perdure_outbox (handler, input) values ('Bench/note_delay', %s)",
                [json.dumps({"sent_at": time.time(), "path": str(delays)})],
            )
    while len(found := [float(each) for each in delays.read_text().split()]) < count:
        if time.monotonic() > began + seconds + 60:
            raise BenchFailed(f"only {len(found)} of {count} outbox rows were delivered")
        time.sleep(0.2)
    return f"{median(found) * 1000:,.0f} / {quantiles(found, n=100)[-1] * 1000:,.0f} ms"
