"""How long calls fail while a cluster doubles its partitions."""

import argparse
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.cluster.clusters import ADMIN, INGRESS, Perdure
from bench.cluster.rows import Row
from bench.cluster.sites import Loopback
from bench.loadgen import Load, drive_together
from bench.processes import BenchFailed

_STORED = 30_000
_CLIENTS_PER_NODE = 40
_FILL_SECONDS_MAX = 600.0
_POLL_SECONDS = 0.05


def split(work: Path, _options: argparse.Namespace) -> Iterator[Row]:
    with TemporaryDirectory(dir=work) as destination:
        env = {"PERDURE_SNAPSHOTS__DESTINATION": Path(destination).as_uri()}
        with closing(Perdure(work, Loopback(3), env)) as cluster:
            cluster.launch()
            _fill(cluster)
            before = cluster.count_partitions()
            pause = _measure_pause(cluster, 2 * before)
            note = f"{before} to {cluster.count_partitions()} partitions, {_STORED:,} invocations"
            yield Row("3 nodes: pause of a split, s", pause, note=note)


def _fill(cluster: Perdure) -> None:
    hosts = cluster.site.addresses.values()
    calls = _STORED // len(hosts)
    load = Load(
        INGRESS, "/Bench/steps", b"3", calls, _CLIENTS_PER_NODE, deadline_s=_FILL_SECONDS_MAX
    )
    for outcome in drive_together([load._replace(host=host) for host in hosts]):
        if outcome.failures:
            raise BenchFailed(f"{outcome.failures} requests failed: {outcome.statuses}")


def _measure_pause(cluster: Perdure, partitions: int) -> float:
    """Splits, and returns the longest time in which no call succeeded."""
    node = cluster.nodes[0]
    command = [sys.executable, "-m", "perdure", "cluster", "split", "--yes"]
    command += ["--partitions", str(partitions)]
    command += ["--admin-url", f"http://{cluster.site.addresses[node]}:{ADMIN}"]
    answered_at = [time.monotonic()]
    with (
        (cluster.folder / "split.log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as splitting,
    ):
        while splitting.poll() is None:
            with suppress(BenchFailed):
                cluster.call(node, "/Bench/steps", 0)
                answered_at.append(time.monotonic())
            time.sleep(_POLL_SECONDS)
    if splitting.returncode:
        raise BenchFailed(f"the split exited with {splitting.returncode}: see split.log")
    cluster.wait(lambda: cluster.call(node, "/Bench/steps", 0), _POLL_SECONDS)
    return max(later - earlier for earlier, later in pairwise([*answered_at, time.monotonic()]))
