"""``python -m bench.compare``: compares perdure with Restate's server, and judges the targets.

The systems take turns in short rounds, on this machine's disk and on a modelled cloud volume. Each
ratio comes with its confidence interval. The servers are compared when they are empty, and again
when they are full of workflows. The exit code is 1 if a target is not met.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from bench import report, sandbox
from bench.compare import pages
from bench.compare.full_nodes import FULL_SERVERS, measure_rounds
from bench.compare.targets import list_targets
from bench.compare.turns import SERVERS, SIZES, list_turns
from bench.intervals import ROUNDS_MIN, Verdict
from bench.loadgen import Generator
from bench.processes import ROOT, SystemUnavailable
from bench.results import Results
from bench.rounds import describe_run, install_systems, say
from bench.systems.queues import QUEUES
from bench.volume import device

PUBLISHED_FIGURES = report.PUBLISHED / "comparison.json"
PUBLISHED_TARGETS = ROOT / "bench" / "targets.md"
"""Targets are for contributors, so they are published outside the manual."""
PUBLISHED_FULL_NODES = report.PUBLISHED / "full-nodes.json"
PUBLISHED_PAGE = ROOT / "docs" / "benchmarks.md"
_VOLUME = "The cloud volume"
_MISSING = "missing.json"


def main() -> int:
    options = _parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that clean-up code runs
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if options.rejudge:
        empty, full = map(report.read_figures, (PUBLISHED_FIGURES, PUBLISHED_FULL_NODES))
        _publish_full(full)
        print(pages.format_readme(empty, full), end="\n\n")
        return _write(empty, PUBLISHED_FIGURES, PUBLISHED_TARGETS)
    if sandbox.is_inside():
        return _run(options, Path(sandbox.work_folder()))
    every_system = [*SERVERS, *(queue.name for queue in QUEUES)]
    missing = install_systems(list(FULL_SERVERS) if options.only == "full" else every_system)
    with tempfile.TemporaryDirectory(prefix="bench-") as work, ExitStack() as stack:
        try:
            device.check_available()
            for _ in FULL_SERVERS:
                stack.enter_context(device.loop_device(Path(work)))
        except SystemUnavailable as reason:
            missing[_VOLUME] = str(reason)
            say(f"SKIPPED the cloud volume: {reason}")
        Path(work, _MISSING).write_text(json.dumps(missing))
        if sandbox.can_isolate():
            return sandbox.enter(sys.argv[1:], work, "bench.compare")
        return _run(options, Path(work))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__)
    parser.add_argument(
        "--rounds", type=int, default=SIZES.runs, help=f"at least {ROUNDS_MIN} for 95%% intervals"
    )
    parser.add_argument(
        "--only", choices=("empty", "full"), help="compare only empty servers, or only full ones"
    )
    parser.add_argument(
        "--stored",
        type=int,
        default=1_000_000,
        help="the number of workflows in a full server (default: %(default)s)",
    )
    parser.add_argument(
        "--fill-minutes",
        type=float,
        default=30,
        help="store fewer if filling Restate's server takes longer (default: %(default)s)",
    )
    parser.add_argument(
        "--publish",
        action="store_true",
        help="replace the published figures that this run measures",
    )
    parser.add_argument(
        "--rejudge",
        action="store_true",
        help="rewrite the verdicts, and print every table, from the published figures",
    )
    options = parser.parse_args()
    if options.stored < 1 or options.rounds < 1:
        parser.error("--stored and --rounds must be at least 1")
    return options


def _run(options: argparse.Namespace, work: Path) -> int:
    missing = json.loads((work / _MISSING).read_text())
    folder = report.make_folder()
    code = 0 if options.only == "full" else _compare_empty(options, missing, work, folder)
    if options.only == "empty":
        return code
    if reasons := [missing[name] for name in (_VOLUME, *FULL_SERVERS) if name in missing]:
        say(f"SKIPPED the full servers: {reasons[0]}")
        return 1 if options.only else code
    _compare_full(options, work, folder)
    return code


def _compare_full(options: argparse.Namespace, work: Path, folder: Path) -> None:
    systems = list(FULL_SERVERS)
    results = Results(describe_run(systems), replace(SIZES, runs=options.rounds), systems)
    figures = folder / PUBLISHED_FULL_NODES.name
    started = time.monotonic()
    with closing(Generator()) as generator:
        for _ in measure_rounds(
            results, options.stored, options.fill_minutes * 60, work, generator
        ):
            results.about["took"] = f"{(time.monotonic() - started) / 60:.1f} minutes"
            report.write_figures(results, figures)  # so that a failure loses one round at most
    if options.publish:
        _publish_full(results)
    print(pages.format_full_nodes(results), end="")
    _print_notes(results, figures)


def _publish_full(results: Results) -> None:
    report.write_figures(results, PUBLISHED_FULL_NODES)
    PUBLISHED_PAGE.write_text(pages.replace_full_nodes(PUBLISHED_PAGE.read_text(), results))


def _compare_empty(
    options: argparse.Namespace, missing: dict[str, str], work: Path, folder: Path
) -> int:
    systems = [name for name in SERVERS if name not in missing]
    sizes = replace(SIZES, runs=options.rounds)
    results = Results(describe_run(systems), sizes, systems, missing=missing)
    figures = folder / PUBLISHED_FIGURES.name
    started = time.monotonic()
    with closing(Generator()) as generator:
        for number in range(options.rounds):
            for turn in list_turns(number, has_volume=_VOLUME not in missing):
                if turn.system not in missing:
                    say(f"round {number + 1} of {options.rounds}: {turn.name}")
                    results.add(turn.name, number, turn.measure(work, generator))
            results.about["took"] = f"{(time.monotonic() - started) / 60:.1f} minutes"
            report.write_figures(results, figures)  # so that a failure loses one round at most
    if options.publish:
        return _write(results, PUBLISHED_FIGURES, PUBLISHED_TARGETS)
    return _write(results, figures, folder / PUBLISHED_TARGETS.name)


def _write(results: Results, figures: Path, targets: Path) -> int:
    report.write_figures(results, figures)
    targets.write_text(pages.format_targets(results))
    formats = (pages.format_headline, pages.format_details, pages.format_typescript)
    print(*(each(results) for each in formats), targets.read_text(), sep="\n\n")
    _print_notes(results, figures)
    return int(any(target.verdict is Verdict.NOT_MET for target in list_targets(results)))


def _print_notes(results: Results, figures: Path) -> None:
    if results.sizes.runs < ROUNDS_MIN:
        print(f"With fewer than {ROUNDS_MIN} rounds, the intervals are only the rounds' ranges.")
    for name, reason in results.missing.items():
        print(f"{name} was not measured: {reason}")
    print(f"The figures of each round are in {figures}")


if __name__ == "__main__":
    sys.exit(main())
