"""``python -m bench.cluster [PART...]``: latency between zones, and capacity by number of nodes.

Prints each figure with its target. The exit code is 1 if a target is missed or a part fails, and 2
if this machine can't run the benchmark. bench/README.md describes the parts.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from tests.system.namespaces.machine import NamespaceError, check_requirements

from bench import sandbox
from bench.cluster import backup, capacity, latency, split
from bench.cluster.clusters import Cluster, Perdure, Reference
from bench.cluster.rows import HEADER, Row
from bench.cluster.sites import Zones
from bench.intervals import ROUNDS_MIN, Verdict
from bench.machine import describe_machine
from bench.processes import ROOT, BenchFailed, SystemUnavailable
from bench.systems.restate_sdk import reference_binary, write_bytecode

ZonePart = Callable[[Any, Zones, argparse.Namespace], Iterator[Row]]

# By number of nodes. These parts share a cluster, so those that move leaders come last.
_IN_ZONES: dict[int, dict[str, ZonePart]] = {
    3: {
        "round-trips": latency.round_trips,
        "commit": latency.commit,
        "workers": latency.workers,
        "restart": latency.restart,
    },
    6: {"traffic": latency.traffic, "pause": latency.pause},
}
_COMPARED = ("round-trips", "commit")
_WITH_OWN_CLUSTERS = {
    "backup": backup.backup,
    "split": split.split,
    "capacity": capacity.capacity,
    "surge": capacity.surge,
    "overhead": capacity.overhead,
}
_PARTS = [*(name for parts in _IN_ZONES.values() for name in parts), *_WITH_OWN_CLUSTERS]
_RESULTS = ROOT / "bench" / "results"


class Report:
    """Prints rows as they are measured, and writes them to a file in ``folder``."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self.folder = folder
        self.has_passed = True
        self._reference: dict[str, float] = {}

    def write(self, line: str) -> None:
        print(line, flush=True)
        with (self.folder / "report.txt").open("a") as file:
            file.write(f"{line}\n")

    def add(self, row: Row) -> None:
        self.has_passed &= row.verdict is not Verdict.NOT_MET
        self.write(row.render(self._reference.get(row.what)))

    def add_reference(self, row: Row) -> None:
        self._reference[row.what] = row.value

    def collect(self, title: str, rows: Iterator[Row], add: Callable[[Row], None]) -> None:
        """Runs a measurement. If it fails, the report continues with the next one."""
        began = time.monotonic()
        try:
            for row in rows:
                add(row)
        except BenchFailed as failure:
            self.has_passed = False
            self.write(f"FAILED: {failure}")
        self.write(f"({title}: {time.monotonic() - began:.0f} s, load {os.getloadavg()[0]:.1f})")


def main() -> int:
    options = _parse()
    if not sandbox.is_inside():
        try:
            check_requirements()
            if not sandbox.can_isolate():
                raise NamespaceError("the benchmark can't create its own namespaces")
            if options.compared:
                reference_binary()  # Installing it needs the network, which the sandbox lacks.
        except (NamespaceError, SystemUnavailable) as error:
            print(f"the cluster benchmark can't run here: {error}", file=sys.stderr)
            return 2
        write_bytecode(ROOT)
    return sandbox.run("bench.cluster", partial(_run, options))


def _run(options: argparse.Namespace, work: Path) -> int:
    # Data is kept in memory, so that nodes don't wait for each other's syncs on a shared disk.
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", work], check=True)
    report = Report(_RESULTS / time.strftime("cluster-%Y-%m-%dT%H-%M-%S"))
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    report.write(f"commit {commit or 'unknown'}, {describe_machine()}\n{HEADER}")
    if options.compared:
        parts = [_IN_ZONES[3][name] for name in options.compared]
        rows = _in_zones(Reference, 3, parts, work, options)
        report.collect("Restate's server", rows, report.add_reference)
    for size, known in _IN_ZONES.items():
        if parts := [part for name, part in known.items() if name in options.parts]:
            rows = _in_zones(Perdure, size, parts, work, options)
            report.collect(f"{size} nodes in zones", rows, report.add)
    for name, measure in _WITH_OWN_CLUSTERS.items():
        if name in options.parts:
            report.collect(name, measure(work, options), report.add)
    for log in work.glob("*/*.log"):
        (report.folder / f"{log.parent.name}-{log.name}").write_bytes(log.read_bytes())
    print(f"The report and the logs are in {report.folder}")
    return 0 if report.has_passed else 1


def _in_zones(
    kind: type[Cluster], size: int, parts: list[ZonePart], work: Path, options: argparse.Namespace
) -> Iterator[Row]:
    with closing(Zones(size)) as zones, closing(kind(work, zones)) as cluster:
        cluster.launch()
        for part in parts:
            yield from part(cluster, zones, options)
            zones.set_round_trip(0)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.cluster", description=__doc__)
    add = parser.add_argument
    add("parts", nargs="*", help=f"any of {', '.join(_PARTS)}; default: all but overhead")
    add("--no-reference", action="store_true", help="don't run Restate's server")
    add("--repeats", type=int, default=3, help="calls per client when counting round trips")
    add("--loss-seconds", type=float, default=30.0, help="workers: duration of the packet loss")
    add("--trials", type=int, default=20, help="pause: how often a zone is cut off")
    add("--backup-seconds", type=float, default=50.0, help="backup: duration of each condition")
    sizes = ["3", "7", "12", "7x28"]
    add("--sizes", nargs="+", default=sizes, help="capacity: NODES or NODESxPARTITIONS")
    add("--turns", type=int, default=ROUNDS_MIN, help="capacity, surge, overhead: turns per load")
    add("--commit", default="369d2893", help="overhead: the commit to compare with (0.5.0)")
    add("--pairs", type=int, default=ROUNDS_MIN, help="overhead: pairs of new clusters")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(_PARTS):
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    options.parts = options.parts or [name for name in _PARTS if name != "overhead"]
    wanted = [] if options.no_reference else options.parts
    options.compared = [name for name in _COMPARED if name in wanted]
    return options


if __name__ == "__main__":
    sys.exit(main())
