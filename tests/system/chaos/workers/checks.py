"""Checks a history against the guarantees of docs/python/long-running.md. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations

from tests.system.chaos.workers.history import ENDINGS, Execution, History
from tests.system.chaos.workers.program import STOP_GRACE_SECONDS

CONCURRENCY = 8
INACTIVITY_SECONDS = 10
ABORT_SECONDS = 20
SHUTDOWN_GRACE_SECONDS = 10
_CLEAN_UP_SECONDS = 2.0  # for steps that outlast that grace period
_RETURN_SECONDS = 30.0  # how long the server waits for a worker
_OWNER_SECONDS = 1.5  # a step's owner is recorded after a second, and the write takes a moment
_LAUNCH_SECONDS = 3.0  # between the server's last word and the first line of the function
_RECONNECT_SECONDS = 10.0  # after a worker's fault has ended
_NOTICE_SECONDS = 0.2  # a heartbeat can cross the request to stop
_EXIT_SECONDS = 1.0  # for a killed process to disappear
_SHUTDOWNS = ("restart-worker", "upgrade")
_LEADER_FAILURES = ("kill-node", "freeze-node", "cut-node")


@dataclass(frozen=True, slots=True)
class Verdict:
    """``allowed``: the overlaps that the manual allows, counted by their reason."""

    violations: list[str]
    allowed: Counter[str]


def check(history: History) -> Verdict:
    violations, allowed = list[str](), Counter[str]()
    for problem, first, second in _overlaps(history):
        if reason := _exception(history, first, second):
            allowed[reason] += 1
        else:
            violations.append(f"{problem}: {first} and {second}")
    violations += [*_over_capacity(history), *_orphans(history), *_wrong_endings(history)]
    return Verdict(violations, allowed)


def _overlaps(history: History) -> Iterator[tuple[str, Execution, Execution]]:
    """Yields pairs of which the first should have ended before the second started."""
    groups = defaultdict[str, list[Execution]](list)
    for execution in sorted(history.executions, key=lambda each: each.start):
        groups[execution.key or execution.job].append(execution)
    for executions in groups.values():
        for first, second in combinations(executions, 2):
            is_same_job = first.job == second.job
            if is_same_job and first.step == f"undo {second.step}":
                yield "a step started after its compensation", second, first
            elif first.end <= second.start:
                continue
            elif not is_same_job:
                yield "two invocations of an object overlap", first, second
            elif first.step == second.step:
                yield "two executions of a step overlap", first, second
            elif second.step == f"undo {first.step}":
                yield "a compensation overtook its step", first, second
            else:
                yield "a later step overtook a step", first, second


def _exception(history: History, first: Execution, second: Execution) -> str | None:
    """Returns the case under "Restarts and failures" that lets ``second`` overtake ``first``."""
    if _abandoned_at(first) <= second.start:
        return "abandoned"
    is_killed = any(job.name == first.job and job.ending == "kill" for job in history.jobs)
    stop = first.end if first.stop is None else first.stop
    for fault in history.faults:
        if fault.start > second.start:
            continue
        is_young = -_LAUNCH_SECONDS <= fault.start - first.start <= _OWNER_SECONDS
        if fault.name in _LEADER_FAILURES:
            if is_young and first.worker != second.worker:
                return "failover in the first second"
            if is_killed and first.job != second.job and fault.start >= stop - _OWNER_SECONDS:
                return "failover during a kill"
        elif fault.target == first.host and first.start < fault.end:
            if fault.name == "cut-worker" and is_young and _has_handover(history, fault.start):
                return "failover in the first second"
            if stop > fault.end + _RECONNECT_SECONDS:
                continue  # once the worker is back, it has to stop the old execution
            is_shutdown = fault.name in _SHUTDOWNS and fault.start < stop and first.end <= fault.end
            cleaned_up = fault.start + SHUTDOWN_GRACE_SECONDS + _CLEAN_UP_SECONDS
            if is_shutdown and second.start >= cleaned_up:
                return "abandoned in a shutdown"
            absent = min(second.start, fault.end + _RECONNECT_SECONDS) - fault.start
            if fault.name == "cut-worker" and absent >= _RETURN_SECONDS:
                return "cut off"
            frozen = min(second.start, fault.end) - fault.start
            if fault.name == "freeze-worker" and frozen >= INACTIVITY_SECONDS + ABORT_SECONDS:
                return "frozen"
    return None


def _has_handover(history: History, at: float) -> bool:
    restarts = (each for each in history.faults if each.name in ("restart-node", "upgrade"))
    return any(each.start <= at + _OWNER_SECONDS and at <= each.end for each in restarts)


def _abandoned_at(execution: Execution) -> float:
    if execution.stop is None or execution.kind == "process":  # a process is killed instead
        return float("inf")
    return execution.stop - _NOTICE_SECONDS + STOP_GRACE_SECONDS


def _over_capacity(history: History) -> Iterator[str]:
    running = defaultdict[str, list[float]](list)  # by worker: when its steps give up their slots
    for execution in sorted(history.executions, key=lambda each: each.start):
        ends = [end for end in running[execution.worker] if end > execution.start]
        running[execution.worker] = [*ends, min(execution.end, _abandoned_at(execution))]
        if len(ends) >= CONCURRENCY:
            yield f"a worker exceeded its capacity: {execution} joined {len(ends)} other steps"


def _orphans(history: History) -> Iterator[str]:
    parents = {
        child: parent for each in history.executions for child, parent in each.parents.items()
    }
    orphaned_at: dict[str, float] = {}
    for census in history.censuses:
        for child in sorted(census.processes & parents.keys()):
            if parents[child] in census.processes:
                continue
            worker = parents.get(parents[child], "")
            if worker in census.processes and _is_frozen(history, worker, census.at):
                continue  # the worker kills what a step's process left behind once it resumes
            if census.at - orphaned_at.setdefault(child, census.at) > _EXIT_SECONDS:
                yield f"process {child} outlived {parents.pop(child)} at {census.at:.1f}"


def _is_frozen(history: History, worker: str, at: float) -> bool:
    return any(
        fault.name == "freeze-worker"
        and fault.target == worker.partition("/")[0]
        and fault.start <= at <= fault.end
        for fault in history.faults
    )


def _wrong_endings(history: History) -> Iterator[str]:
    started = {(each.job, each.step) for each in history.executions}
    complete = {(each.job, each.step) for each in history.executions if each.is_complete}
    for job in history.jobs:
        status = history.statuses.get(job.name)
        if status is None:
            yield f"{job.name} ({job.ending}) never finished"
        elif status not in ENDINGS[job.ending]:
            yield f"{job.name} ({job.ending}) ended with status {status}"
        elif job.ending != "kill" or status == 200:
            for work in job.steps:
                needed = work.name if status == 200 else f"undo {work.name}"
                is_due = status == 200 or (job.name, work.name) in started
                if is_due and (job.name, needed) not in complete:
                    yield f"{job.name} ({job.ending}) ended with {status}, but without {needed!r}"
