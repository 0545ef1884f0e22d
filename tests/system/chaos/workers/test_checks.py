"""Each check of the worker scenario can fail, and each exception applies only in its own window."""

import json
from dataclasses import replace
from typing import Any

import pytest
from tests.system.chaos.workers.checks import CONCURRENCY, check
from tests.system.chaos.workers.history import Census, Execution, Fault, History, parse_executions
from tests.system.chaos.workers.program import Job, Work

_JOB = Job("job", "", "cancel", [Work("book", "thread", 60)])


def _ran(start: float, end: float, **changes: Any) -> Execution:
    fields = {"job": "job", "step": "book", "worker": "a/1/1", **changes}
    return Execution(start=start, end=end, **fields)


def _problems(history: History) -> list[str]:
    return [violation.partition(":")[0] for violation in check(history).violations]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, "two executions of a step overlap"),
        ({"step": "undo book"}, "a compensation overtook its step"),
        ({"step": "pay"}, "a later step overtook a step"),
        ({"job": "next"}, "two invocations of an object overlap"),
    ],
)
def test_nothing_may_start_before_a_step_has_ended(changes: dict[str, str], problem: str) -> None:
    first = _ran(10, 20, key="k")
    assert _problems(History(executions=[first, _ran(19, 30, key="k", **changes)])) == [problem]
    assert _problems(History(executions=[first, _ran(21, 30, key="k", **changes)])) == []


def test_step_may_not_start_after_its_compensation() -> None:
    history = History(executions=[_ran(10, 11, step="undo book"), _ran(12, 20)])
    assert _problems(history) == ["a step started after its compensation"]


@pytest.mark.parametrize(
    ("first", "fault", "reason"),
    [
        (_ran(10, 60, stop=45), None, "abandoned"),
        (_ran(10, 60, stop=47), None, None),
        (_ran(10, 60, stop=45, kind="process"), None, None),
        (_ran(10, 60), Fault("cut-worker", "a", 15, 55), "cut off"),
        (_ran(10, 60), Fault("cut-worker", "a", 25, 65), None),
        (_ran(10, 60), Fault("cut-worker", "b", 15, 55), None),
        (_ran(10, 70), Fault("cut-worker", "a", 15, 55), None),
        (_ran(10, 60), Fault("freeze-worker", "a", 19, 56), "frozen"),
        (_ran(10, 60), Fault("freeze-worker", "a", 45, 55), None),
        (_ran(10, 51, stop=47), Fault("restart-worker", "a", 37, 52), "abandoned in a shutdown"),
        (_ran(10, 51, stop=49), Fault("restart-worker", "a", 39, 52), None),
        (_ran(10, 60), Fault("kill-node", "node", 10.5, 20), "failover in the first second"),
        (_ran(10, 60), Fault("kill-node", "node", 13, 20), None),
        (_ran(10, 60), Fault("restart-node", "node", 10.5, 20), None),
    ],
)
def test_exceptions_are_narrow(first: Execution, fault: Fault | None, reason: str | None) -> None:
    second = _ran(50, 80, worker="b/1/1")
    verdict = check(History(executions=[first, second], faults=[fault] if fault else []))
    assert [*verdict.allowed] == ([reason] if reason else [])
    assert len(verdict.violations) == (0 if reason else 1)


@pytest.mark.parametrize(("restart_at", "is_allowed"), [(5, True), (0, False)])
def test_handover_may_miss_a_new_step_of_a_worker_that_is_cut_off(restart_at, is_allowed) -> None:
    faults = [Fault("restart-node", "node", restart_at, restart_at + 6)]
    faults.append(Fault("cut-worker", "a", 10.1, 30))
    history = History(executions=[_ran(10, 20), _ran(13, 20, worker="b/1/1")], faults=faults)
    assert bool(check(history).violations) is not is_allowed


@pytest.mark.parametrize(("failover", "is_allowed"), [(48.5, True), (40, False)])
def test_failover_may_release_the_lock_of_a_killed_job(failover: float, is_allowed: bool) -> None:
    history = History(
        jobs=[replace(_JOB, ending="kill")],
        statuses={"job": 409},
        executions=[_ran(10, 51, key="k", stop=48), _ran(50, 80, key="k", job="next")],
        faults=[Fault("kill-node", "node", failover, 55)],
    )
    assert (_problems(history) == []) is is_allowed


def test_capacity_counts_running_steps_but_not_abandoned_ones() -> None:
    full = [_ran(10, 30, job=f"job-{number}") for number in range(CONCURRENCY)]
    extra = _ran(20, 40)
    assert _problems(History(executions=[*full, extra])) == ["a worker exceeded its capacity"]
    assert _problems(History(executions=[*full, replace(extra, worker="a/2/2")])) == []
    full[0].stop = 11
    assert _problems(History(executions=[*full, extra])) == []


def test_process_may_not_outlive_its_parent() -> None:
    both, orphan = frozenset(["tool", "worker"]), frozenset(["tool"])
    history = History(
        executions=[_ran(10, 11, parents={"tool": "worker"})],
        censuses=[Census(10, both), Census(12, orphan), Census(12.5, orphan)],
    )
    assert _problems(history) == []
    history.censuses += [Census(14, orphan), Census(15, orphan)]
    assert _problems(history) == ["process tool outlived worker at 14.0"]


def test_frozen_worker_cleans_up_after_a_step_when_it_resumes() -> None:
    left = frozenset(["tool", "a/1/1"])
    history = History(
        executions=[_ran(10, 11, parents={"tool": "step", "step": "a/1/1"})],
        censuses=[Census(12, left), Census(19, left)],
        faults=[Fault("freeze-worker", "a", 10, 20)],
    )
    assert _problems(history) == []
    history.censuses += [Census(21, left), Census(23, left)]
    assert _problems(history) == ["process tool outlived step at 23.0"]


@pytest.mark.parametrize(
    ("status", "executions", "problems"),
    [
        (None, [], ["never finished"]),
        (500, [], ["ended with status 500"]),
        (200, [_ran(1, 2)], ["ended with 200, but without 'book'"]),
        (200, [_ran(1, 2, is_complete=True)], []),
        (409, [], []),
        (409, [_ran(1, 2)], ["ended with 409, but without 'undo book'"]),
        (409, [_ran(1, 2), _ran(3, 4, step="undo book", is_complete=True)], []),
    ],
)
def test_every_job_has_to_finish_its_steps_or_undo_them(
    status: int | None, executions: list[Execution], problems: list[str]
) -> None:
    history = History([_JOB], {} if status is None else {"job": status}, executions)
    assert _problems(history) == [f"job (cancel) {problem}" for problem in problems]


def test_log_of_a_stopped_execution_is_parsed() -> None:
    events = [("start", 1), ("beat", 2), ("stop", 3), ("beat", 4), ("end", 5)]
    records: list[dict[str, object]] = [{"id": "x", "event": each, "at": at} for each, at in events]
    records[0] |= {"job": "job", "step": "book", "worker": "a/1/1"}
    assert parse_executions(map(json.dumps, records)) == [_ran(1, 5, stop=2)]
