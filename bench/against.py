"""``python -m bench.against COMMIT cpu|rate|start``: compares the working tree with a commit.

``cpu`` measures the CPU time per call of ``perdure up``: the server and one worker that uses
perdure's SDK. ``rate`` measures its throughput for three-step calls and for a gather of 100 calls,
and needs a quiet machine. ``start`` measures the time from starting the process to the first
result.

Both sides use the same interpreter, libraries and handlers, and alternate in short turns. Every
pair gets new processes, because two processes running the same code can differ by a percent or two
for their whole lifetime. Each result is the median change across pairs, with its 95 % confidence
interval. Use more pairs if the interval is too wide.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import mean, median

from bench.intervals import estimate_median
from bench.loadgen import Generator, Load, Outcome
from bench.paired_turns import format_change
from bench.processes import ROOT, BenchFailed, Process
from bench.systems.base import System
from bench.systems.restate_sdk import PerdurePlain, PerdureUp, write_bytecode

Figures = dict[str, float]
"""Measurements by name, in milliseconds or in calls per second."""

_NS_PER_MS = 1e6
_WARM_UP_CALLS = 500
_GATHERED_CALLS = 100


class _Up(PerdureUp):
    """``perdure up`` from a given checkout, with one worker."""

    def __init__(self, folder: Path, checkout: Path) -> None:
        super().__init__(folder)
        self.environment = import_from(checkout)

    def command(self) -> tuple[list[str], dict[str, str]]:
        command, env = super().command()
        return [*command, "--processes", "1"], env


class _Server(PerdurePlain):
    """``perdure server`` from a given checkout. Its service runs from the working tree."""

    def __init__(self, folder: Path, checkout: Path) -> None:
        super().__init__(folder)
        self._checkout = checkout

    def command(self) -> tuple[list[str], dict[str, str]]:
        command, env = super().command()
        return command, env | import_from(self._checkout)


def main() -> None:
    options = _parse()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Otherwise every start compiles the modules.
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-against-")))
        checkouts = [export_commit(options.commit, work / "commit"), ROOT]
        for checkout in checkouts:
            check_imports(checkout)
            write_bytecode(checkout)
        measure: Callable[[Sequence[Path]], list[Figures]] = _measure_starts
        if options.measure != "start":
            under_load = _measure_cpu if options.measure == "cpu" else _measure_rates
            measure = partial(under_load, stack.enter_context(closing(Generator())), options)
        pairs = []
        for number in range(options.pairs):
            direction = -1 if number % 2 else 1
            pairs.append(measure(checkouts[::direction])[::direction])
            print(f"pair {number + 1} of {options.pairs}", file=sys.stderr, flush=True)
    print(f"{options.commit} → working tree, {options.pairs} pairs:")
    unit = "calls/s" if options.measure == "rate" else "ms"
    for name in pairs[0][0]:
        before, after = (median(pair[side][name] for pair in pairs) for side in (0, 1))
        change = estimate_median([new[name] / old[name] - 1 for old, new in pairs])
        print(f"{name:<44}{before:9.3f} → {after:9.3f} {unit}  {format_change(change)}")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.against", description=__doc__)
    parser.add_argument("commit", help="the commit to compare with")
    parser.add_argument("measure", choices=("cpu", "rate", "start"))
    parser.add_argument("--pairs", type=int, default=30)
    parser.add_argument(
        "--steps", type=int, nargs="+", default=[0, 3], help="steps per call, for cpu"
    )
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--turns", type=int, default=10, help="turns per process and workload")
    parser.add_argument("--calls", type=int, default=250, help="calls per turn")
    return parser.parse_args()


def export_commit(commit: str, folder: Path) -> Path:
    folder.mkdir()
    archive = subprocess.run(
        ["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE
    )
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder


def import_from(checkout: Path) -> dict[str, str]:
    """Returns the environment variables that make Python import perdure from a checkout."""
    return {"PYTHONPATH": str(checkout / "src")}


def check_imports(checkout: Path) -> None:
    """Guards against comparing the installed package with itself."""
    command = [sys.executable, "-c", "import perdure.core; print(perdure.core.__file__)"]
    environment = {**os.environ, **import_from(checkout)}
    found = subprocess.check_output(command, cwd=ROOT, env=environment, text=True).strip()
    if not Path(found).is_relative_to(checkout):
        raise BenchFailed(f"perdure was imported from {found} instead of {checkout}")


def _new_system(stack: ExitStack, kind: type[_Up | _Server], checkout: Path) -> _Up | _Server:
    system = kind(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))), checkout)
    stack.callback(system.stop)
    return system


def _measure_cpu(
    generator: Generator, options: argparse.Namespace, checkouts: Sequence[Path]
) -> list[Figures]:
    """Gives each checkout the same number of calls, and returns its CPU time per call."""

    def drive(system: System, steps: int, calls: int) -> None:
        _drive(generator, Load(system.port, "/Bench/steps", b"%d" % steps, calls, options.clients))

    figures: list[Figures] = [{} for _ in checkouts]
    with ExitStack() as stack:
        systems = [_launch(stack, checkout) for checkout in checkouts]
        for steps in options.steps:
            for system in systems:
                drive(system, steps, _WARM_UP_CALLS)
            before = [_cpu_ms(system.measured[0]) for system in systems]
            for system in _take_turns(systems, options.turns):
                drive(system, steps, options.calls)
            for system, start, found in zip(systems, before, figures, strict=True):
                for part, total in _cpu_ms(system.measured[0]).items():
                    per_call = (total - start[part]) / (options.turns * options.calls)
                    found[f"CPU per call, {steps} steps, {part}"] = per_call
    return figures


def _measure_rates(
    generator: Generator, options: argparse.Namespace, checkouts: Sequence[Path]
) -> list[Figures]:
    """Gives each checkout the same number of calls, and returns its calls per second."""
    gathers = max(options.calls // _GATHERED_CALLS, 1)
    loads = {
        "three steps": Load(0, "/Bench/steps", b"3", options.calls, options.clients),
        f"a gather of {_GATHERED_CALLS} calls": Load(
            0, "/Bench/fan", b"%d" % _GATHERED_CALLS, gathers, 1
        ),
    }
    figures: list[Figures] = [{} for _ in checkouts]
    with ExitStack() as stack:
        systems = [_launch(stack, checkout) for checkout in checkouts]
        for name, load in loads.items():
            turns: dict[System, list[float]] = {system: [] for system in systems}
            for system in _take_turns(systems, 1 + options.turns):
                turns[system].append(_drive(generator, load._replace(port=system.port)).seconds)
            for (_warm_up, *seconds), rates in zip(turns.values(), figures, strict=True):
                rates[f"throughput, {name}"] = load.requests / mean(seconds)
    return figures


def _launch(stack: ExitStack, checkout: Path) -> System:
    system = _new_system(stack, _Up, checkout)
    system.launch()
    system.prepare()
    return system


def _drive(generator: Generator, load: Load) -> Outcome:
    outcome = generator.drive(load)
    if outcome.failures:
        raise BenchFailed(f"{outcome.failures} requests failed: {outcome.statuses}")
    return outcome


def _take_turns(systems: Sequence[System], turns: int) -> Iterator[System]:
    """Yields A B B A A B and so on, which cancels out drift in the machine's speed."""
    for turn in range(turns):
        yield from reversed(systems) if turn % 2 else systems


def _cpu_ms(process: Process) -> Figures:
    server, worker = process.cpu_ns() / _NS_PER_MS, process.children_cpu_ns() / _NS_PER_MS
    return {"server": server, "worker": worker, "total": server + worker}


def _measure_starts(checkouts: Sequence[Path]) -> list[Figures]:
    """Times the first result with a new data directory, and again after a clean shutdown."""
    figures: list[Figures] = [{} for _ in checkouts]
    for command, kind in (("perdure server", _Server), ("perdure up", _Up)):
        with ExitStack() as stack:
            systems = [_new_system(stack, kind, checkout) for checkout in checkouts]
            for case in ("first start", "restart"):
                for system, found in zip(systems, figures, strict=True):
                    process = system.spawn()  # Waiting for a health check would delay the call.
                    if case == "first start" and kind is _Server:
                        system.prepare()
                    found[f"first result, {command}, {case}"] = system.wait_first_result() * 1e3
                    process.check_owner(system.port)
                    system.shut_down()
    return figures


if __name__ == "__main__":
    main()
