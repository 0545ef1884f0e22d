"""Runs long steps while workers and nodes fail: ``make chaos-workers``.

A run with violations exits with code 1 and keeps its files. The exit code is 2 if this machine
can't run the scenario.
"""

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

from tests.system.chaos.workers.checks import check
from tests.system.chaos.workers.faults import FAULTS, UPGRADE, inject
from tests.system.chaos.workers.history import History
from tests.system.chaos.workers.run import WorkersRun
from tests.system.namespaces.machine import (
    NamespaceError,
    check_requirements,
    enter_mount_namespace,
)


async def play(folder: Path, seed: int, faults: list[str], seconds: float) -> History:
    run = WorkersRun(folder, seed, is_old=UPGRADE in faults)
    try:
        await run.start()
        await run.load(partial(inject, run, faults, seconds))
    finally:
        run.machine.close()
    return run.history


def report(history: History) -> bool:
    """Prints the result of a run, and returns whether it passed."""
    verdict = check(history)
    print(f"{len(history.jobs)} jobs")
    print("executions:", _listed(Counter(each.kind for each in history.executions)))
    print("faults:", _listed(Counter(fault.name for fault in history.faults)))
    print("allowed overlaps:", _listed(verdict.allowed))
    print(f"{len(verdict.violations)} violations", *verdict.violations, sep="\n")
    return not verdict.violations


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.chaos.workers", description=__doc__
    )
    parser.add_argument("--fault", action="append", choices=FAULTS, help="default: all")
    parser.add_argument("--seconds", type=float, default=150.0, help="how long to inject faults")
    parser.add_argument("--seed", type=int, default=random.randrange(100_000))
    parser.add_argument("--keep", action="store_true", help="keep the files even if the run passes")
    arguments = parser.parse_args()
    try:
        check_requirements()
        enter_mount_namespace()
    except NamespaceError as error:
        print(f"chaos can't be run here: {error}", file=sys.stderr)
        return 2
    folder = Path(tempfile.mkdtemp(prefix=f"perdure-chaos-{arguments.seed}-"))
    print(f"seed {arguments.seed}, files in {folder}", flush=True)
    faults = arguments.fault or list(FAULTS)
    try:
        has_passed = report(asyncio.run(play(folder, arguments.seed, faults, arguments.seconds)))
    except Exception:
        traceback.print_exc(file=sys.stdout)
        return 1
    if has_passed and not arguments.keep:
        shutil.rmtree(folder)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
