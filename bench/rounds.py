"""The order of measurements: systems take turns, in another order each round."""

import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from collections.abc import Generator as Yields
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import TypeVar

import perdure
from bench import sandbox, workloads
from bench.floor import measure_floor
from bench.loadgen import Generator
from bench.machine import describe_machine
from bench.processes import ROOT, BenchFailed, SystemUnavailable
from bench.results import FLOORS, Results
from bench.systems import SYSTEMS
from bench.systems.restate_sdk import Reference, reference_version
from bench.workloads import Session

_FAILURES = (BenchFailed, OSError, ValueError, KeyError)
"""Exceptions that mean a failure of the system under load. Others are bugs of the benchmark."""
_FOLDERS = count()
T = TypeVar("T")


def say(text: str) -> None:
    print(f"[{time.strftime('%H:%M:%S')}] {text}", file=sys.stderr, flush=True)


def install_systems(names: list[str]) -> dict[str, str]:
    """Installs what the systems need. Returns those that can't run here, with the reasons."""
    missing: dict[str, str] = {}
    for name in names:
        try:
            SYSTEMS[name].install()
        except SystemUnavailable as reason:
            missing[name] = str(reason)
            say(f"SKIPPED {name}: {reason}")
    return missing


def describe_run(systems: list[str]) -> dict[str, str]:
    """Returns what a report says about the versions and the machine."""
    described = ["git", "describe", "--always", "--dirty"]
    commit = subprocess.run(described, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    has_reference = any(issubclass(SYSTEMS[name], Reference) for name in systems)
    return {
        "perdure": f"{perdure.__version__} ({commit or 'no commit'})",
        **({"Restate's server": reference_version()} if has_reference else {}),
        "machine": describe_machine(),
        "python": platform.python_version(),
        "date": time.strftime("%Y-%m-%d %H:%M"),
        "network": "private" if sandbox.is_inside() else "the machine's",
    }


class Rounds:
    """Runs the selected workloads and adds their figures to ``results``."""

    def __init__(
        self, results: Results, selected: Sequence[str], work: Path, save: Callable[[], object]
    ) -> None:
        self._save = save  # called after each round, so that an abort loses one at most
        self.results, self.sizes = results, results.sizes
        self._selected, self._work = selected, work
        self.generator = Generator()

    def close(self) -> None:
        self.generator.close()

    def shared(self) -> None:
        """Runs the workloads that can share one started system, and measures the lower bounds."""
        names = [name for name in ("start", *workloads.SHARED) if name in self._selected]
        if not names:
            return
        for run in range(self.sizes.runs):
            for name in _rotated(self.results.systems, run):
                if run >= SYSTEMS[name].runs_max or SYSTEMS[name].workloads.isdisjoint(names):
                    continue
                say(f"round {run + 1} of {self.sizes.runs}: {name}")
                self._shared_run(name, run, names)
            if not {"latency", "throughput"}.isdisjoint(self._selected):
                self._measure_lower_bounds(run)
            self._save()

    def dedicated(self) -> None:
        """Runs the workloads that need a system of their own: many sleeping invocations, kills
        and task queues."""
        for workload, action in workloads.DEDICATED.items():
            if workload not in self._selected:
                continue
            for run in range(self.sizes.runs_dedicated):
                for name in _rotated(self._one_of_each_kind(), run):
                    kind = SYSTEMS[name]
                    runs = self.sizes.runs_dedicated if kind.runs_max >= self.sizes.runs else 1
                    if workload not in kind.workloads or run >= runs:
                        continue
                    say(f"{workload}, round {run + 1} of {self.sizes.runs_dedicated}: {name}")
                    with self._session(name) as session, self._recorded(session, workload, run):
                        session.system.launch()
                        session.system.prepare()
                        action(session)
                self._save()

    def growth(self) -> None:
        """Fills all systems step by step, and measures them in turns at each size."""
        if "growth" not in self._selected:
            return
        sessions: list[Session] = []
        try:
            for name in self._one_of_each_kind():
                if "growth" not in SYSTEMS[name].workloads:
                    continue
                folder = self._new_folder(name)
                session = Session(SYSTEMS[name](folder), self.generator, self.sizes)
                sessions.append(session)
            running = [each for each in sessions if self._succeeds(each, "growth", _launch)]
            stored = 0
            for mark in self.sizes.growth:
                say(f"growth to {mark:,}")
                running = [
                    each for each in running if self._succeeds(each, "growth", _grow(stored, mark))
                ]
                stored = mark
                for run in range(self.sizes.runs):
                    for session in _rotated(running, run):
                        session.figures = {}
                        if self._succeeds(session, "growth", _probe(mark)):
                            self.results.add(session.system.name, run, session.figures)
        finally:
            for session in sessions:
                session.system.stop()
                shutil.rmtree(session.system.folder, ignore_errors=True)

    def _one_of_each_kind(self) -> list[str]:
        """Returns one system of each kind: these workloads cost the same in every SDK's
        language."""
        usual = [name for name in self.results.systems if not name.endswith(("-ts", "-sqlite"))]
        return usual or self.results.systems

    def _shared_run(self, name: str, run: int, names: list[str]) -> None:
        names = [each for each in names if each in SYSTEMS[name].workloads]
        with self._session(name) as session:
            with self._recorded(session, "start", run):
                workloads.run_start(session)
            if not session.figures:
                return  # it didn't start, so nothing else can be measured
            for workload in names:
                if workload != "start":
                    with self._recorded(session, workload, run):
                        workloads.SHARED[workload](session)
            for key, quantiles in session.samples.items():
                kept = self.results.samples.setdefault(name, {})
                kept.setdefault(key, []).append(quantiles)

    def _measure_lower_bounds(self, run: int) -> None:
        languages = {
            SYSTEMS[name].language
            for name in self.results.systems
            if "latency" in SYSTEMS[name].workloads
        }
        for language in sorted(languages):
            floor = FLOORS[language]
            folder = self._new_folder(floor)
            say(f"round {run + 1} of {self.sizes.runs}: {floor}")
            try:
                self.results.add(floor, run, measure_floor(language, self.sizes, folder))
            except _FAILURES as failure:
                self._record_failure(floor, "floor", failure)
            finally:
                shutil.rmtree(folder, ignore_errors=True)

    @contextmanager
    def _session(self, name: str) -> Yields[Session]:
        folder = self._new_folder(name)
        system = SYSTEMS[name](folder)
        try:
            yield Session(system, self.generator, self.sizes)
        finally:
            system.stop()
            shutil.rmtree(folder, ignore_errors=True)

    @contextmanager
    def _recorded(self, session: Session, workload: str, run: int) -> Yields[None]:
        """Adds the figures of a workload to the results. If it fails, adds the failure instead."""
        before = dict(session.figures)
        try:
            yield
        except _FAILURES as failure:
            session.figures = before
            self._record_failure(session.system.name, workload, failure)
        else:
            self.results.add(session.system.name, run, session.figures)

    def _succeeds(self, session: Session, workload: str, action: Callable[[Session], None]) -> bool:
        try:
            action(session)
        except _FAILURES as failure:
            self._record_failure(session.system.name, workload, failure)
            return False
        return True

    def _record_failure(self, name: str, workload: str, failure: Exception) -> None:
        text = f"{name}, {workload}: {type(failure).__name__}: {failure}".replace("\n", " ")
        self.results.failures.append(text[:600])
        say(f"FAILED {text[:2000]}")

    def _new_folder(self, name: str) -> Path:
        folder = self._work / f"{next(_FOLDERS)}-{name}"
        folder.mkdir(parents=True)
        return folder


def _rotated(items: Sequence[T], run: int) -> list[T]:
    """Returns the items rotated by ``run``, so that another system begins each round."""
    start = run % len(items) if items else 0
    return [*items[start:], *items[:start]]


def _launch(session: Session) -> None:
    session.system.launch()
    session.system.prepare()


def _grow(stored: int, mark: int) -> Callable[[Session], None]:
    def action(session: Session) -> None:
        workloads.fill(session, mark - stored)
        workloads.wait_idle(session.system)

    return action


def _probe(mark: int) -> Callable[[Session], None]:
    def action(session: Session) -> None:
        workloads.probe_growth(session, mark)

    return action
