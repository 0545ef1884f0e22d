"""``python -m bench.backup``: measures what continuous backup protects and what it costs.

Prints a Markdown table, and saves it in bench/results. The exit code is 1 if a measurement fails or
misses its target.
"""

import argparse
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, redirect_stdout
from functools import partial
from pathlib import Path

from bench import sandbox
from bench.backup import cluster_costs, cluster_losses, costs, losses, outages
from bench.backup.node import Row, Run
from bench.backup.store import Store
from bench.intervals import Verdict
from bench.loadgen import Generator
from bench.processes import ROOT, BenchFailed
from bench.report import format_row
from bench.rounds import say

MEASUREMENTS: dict[str, Callable[[Run], Iterator[Row]]] = {
    "lost-disk": losses.measure_lost_disk,
    "clean-stop": losses.measure_clean_stop,
    "requests": costs.measure_requests,
    "throughput": costs.measure_throughput,
    "hanging": outages.measure_hanging,
    "down": outages.measure_down,
    "start": losses.measure_start,
    "cluster-lost-disks": cluster_losses.measure_lost_disks,
    "cluster-failover": cluster_losses.measure_after_failover,
    "cluster-costs": cluster_costs.measure_costs,
    "cluster-new-controller": cluster_losses.measure_new_controller,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.backup", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(MEASUREMENTS)}")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies all sizes; the targets apply at 1"
    )
    options = parser.parse_args()
    if not set(options.names) <= set(MEASUREMENTS):
        parser.error(f"choose from {', '.join(MEASUREMENTS)}")
    if not options.scale > 0:
        parser.error("--scale must be positive")
    names = options.names or list(MEASUREMENTS)
    return sandbox.run("bench.backup", partial(_run, names, options.scale))


def _run(names: Sequence[str], scale: float, folder: Path) -> int:
    rows = list[Row]()
    try:
        with closing(Generator()) as generator, closing(Store()) as store:
            for name in names:
                with redirect_stdout(sys.stderr):
                    rows += _measure(name, Run(folder, store, generator, scale))
    finally:  # an interrupted run still reports what it has measured
        _report(rows)
    return int(any(row.verdict is Verdict.NOT_MET for row in rows))


def _measure(name: str, run: Run) -> Iterator[Row]:
    say(name)
    try:
        for row in MEASUREMENTS[name](run):
            say(f"  {row.what}: {row.measured}")
            yield row
    except (BenchFailed, OSError) as error:
        say(f"FAILED: {error}")
        yield Row(name, "failed", verdict=Verdict.NOT_MET)


def _report(rows: Sequence[Row]) -> None:
    lines = [["Measurement", "Result", "Target", ""], ["---"] * 4]
    for row in rows:
        lines.append([row.what, row.measured, row.target, row.verdict if row.target else ""])
    table = "\n".join(map(format_row, lines))
    print(table)
    path = ROOT / "bench" / "results" / time.strftime("backup-%Y%m%d-%H%M%S.md")
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"{table}\n", encoding="utf-8")
    print(f"Saved in {path}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
