"""Cuts the power of real file systems under perdure: ``make power``.

Each round runs one scenario on one file system, and prints a line. The totals follow at the end.
The exit code is 1 if a round fails, in which case its files are kept, and 2 if this machine can't
run the tests.
"""

import argparse
import asyncio
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.support.child_process import ROOT, ChildProcess
from tests.support.isolation import reset_inherited_state
from tests.support.polling import until
from tests.system.power.disks import FILE_SYSTEMS, missing_requirements
from tests.system.power.scenarios import COUNTS_FILE, EXIT_UNSUPPORTED, SCENARIOS


class Unsupported(Exception):
    """This machine can't run the tests."""


@dataclass(frozen=True, slots=True)
class Round:
    scenario: str
    file_system: str
    cuts: int
    seed: int

    @property
    def command(self) -> str:
        options = f"FS={self.file_system} CUTS={self.cuts} SEED={self.seed}"
        return f"make power SCENARIO={self.scenario} {options}"


def plan_rounds(arguments: argparse.Namespace, seed: int) -> list[Round]:
    rounds = []
    for name in arguments.scenario or SCENARIOS:
        defaults = SCENARIOS[name].cuts
        for file_system in arguments.file_system or defaults:
            cuts = arguments.cuts or defaults.get(file_system, min(defaults.values()))
            rounds.append(Round(name, file_system, cuts, seed))
    return rounds


async def play(round_: Round, *, keep: bool) -> Counter[str]:
    """Runs a round in a process of its own, prints the result, and returns its counts."""
    started = time.monotonic()
    folder = Path(tempfile.mkdtemp(prefix=f"perdure-power-{round_.scenario}-"))
    arguments = (folder, round_.scenario, round_.file_system, round_.cuts, round_.seed)
    command = [sys.executable, "-m", "tests.system.power.scenarios", *map(str, arguments)]
    process = ChildProcess(command, {}, folder / "round.log", ROOT)
    process.start()
    try:
        await until(lambda: not process.is_running, timeout=float("inf"))
    finally:
        if process.is_running:
            process.stop()
            shutil.rmtree(folder)
    code = process.exit_code()
    if code == EXIT_UNSUPPORTED:
        reason = process.log_path.read_text().strip()
        shutil.rmtree(folder)
        raise Unsupported(reason)
    title = f"{round_.scenario:20} {round_.file_system:14} {time.monotonic() - started:4.0f} s"
    if code:
        print(f"{title}  FAILED{process.log_tail(80)}")
        print(f"repeat with: {round_.command}\nfiles are in {folder}", flush=True)
        return Counter({"failed rounds": 1})
    counts = +Counter(json.loads((folder / COUNTS_FILE).read_text()))
    summary = ", ".join(f"{name}: {count}" for name, count in counts.items())
    print(f"{title}  passed  {summary}", flush=True)
    if keep:
        print(f"files are in {folder}", flush=True)
    else:
        shutil.rmtree(folder)
    return counts + Counter({"passed rounds": 1})


async def play_all(rounds: list[Round], jobs: int, *, keep: bool) -> Counter[str]:
    totals = Counter({"cuts of a node": 0, "cuts of a cluster": 0, "failed rounds": 0})
    waiting = iter(rounds)

    async def work() -> None:
        for round_ in waiting:
            totals.update(await play(round_, keep=keep))

    await asyncio.gather(*(work() for _ in range(jobs)))
    return totals


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.power", description=__doc__)
    parser.add_argument("--scenario", action="append", choices=SCENARIOS, help="default: each")
    parser.add_argument("--file-system", action="append", choices=FILE_SYSTEMS)
    parser.add_argument("--cuts", type=_positive, help="per round; default: depends on the round")
    parser.add_argument("--seed", type=int, help="default: random")
    parser.add_argument("--jobs", type=_positive, default=2, help="concurrent rounds")
    parser.add_argument("--keep", action="store_true", help="keep logs and images of all rounds")
    arguments = parser.parse_args()
    reset_inherited_state()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the rounds are stopped
    seed = random.SystemRandom().randrange(100_000) if arguments.seed is None else arguments.seed
    rounds = plan_rounds(arguments, seed)
    started = time.monotonic()
    try:
        if missing := missing_requirements(each.file_system for each in rounds):
            raise Unsupported(f"this is missing: {', '.join(missing)}")
        totals = asyncio.run(play_all(rounds, arguments.jobs, keep=arguments.keep))
    except Unsupported as error:
        print(f"the power tests can't be run here: {error}", file=sys.stderr)
        return EXIT_UNSUPPORTED
    print(f"\nseed {seed}, {time.monotonic() - started:.0f} s")
    for name, count in totals.items():
        print(f"{count:7} {name}")
    return 1 if totals["failed rounds"] else 0


def _positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


if __name__ == "__main__":
    sys.exit(main())
