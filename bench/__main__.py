"""``python -m bench``: compares perdure with similar systems on this machine.

Writes a report in Markdown, charts and JSON. Ratios compare only figures of the same run, because
the machine's speed changes between runs.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from bench import report, sandbox
from bench.processes import ROOT, SystemUnavailable
from bench.profile import profile
from bench.results import Results
from bench.rounds import Rounds, describe_run, install_systems, say
from bench.sizes import FULL, QUICK, Sizes
from bench.systems import SYSTEMS
from bench.systems.restate_sdk import Reference
from bench.volume.device import check_available
from bench.workloads import WORKLOADS

_VOLUME = "volume"
_OUTSIDE = "outside.json"
"""In the work folder: the fields of ``Results`` that are known before the sandbox is entered."""


def main() -> int:
    options = _parse()
    signal.signal(signal.SIGTERM, _on_terminate)  # exits through the code that ends the children
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each start compiles modules again
    if options.profile:
        print(profile())
        return 0
    if sandbox.is_inside():
        return _inside(options, Path(sandbox.work_folder()))
    missing = install_systems(_systems(options))
    failures = list[str]()
    volume = _measure_volume(options, missing, failures) if _VOLUME in options.only else ""
    with tempfile.TemporaryDirectory(prefix="bench-") as work:
        outside = {"missing": missing, "failures": failures, "volume": volume}
        Path(work, _OUTSIDE).write_text(json.dumps(outside))
        if sandbox.can_isolate():
            return sandbox.enter(sys.argv[1:], work)
        say("runs in the machine's network and process namespaces: only root can create others")
        return _inside(options, Path(work))


def _on_terminate(number: int, frame: object) -> None:
    sys.exit(128 + number)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one small run, under two minutes")
    parser.add_argument(
        "--full", action="store_true", help="as many runs of sleep and kill as of the rest"
    )
    parser.add_argument("--million", action="store_true", help="grow to a million invocations")
    parser.add_argument("--only", nargs="+", choices=[*WORKLOADS, _VOLUME])
    parser.add_argument("--systems", nargs="+", choices=list(SYSTEMS))
    parser.add_argument("--runs", type=int, help="number of runs")
    parser.add_argument(
        "--profile", action="store_true", help="print perdure's five most expensive functions"
    )
    options = parser.parse_args()
    # The volume has its own set of systems, so choosing systems leaves it out.
    options.only = options.only or [*WORKLOADS, *([] if options.systems else [_VOLUME])]
    return options


def _systems(options: argparse.Namespace) -> list[str]:
    if options.only == [_VOLUME]:
        return ["reference"]
    usual = ["perdure", "reference"] if options.quick else list(SYSTEMS)
    return options.systems or usual


def _measure_volume(
    options: argparse.Namespace, missing: dict[str, str], failures: list[str]
) -> str:
    """Returns the report of ``bench.volume``, which has its own sandbox, or records why not."""
    try:
        check_available()
        Reference.install()
    except SystemUnavailable as reason:
        missing["The cloud volume"] = str(reason)
        say(f"SKIPPED the cloud volume: {reason}")
        return ""
    command = [sys.executable, "-m", "bench.volume"]
    command += ["--quick", "servers"] if options.quick else []
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as child:
        try:
            text = child.communicate()[0]
        except SystemExit:  # Unlike Ctrl-C, SIGTERM reaches only this process.
            child.terminate()
            raise
    if child.returncode:
        failures.append(f"the cloud volume: exit code {child.returncode}")
    return text


def _sizes(options: argparse.Namespace) -> Sizes:
    sizes = QUICK if options.quick else FULL
    if options.full:
        sizes = replace(sizes, runs_dedicated=sizes.runs)
    if options.runs:
        sizes = replace(sizes, runs=options.runs, runs_dedicated=options.runs)
    if options.million:
        sizes = replace(sizes, growth=(*sizes.growth, 1_000_000))
    return sizes


def _inside(options: argparse.Namespace, work: Path) -> int:
    outside = json.loads((work / _OUTSIDE).read_text())
    systems = [name for name in _systems(options) if name not in outside["missing"]]
    results = Results(describe_run(systems), _sizes(options), systems, **outside)
    folder = report.make_folder()
    rounds = Rounds(results, options.only, work, lambda: report.write(results, folder))
    started = time.perf_counter()
    try:
        rounds.shared()
        rounds.dedicated()
        rounds.growth()
    except KeyboardInterrupt:
        results.failures.append("interrupted: later measurements are missing")
    finally:
        rounds.close()
        minutes = (time.perf_counter() - started) / 60
        results.about["took"] = f"{minutes:.1f} minutes"
        text = report.write(results, folder)
        print(f"{text}\n{folder / 'results.md'}")
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
