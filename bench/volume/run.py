"""What the parts share: servers that each have a volume, and loads that must not fail."""

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, TypeVar

from bench.against import check_imports, export_commit, import_from
from bench.loadgen import Generator, Load, Outcome
from bench.processes import ROOT, BenchFailed
from bench.systems.base import System
from bench.systems.program import Program
from bench.systems.restate_sdk import write_bytecode
from bench.volume.device import Volume, mount_volume

PROGRAM = ROOT / "bench" / "apps" / "volume_app.py"
DEADLINE_SECONDS = 120.0
S = TypeVar("S")
T = TypeVar("T")


class Side(NamedTuple):
    """A running system, and the volume that holds its data."""

    system: System
    volume: Volume

    def load(self, path: str, body: bytes, requests: int, clients: int = 1) -> Load:
        port = self.system.port
        return Load(port, path, body, requests, clients, "HTTP/1.1", deadline_s=DEADLINE_SECONDS)

    def paced(self, path: str, body: bytes, per_s: float, seconds: float) -> Load:
        return self.load(path, body, round(per_s * seconds))._replace(arrivals_per_s=per_s)


class FullNode(NamedTuple):
    """The number of invocations that a full node stores, and where its aged tables are kept."""

    stored: int
    folder: Path


class Run:
    """The options and the load generator of a run."""

    def __init__(
        self, work: Path, generator: Generator, commit: str, is_quick: bool, full_node: FullNode
    ) -> None:
        self.work = work
        self.commit = commit
        self.full_node = full_node
        self._generator = generator
        self._is_quick = is_quick

    def size(self, full: T, quick: T) -> T:
        return quick if self._is_quick else full

    @cached_property
    def checkouts(self) -> tuple[Path, Path]:
        """The working tree, and the commit that it is compared with."""
        checkouts = (
            ROOT,
            export_commit(self.commit, Path(tempfile.mkdtemp(dir=self.work), "commit")),
        )
        for checkout in checkouts:
            check_imports(checkout)
            write_bytecode(checkout)
        return checkouts

    @contextmanager
    def start(self, make_system: Callable[[Path], System]) -> Iterator[Side]:
        """Starts a system on a new volume, which has no limits yet."""
        with mount_volume(self.work) as volume, running(make_system(volume.path)) as system:
            yield Side(system, volume)

    def drive(self, *loads: Load) -> list[Outcome]:
        """Runs loads concurrently."""
        return [_check(outcome) for outcome in self._generator.drive_together(loads)]


@contextmanager
def running(system: System) -> Iterator[System]:
    try:
        system.launch()
        system.prepare()
        system.wait_first_result()
        yield system
    finally:
        system.stop()


def make_program(checkout: Path, folder: Path) -> Program:
    """Returns ``perdure up`` from a checkout, with one worker."""
    program = Program(folder, PROGRAM)
    program.environment = import_from(checkout)
    return program


def take_turns(sides: Sequence[S], rounds: int, measure: Callable[[S], T]) -> list[list[T]]:
    """Returns each side's results. The order alternates, to cancel out drift in the machine."""
    results: dict[S, list[T]] = {side: [] for side in sides}
    for number in range(rounds):
        for side in reversed(sides) if number % 2 else sides:
            results[side].append(measure(side))
    return list(results.values())


def _check(outcome: Outcome) -> Outcome:
    if outcome.failures:
        raise BenchFailed(f"{outcome.failures} requests failed, with statuses {outcome.statuses}")
    return outcome
