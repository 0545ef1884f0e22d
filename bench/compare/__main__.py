"""``python -m bench.compare``: compares perdure with Restate's server, and judges the targets.

The systems take turns in short rounds, on this machine's disk and on a modelled cloud volume. Each
ratio comes with its confidence interval. The exit code is 1 if a target is not met.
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
_VOLUME = "The cloud volume"
_MISSING = "missing.json"


def main() -> int:
    options = _parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that clean-up code runs
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if options.rejudge:
        return _write(report.read_figures(PUBLISHED_FIGURES), PUBLISHED_FIGURES, PUBLISHED_TARGETS)
    if sandbox.is_inside():
        return _run(options, Path(sandbox.work_folder()))
    missing = install_systems([*SERVERS, *(queue.name for queue in QUEUES)])
    with tempfile.TemporaryDirectory(prefix="bench-") as work, ExitStack() as stack:
        try:
            device.check_available()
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
        "--publish", action="store_true", help="replace the published figures and targets"
    )
    parser.add_argument(
        "--rejudge",
        action="store_true",
        help="judge the published figures again after a change to the targets, without measuring",
    )
    return parser.parse_args()


def _run(options: argparse.Namespace, work: Path) -> int:
    missing = json.loads((work / _MISSING).read_text())
    systems = [name for name in SERVERS if name not in missing]
    sizes = replace(SIZES, runs=options.rounds)
    results = Results(describe_run(systems), sizes, systems, missing=missing)
    folder = report.make_folder()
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
    if results.sizes.runs < ROUNDS_MIN:
        print(f"With fewer than {ROUNDS_MIN} rounds, the intervals are only the rounds' ranges.")
    for name, reason in results.missing.items():
        print(f"{name} was not measured: {reason}")
    print(f"The figures of each round are in {figures}")
    return int(any(target.verdict is Verdict.NOT_MET for target in list_targets(results)))


if __name__ == "__main__":
    sys.exit(main())
