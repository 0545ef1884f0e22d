"""What one round measures. Each system starts afresh for its turn, and runs alone."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import workloads
from bench.floor import measure_floor
from bench.intervals import ROUNDS_MIN
from bench.loadgen import Generator
from bench.results import FLOORS
from bench.sizes import Sizes
from bench.systems import SYSTEMS
from bench.systems.queues import QUEUES, TaskQueue
from bench.volume.device import mount_volume
from bench.volume.model import CLOUD
from bench.workloads import Figures, Session

SIZES = Sizes(
    runs=9,
    runs_dedicated=ROUNDS_MIN,
    steps=(1, 10),
    warm_seconds=0.6,
    serial_seconds=0.8,
    throughput_seconds=0.75,
    bulk_tasks=1_000,
    floor=50,
)
CROWD = 200
_CROWD_SECONDS = 3.0
# Systems that are compared with each other are neighbours, so that little time passes between them.
SERVERS = ("perdure", "reference", "perdure-up", "perdure-ts", "reference-ts")


class Turn(NamedTuple):
    """A measurement of one system."""

    system: str
    measure: Callable[[Path, Generator], Figures]
    is_on_volume: bool = False

    @property
    def name(self) -> str:
        """The name under which its figures are stored."""
        return on_volume(self.system) if self.is_on_volume else self.system


def on_volume(system: str) -> str:
    """Returns the name of a system's figures on the modelled cloud volume."""
    return f"{system} on the volume"


def list_turns(number: int, has_volume: bool) -> list[Turn]:
    """Returns a round's turns. Every other round reverses them, which cancels out a steady drift
    in the machine's speed."""
    turns = list(_list_turns(number, has_volume))
    return turns[::-1] if number % 2 else turns


def _list_turns(number: int, has_volume: bool) -> Iterator[Turn]:
    for language in ("python", "plain"):
        yield Turn(FLOORS[language], partial(_measure_sdk_alone, language))
    for name in ("perdure-plain", *SERVERS):
        yield Turn(name, partial(_measure_calls, name, False))
    for name in SERVERS if has_volume else ():
        yield Turn(name, partial(_measure_calls, name, True), is_on_volume=True)
    if number < SIZES.runs_dedicated:
        yield Turn("perdure", partial(_measure_alone, "perdure", workloads.run_sleep))
        for queue in QUEUES:
            yield Turn(queue.name, partial(_measure_alone, queue.name, _enqueue_in_bulk))


def _measure_calls(name: str, is_on_volume: bool, work: Path, generator: Generator) -> Figures:
    """Sends the same loads in the same order, whatever the system and the disk."""
    with ExitStack() as stack:
        volume = stack.enter_context(mount_volume(work)) if is_on_volume else None
        folder = volume.path if volume else _make_folder(stack, work)
        session = _open_session(stack, name, folder, generator)
        workloads.run_start(session)
        if volume:
            volume.limit(CLOUD)
        workloads.run_latency(session)
        for steps in (0, 3):
            workloads.measure_load(session, steps, 50, SIZES.throughput_seconds)
        workloads.measure_load(session, 3, CROWD, _CROWD_SECONDS)
        return session.figures


def _measure_alone(
    name: str, workload: Callable[[Session], None], work: Path, generator: Generator
) -> Figures:
    with ExitStack() as stack:
        session = _open_session(stack, name, _make_folder(stack, work), generator)
        session.system.launch()
        session.system.prepare()
        workload(session)
        return session.figures


def _measure_sdk_alone(language: str, work: Path, generator: Generator) -> Figures:
    with ExitStack() as stack:
        return measure_floor(language, SIZES, _make_folder(stack, work))


def _enqueue_in_bulk(session: Session) -> None:
    assert isinstance(session.system, TaskQueue)
    session.system.enqueue("bulk", 10, settle_s=0)
    cost = session.system.enqueue("bulk", SIZES.bulk_tasks, settle_s=0)
    session.figures["queue: enqueue in bulk, /s"] = cost.tasks / cost.seconds


def _open_session(stack: ExitStack, name: str, folder: Path, generator: Generator) -> Session:
    system = SYSTEMS[name](folder)
    stack.callback(system.stop)
    return Session(system, generator, SIZES)


def _make_folder(stack: ExitStack, work: Path) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work)))
