"""Records every execution of a step, and checks the guarantees for workers as each one starts.

The exceptions are the windows in docs/python/workers-reference.md#when-attempts-can-overlap.
They are derived from the injected faults alone, never from what the product believes.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from math import inf

from tests.simulation.harness.node.simulated_node import Violation

CONCURRENCY = 3
GPU_CONCURRENCY = 1
STOP_GRACE_S = 10.0
INACTIVITY_S, ABORT_S = 5.0, 10.0

# The manual says 30 s. The worker needs the rest to notice the broken connection and reconnect.
_CUT_OFF_S = 27.0
_FIRST_SECOND_S = 1.2  # with the time to record the owner
_RECONNECT_S = 5.0
_CLEANUP_S = 2.0  # after the grace period of a shutdown
_MOVE_S = 6.0  # for a waiting step to reach an idle worker
_RECOVERY_S = 15.0  # after an outage, until workers have reconnected and answer pings


class Overlap(Violation):
    """Two executions of a step have run at the same time."""


class Overtaking(Violation):
    """A compensation, or the object's next invocation, has run alongside a step."""


class OverCapacity(Violation):
    """A worker has run more steps than it has slots."""


class Stranded(Violation):
    """A step has kept waiting for a slot while another worker was idle."""


class LeftBehind(Violation):
    """A worker with ``--finish-sticky`` and time to spare has exited in the middle of a job."""


@dataclass(kw_only=True)
class Execution:
    """One run of a step's function. ``key``: of its job's object, if it has one."""

    job: int
    step: str
    key: str
    is_compensation: bool
    needs_gpu: bool
    is_call: bool
    worker: str
    start: float
    stop_requested: float = inf
    end: float = inf


@dataclass
class Outage:
    """A time in which a worker was ``cut`` off or ``frozen``, or a ``node`` was unavailable."""

    kind: str
    host: str
    start: float
    end: float = inf


class History:
    """What has happened in one run. ``windows`` counts the overlaps that the manual allows."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.executions: list[Execution] = []
        self.outages: list[Outage] = []
        self.kills: dict[int, float] = {}  # when each job's kill was first requested
        self.shutdowns: dict[str, float] = {}  # when each worker's grace period ends
        self.new_leaders: list[float] = []  # when a partition got one, also without a fault
        self.sticky_jobs = set[int]()
        self._finished_jobs = set[int]()  # sticky jobs that a stopping worker had to finish
        self.lines: list[str] = []
        self.windows = Counter[str]()
        self.violation: Violation | None = None
        self.now = now
        self._stranded_since: dict[tuple[str, str], float] = {}

    @property
    def running(self) -> list[Execution]:
        return [each for each in self.executions if each.end == inf]

    def note(self, text: str) -> None:
        self.lines.append(f"{self.now():8.3f} {text}")

    def begin_outage(self, kind: str, host: str) -> Outage:
        self.outages.append(outage := Outage(kind, host, self.now()))
        return outage

    def on_start(self, new: Execution) -> None:
        self.note(f"{_name(new)} starts")
        if new.job in self._finished_jobs and not new.is_compensation:
            self._fail(LeftBehind(f"{_name(new)} starts after the job's worker has exited"))
        for other in self.running:
            if (kind := _find_conflict(other, new)) is None:
                continue
            if window := self._find_window(other, new):
                self.windows[window] += 1
            else:
                self._fail(kind(f"{_name(new)} starts while {_name(other)} is running"))
        self.executions.append(new)
        busy = [e for e in self.running if e.worker == new.worker and not self._is_abandoned(e)]
        if len(busy) > CONCURRENCY or sum(each.needs_gpu for each in busy) > GPU_CONCURRENCY:
            self._fail(OverCapacity(", ".join(map(_name, busy))))

    def on_stop_requested(self, execution: Execution) -> None:
        if execution.end == execution.stop_requested == inf:
            execution.stop_requested = self.now()
            self.note(f"{_name(execution)} is told to stop")

    def on_end(self, execution: Execution) -> None:
        if execution.end == inf:
            execution.end = self.now()
            self.note(f"{_name(execution)} ends")

    def on_worker_death(self, worker: str) -> None:
        for each in self.running:
            if each.worker == worker:
                self.on_end(each)

    def on_finished_sticky(self, worker: str) -> None:
        """Notes the orderly exit of a worker with ``--finish-sticky``."""
        now = self.now()
        is_disturbed = any(each.end + _RECOVERY_S > now for each in self.outages)
        if now < self.shutdowns[worker] and not is_disturbed:
            begun = {each.job for each in self.executions if each.worker == worker}
            self._finished_jobs |= begun & self.sticky_jobs

    def on_waiting(self, invocations: list[str], idle_workers: list[str]) -> None:
        """Notes the invocations whose steps all wait for a slot, and the workers without steps."""
        now, earlier = self.now(), self._stranded_since
        if any(each.end + _RECOVERY_S > now for each in self.outages):
            invocations = []
        pairs = product(invocations, idle_workers)
        self._stranded_since = {pair: earlier.get(pair, now) for pair in pairs}
        for (invocation, worker), since in self._stranded_since.items():
            if now - since > _MOVE_S:
                self._fail(Stranded(f"{invocation} waits for a slot while {worker} is idle"))

    def _fail(self, violation: Violation) -> None:
        self.violation = self.violation or violation

    def _is_abandoned(self, execution: Execution) -> bool:
        shutdown = self.shutdowns.get(execution.worker, inf) + _CLEANUP_S
        return self.now() + 1e-6 > min(execution.stop_requested + STOP_GRACE_S, shutdown)

    def _find_window(self, old: Execution, new: Execution) -> str:
        if self._is_abandoned(old):
            return "abandoned"
        if old.worker == new.worker and (old.job, old.is_call) == (new.job, new.is_call):
            return ""  # a worker knows an invocation's steps, whatever the server does
        # Either may be the outdated one: a worker that returns runs on until it is told to stop.
        return self._find_lost_ownership(old) or self._find_lost_ownership(new)

    def _find_lost_ownership(self, execution: Execution) -> str:
        now, start = self.now(), execution.start
        own = [each for each in self.outages if each.host == execution.worker]
        away = [each for each in own if each.end + _RECONNECT_S > start]
        for each in away:
            limit = _CUT_OFF_S if each.kind == "cut" else INACTIVITY_S + ABORT_S
            if min(each.end, now) - each.start >= limit:
                return each.kind
        if not away:
            return ""
        failovers = [each for each in self.outages if each.kind == "node"]
        if any(
            each.start < start + _FIRST_SECOND_S and each.end > start for each in away + failovers
        ):
            return "first second"
        if any(each.start < at < each.end <= start for each in away for at in self.new_leaders):
            return "first second"  # the previous leader's request has waited for the worker
        killed = self.kills.get(execution.job, inf)
        return "killed" if killed < now and any(each.end > killed for each in failovers) else ""


def _find_conflict(old: Execution, new: Execution) -> type[Violation] | None:
    if old.job != new.job:
        return Overtaking if old.key and old.key == new.key else None
    if old.step == new.step:
        return Overlap
    return Overtaking if old.is_compensation != new.is_compensation else None


def _name(execution: Execution) -> str:
    key = f" ({execution.key})" if execution.key else ""
    return f"job {execution.job}{key} {execution.step} on {execution.worker}"
