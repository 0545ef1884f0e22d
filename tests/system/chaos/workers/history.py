"""What happened in a run. All times are seconds on the machine's monotonic clock."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.system.chaos.workers.program import Job

ENDINGS = {
    "success": (200,),
    "failure": (500,),
    "step timeout": (200, 500),
    "handler timeout": (200, 500),
    "cancel": (200, 404, 409),
    "kill": (200, 404, 409),
}
"""How a job is meant to end, and the statuses that it may end with.

Its step may finish first (200). A job that is removed from an object's queue has no result (404).
"""


@dataclass(slots=True, kw_only=True)
class Execution:
    """One run of a step's function. Processes are named ``host/pid/start time``."""

    job: str
    step: str
    worker: str
    start: float
    end: float
    """Its last sign of life. An execution that was killed may have run a little longer."""
    key: str = ""
    kind: str = "thread"
    stop: float | None = None
    """Its last heartbeat before it was told to stop."""
    is_complete: bool = False
    parents: dict[str, str] = field(default_factory=dict[str, str])
    """The processes involved, each with the process that it must not outlive."""

    @property
    def host(self) -> str:
        return self.worker.partition("/")[0]

    def __str__(self) -> str:
        times = f"{self.start:.1f} to {self.end:.1f}"
        stop = "" if self.stop is None else f", told to stop at {self.stop:.1f}"
        return f"{self.job} {self.step!r} ({self.kind}, {self.worker}, {times}{stop})"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that was injected into a container."""

    name: str
    target: str
    start: float
    end: float


@dataclass(frozen=True, slots=True)
class Census:
    """The live processes of all worker hosts at one moment."""

    at: float
    processes: frozenset[str]


@dataclass(slots=True)
class History:
    """``statuses``: of finished jobs."""

    jobs: list[Job] = field(default_factory=list[Job])
    statuses: dict[str, int] = field(default_factory=dict[str, int])
    executions: list[Execution] = field(default_factory=list[Execution])
    faults: list[Fault] = field(default_factory=list[Fault])
    censuses: list[Census] = field(default_factory=list[Census])


def parse_executions(lines: Iterable[str]) -> list[Execution]:
    """Reads the log that ``program.Recorder`` writes."""
    executions: dict[str, Execution] = {}
    for record in map(json.loads, lines):
        id, event, at = record.pop("id"), record.pop("event"), record.pop("at")
        if event == "start":
            executions[id] = Execution(start=at, end=at, **record)
        execution = executions[id]
        if event == "stop":
            execution.stop = execution.end
        execution.end = at
        execution.is_complete = event == "end" and execution.stop is None
    return [*executions.values()]
