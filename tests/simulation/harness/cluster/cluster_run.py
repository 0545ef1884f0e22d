"""Runs many seeds of simulated clusters: ``make sim-cluster SEEDS=20000``.

Several processes share the seeds. For each failure it prints the command that repeats the seed.
``--only SEED`` runs one and prints its plan. ``--shrink SEED`` searches for the fewest faults and
requests with which the seed still fails in the same way. With ``--permanent``, each seed ends with
a fault that isn't repaired, and the command prints the longest pause for each kind of fault.
"""

import argparse
import gc
import logging
import multiprocessing
import os
import re
import statistics
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from tests.simulation.harness.cluster.cluster_seed import (
    Setting,
    backup_setting_of,
    permanent_setting_of,
    plan_of,
    run_seed,
    setting_of,
)
from tests.simulation.harness.cluster.permanent_faults import KINDS
from tests.simulation.harness.cluster.simulated_cluster import Omissions

from perdure.core.structured_logging import configure

_CHUNK = 10
_PROGRESS_SECONDS = 30.0
_SCHEDULES = 4

Draw = Callable[[int], Setting]


@dataclass(frozen=True, slots=True)
class Failure:
    """A seed that failed."""

    seed: int
    what: str
    trace: str

    @property
    def sort(self) -> str:
        """The error without numbers and names, to compare failures."""
        return re.sub(r"[0-9a-f]{6,}|\d+", "#", self.what)[:60]


@dataclass(frozen=True, slots=True)
class Pause:
    """The longest call of a seed with a permanent fault."""

    kind: str
    seconds: float
    seed: int


@dataclass(frozen=True, slots=True)
class Done:
    """Results of a group of seeds."""

    seeds: int
    virtual_seconds: float
    happened: Counter[str]
    failures: list[Failure]
    pauses: list[Pause]


def main(arguments: list[str]) -> int:
    """Runs the command; the exit status is 1 if a seed failed."""
    options = _parse(arguments)
    logging.disable(logging.CRITICAL)
    gc.set_threshold(50_000, 20, 50)
    draw: Draw = backup_setting_of if options.backup else setting_of
    if options.permanent is not None:
        draw = partial(permanent_setting_of, kinds=options.permanent or KINDS)
    if options.only is not None:
        return _run_one(draw(options.only), Omissions(), schedule=0)
    if options.shrink is not None:
        return _shrink(draw(options.shrink))
    seeds = range(options.first, options.first + options.seeds)
    return _run(draw, seeds, options.jobs, options.minutes)


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.harness.cluster.cluster_run", description=__doc__
    )
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    parser.add_argument("--minutes", type=float, default=1e9, help="start no seeds after this time")
    parser.add_argument("--only", type=int, help="run one and print its plan")
    parser.add_argument("--shrink", type=int, help="reduce the failure of one seed")
    parser.add_argument("--permanent", nargs="*", choices=KINDS, help="default: all kinds")
    parser.add_argument("--backup", action="store_true", help="back up and restore the clusters")
    return parser.parse_args(arguments)


# --- Many -----------------------------------------------------------------------------------------


def _run(draw: Draw, seeds: range, jobs: int, minutes: float) -> int:
    began = output = time.monotonic()
    result, virtual, happened, failures = 0, 0.0, Counter[str](), list[Failure]()
    pauses: list[Pause] = []
    for done in _portions(draw, seeds, jobs, began + 60 * minutes):
        result += done.seeds
        virtual += done.virtual_seconds
        happened += done.happened
        failures += done.failures
        pauses += done.pauses
        for failure in done.failures:
            _print(f"FAILED  {failure.what}\n{failure.trace}", *_how_to_repeat(draw(failure.seed)))
        if time.monotonic() - output > _PROGRESS_SECONDS:
            output = time.monotonic()
            _print(_progress(result, len(seeds), virtual, len(failures), output - began))
    _print(_progress(result, len(seeds), virtual, len(failures), time.monotonic() - began))
    _print("what happened: " + ", ".join(f"{what} {n}" for what, n in sorted(happened.items())))
    _print(*_summarize_pauses(pauses))
    if failures:
        _print(f"failed: {sorted(failure.seed for failure in failures)}")
    return 1 if failures else 0


def _portions(draw: Draw, seeds: range, jobs: int, until: float) -> Iterator[Done]:
    chunks = [seeds[start : start + _CHUNK] for start in range(0, len(seeds), _CHUNK)]
    if jobs == 1:
        for chunk in chunks:
            if time.monotonic() > until:
                return
            yield _run_seeds(draw, chunk)
        return
    with multiprocessing.get_context("fork").Pool(jobs, gc.freeze, maxtasksperchild=50) as pool:
        for done in pool.imap_unordered(partial(_run_seeds, draw), chunks):
            yield done
            if time.monotonic() > until:
                pool.terminate()
                return


def _run_seeds(draw: Draw, seeds: range) -> Done:
    virtual, happened, failures = 0.0, Counter[str](), list[Failure]()
    pauses: list[Pause] = []
    for seed in seeds:
        setting = draw(seed)
        try:
            result = run_seed(setting)
        except KeyboardInterrupt:
            raise
        except BaseException as failure:
            failures.append(_failure(seed, failure))
        else:
            virtual += result.seconds
            happened += result.happened
            if setting.permanent_fault:
                pauses.append(Pause(setting.permanent_fault, result.pause_seconds, seed))
    return Done(len(seeds), virtual, happened, failures, pauses)


def _summarize_pauses(pauses: list[Pause]) -> Iterator[str]:
    for kind in KINDS:
        if of_kind := [pause for pause in pauses if pause.kind == kind]:
            longest = max(of_kind, key=lambda pause: pause.seconds)
            median = statistics.median(pause.seconds for pause in of_kind)
            yield (
                f"{kind:17} longest pause {longest.seconds:4.1f} s (seed {longest.seed}), "
                f"median {median:.1f} s, {len(of_kind)} seeds passed"
            )


def _failure(seed: int, failure: BaseException) -> Failure:
    while isinstance(failure, BaseExceptionGroup):
        group = failure
        failure = group.exceptions[0]
    trace = "".join(traceback.format_exception(failure)[-12:])
    return Failure(seed, f"{type(failure).__name__}: {failure}"[:300], trace)


def _how_to_repeat(setting: Setting) -> tuple[str, str]:
    command = f"PYTHONHASHSEED=0 {sys.executable} -m tests.simulation.harness.cluster.cluster_run"
    if setting.permanent_fault:
        command += f" --permanent {setting.permanent_fault}"
    if setting.has_backup:
        command += " --backup"
    seed = setting.seed
    return f"repeat: {command} --only {seed}", f"shrink: {command} --shrink {seed}"


def _progress(result: int, of: int, virtual: float, failed: int, seconds: float) -> str:
    rate = 60 * result / seconds if seconds else 0.0
    return (
        f"{result} of {of} seeds, {failed} failed, {rate:.0f} seeds a minute; "
        f"{virtual / 3600:.1f} virtual hours in {seconds / 60:.1f} minutes"
    )


def _print(*lines: str) -> None:
    for line in lines:
        print(line, flush=True)


# --- One ------------------------------------------------------------------------------------------


def _run_one(setting: Setting, omissions: Omissions, schedule: int) -> int:
    logging.disable(logging.NOTSET)
    configure(os.environ.get("SIM_LOG", "ERROR"), "compact")
    _print(f"seed {setting.seed}: {setting.shape}; kinds {', '.join(sorted(set(setting.kinds)))}")
    _print(f"limits {'drawn' if setting.has_drawn_limits else 'as they are'}")
    for number, fault in enumerate(plan_of(setting)):
        if number not in omissions.faults:
            _print(f"{number:3} {fault}")
    try:
        result = run_seed(setting, omissions, schedule)
    except KeyboardInterrupt:
        raise
    except BaseException as failure:
        traceback.print_exception(failure)
        return 1
    _print(f"{result.requests} requests, {result.seconds:.1f} virtual seconds: kept")
    return 0


def _shrink(setting: Setting) -> int:
    found = _fails(setting, Omissions(), range(1))
    if found is None:
        _print(f"seed {setting.seed} doesn't fail")
        return 0
    failure, schedule = found
    _print(failure.what)
    omissions = Omissions()
    for kind, count in (("faults", setting.faults), ("requests", 8)):
        omissions, schedule = _leave_out(setting, omissions, schedule, failure, kind, count)
    kept = [number for number in range(setting.faults) if number not in omissions.faults]
    _print(f"faults that are needed: {kept}; on schedule {schedule}")
    return _run_one(setting, omissions, schedule)


def _leave_out(
    setting: Setting, omissions: Omissions, schedule: int, failure: Failure, kind: str, count: int
) -> tuple[Omissions, int]:
    """Removes faults or requests, in smaller and smaller groups, while the seed still fails."""
    size = max(1, count // 2)
    while size:
        for first in range(0, count, size):
            more = frozenset(range(first, min(first + size, count)))
            faults, requests = omissions.faults, omissions.requests
            if kind == "faults":
                tried = Omissions(faults=faults | more, requests=requests)
            else:
                tried = Omissions(faults=faults, requests=requests | more)
            if tried == omissions:
                continue
            found = _fails(setting, tried, range(_SCHEDULES))
            if found is not None and found[0].sort == failure.sort:
                omissions, schedule = tried, found[1]
        size //= 2
    return omissions, schedule


def _fails(setting: Setting, omissions: Omissions, schedules: range) -> tuple[Failure, int] | None:
    for schedule in schedules:
        try:
            run_seed(setting, omissions, schedule)
        except KeyboardInterrupt:
            raise
        except BaseException as failure:
            return _failure(setting.seed, failure), schedule
    return None


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
