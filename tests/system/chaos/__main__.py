"""Injects faults into real processes in namespaces: ``make chaos``.

Each round runs one kind of fault under load, on a new cluster made from deploy/compose.yaml. A line
is printed per round. The first round with a violation ends the command with exit code 1, and its
files are kept. The exit code is 2 if this machine can't run the tests.
"""

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

from tests.system.chaos.faults import FAULTS, NEEDS_CLOCKS, FaultContext
from tests.system.chaos.history import build_checker
from tests.system.chaos.run import ChaosRun
from tests.system.chaos.zone_faults import LAYOUTS, ZONE_FAULTS
from tests.system.namespaces.machine import (
    NamespaceError,
    check_requirements,
    enter_mount_namespace,
    find_faketime,
)
from tests.system.process.driver import RunOptions

_CLIENTS = 3
_CELLS = 12
_FINISH_SECONDS = 180.0
_STORE = "weed"
_FAULTS = FAULTS | {name: fault for name, (fault, _) in ZONE_FAULTS.items()}


@dataclass(frozen=True, slots=True)
class Row:
    """The printed result of a round."""

    fault: str
    layout: str
    seed: int
    is_connected: bool
    strikes: int
    operations: int
    programs: int
    invocations: int
    segments: int
    longest_seconds: float
    took_seconds: float

    def __str__(self) -> str:
        handlers = "connected" if self.is_connected else "at an address"
        return (
            f"{self.fault:17} {self.layout:6} seed {self.seed:<7} handlers {handlers:13}  "
            f"{self.strikes:3} strikes  "
            f"{self.operations:6} operations  {self.programs:5} programs  "
            f"{self.invocations:5} invocations  {self.segments:3} segments  "
            f"longest wait {self.longest_seconds:5.1f} s  "
            f"no violation, {self.took_seconds:.0f} s"
        )


def check_needs(faults: list[str]) -> None:
    """Checks that this machine can run the faults.

    Raises:
        NamespaceError: something is missing.
    """
    check_requirements()
    if shutil.which(_STORE, path=f"{Path(sys.executable).parent}:{os.environ['PATH']}") is None:
        raise NamespaceError("the object store is missing: pip install --group chaos")
    build_checker()
    if NEEDS_CLOCKS & set(faults):
        find_faketime()


def connects(fault: str, seed: int) -> bool:
    """Whether the handlers connect to the nodes in this round, as they do in every other one."""
    return (seed + list(_FAULTS).index(fault)) % 2 == 1


def plan_rounds(faults: list[str], layouts: list[str] | None) -> list[tuple[str, str]]:
    """Pairs each zone fault with those of its layouts that were asked for, by default all.

    Other faults run without zones, and are left out if particular layouts were asked for.
    """
    return [
        (fault, layout)
        for fault in faults
        for layout in (ZONE_FAULTS[fault][1] if fault in ZONE_FAULTS else [""])
        if not layouts or layout in layouts
    ]


async def play(folder: Path, fault: str, layout: str, seed: int, seconds: float) -> Row:
    """Runs one round and returns its result.

    Raises:
        AssertionError: with all violations.
    """
    started = time.monotonic()
    options = RunOptions(
        seed=seed, kills=0, clients=_CLIENTS, cells=_CELLS, finish_seconds=_FINISH_SECONDS
    )
    is_connected = connects(fault, seed)
    run = ChaosRun(folder, options, is_connected=is_connected, layout=layout)
    try:
        if fault in NEEDS_CLOCKS:
            for node in run.nodes:
                node.enable_clock()
        await run.start()
        context = FaultContext(run, seconds, folder)
        faults_started = time.monotonic()
        await run.load(lambda _: _FAULTS[fault](context))
        longest_seconds = max(run.history.waiting_times(faults_started), default=0.0)
        run.expect(
            longest_seconds <= context.wait_seconds_max,
            f"a call took {longest_seconds:.1f} s, although every node could reach a majority",
        )
        await run.verify()
    finally:
        run.close()
    if run.violations:
        raise AssertionError(
            f"{len(run.violations)} violations:\n" + "\n".join(run.violations[:30])
        )
    return Row(
        fault,
        layout,
        seed,
        is_connected,
        context.times,
        len(run.history.operations),
        run.statistics.programs,
        run.statistics.invocations,
        run.compared,
        longest_seconds,
        time.monotonic() - started,
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.chaos", description=__doc__)
    parser.add_argument("--fault", action="append", choices=_FAULTS, help="default: each")
    parser.add_argument("--zones", action="append", choices=LAYOUTS, help="default: each")
    parser.add_argument("--seconds", type=float, default=40.0, help="how long to repeat the fault")
    parser.add_argument("--seed", type=int, default=None, help="default: random")
    parser.add_argument("--rounds", type=int, default=1, help="per fault, with consecutive seeds")
    parser.add_argument("--keep", action="store_true", help="keep logs and ledgers of all rounds")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that containers are stopped
    faults: list[str] = arguments.fault or list(_FAULTS)
    if not (rounds := plan_rounds(faults, arguments.zones)):
        parser.error("none of these faults runs in these zones")
    seed = random.SystemRandom().randrange(100_000) if arguments.seed is None else arguments.seed
    try:
        check_needs([fault for fault, _ in rounds])
        enter_mount_namespace()
    except NamespaceError as error:
        print(f"chaos can't be run here: {error}", file=sys.stderr)
        return 2
    for number in range(arguments.rounds):
        for fault, layout in rounds:
            folder = Path(tempfile.mkdtemp(prefix=f"perdure-chaos-{fault}-{seed + number}-"))
            try:
                row = asyncio.run(play(folder, fault, layout, seed + number, arguments.seconds))
            except (Exception, ExceptionGroup):
                traceback.print_exc(file=sys.stdout)
                zones = f" ZONES={layout}" if layout else ""
                command = f"make chaos FAULT={fault}{zones} SEED={seed + number}"
                print(f"{fault} with seed {seed + number} FAILED; repeat with: {command}")
                print(f"files are in {folder}", flush=True)
                return 1
            print(row, flush=True)
            if not arguments.keep:
                shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
