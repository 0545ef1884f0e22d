"""``python -m bench.ratios``: measures what features cost, each relative to a baseline.

Prints a Markdown table, and progress to standard error. The exit code is 1 if a measurement fails
or misses its target.
"""

import argparse
import os
import sys
from contextlib import closing, redirect_stdout
from functools import partial
from pathlib import Path

from bench import sandbox
from bench.intervals import Verdict
from bench.loadgen import Generator
from bench.processes import BenchFailed, SystemUnavailable
from bench.ratios import calls, retries, sends, storage, tasks, timers, whole_tables
from bench.ratios.rows import Measurement, Row, Run, format_table
from bench.rounds import say
from bench.shapes.node import Nodes
from bench.systems.program import Program
from bench.systems.queues import QUEUES
from perdure import TerminalError, Unreachable

MEASUREMENTS: dict[str, Measurement] = {
    "keys": storage.measure_keys,
    "tables": storage.measure_tables,
    "whole-tables": whole_tables.measure_whole_tables,
    "timers": timers.measure_timers,
    "bulk": tasks.measure_bulk,
    "queues": tasks.measure_queues,
    "sends": sends.measure_sends,
    "process": calls.measure_process,
    "models": calls.measure_models,
    "gather": calls.measure_gather,
    "django": tasks.measure_django,
    "tracing": calls.measure_tracing,
    "hot-key": calls.measure_hot_key,
    "plain": calls.measure_plain,
    "continue": retries.measure_continue,
}


def main() -> int:
    options = _parse()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if not sandbox.is_inside():
        try:
            for kind in QUEUES if {"queues", "sends"} & set(options.names) else (Program,):
                kind.install()
        except SystemUnavailable as reason:
            sys.exit(f"{reason}. Install it, or leave out `queues` and `sends`")
    return sandbox.run("bench.ratios", partial(_run, options))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.ratios", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(MEASUREMENTS)}")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="multiplies all sizes; the targets apply at 1"
    )
    options = parser.parse_args()
    options.names = options.names or list(MEASUREMENTS)
    if not set(options.names) <= set(MEASUREMENTS):
        parser.error(f"choose from {', '.join(MEASUREMENTS)}")
    if not options.scale > 0:
        parser.error("--scale must be positive")
    return options


def _run(options: argparse.Namespace, folder: Path) -> int:
    rows, failed = list[Row](), list[str]()
    try:
        with closing(Generator()) as generator, redirect_stdout(sys.stderr):
            run = Run(Nodes(folder, generator, Program, None), options.scale)
            for name in options.names:
                say(name)
                try:
                    for row in MEASUREMENTS[name](run):
                        say(f"  {row.what}: {row.format_ratio()}")
                        rows.append(row)
                except (BenchFailed, OSError, TerminalError, Unreachable) as error:
                    say(f"FAILED: {error}")
                    failed.append(name)
    finally:  # an interrupted run still prints what it has measured
        print(format_table(rows))
    if failed:
        print(f"\nFailed: {', '.join(failed)}")
    return int(bool(failed) or any(row.verdict is Verdict.NOT_MET for row in rows))


if __name__ == "__main__":
    sys.exit(main())
