"""The rule that tells stalled work from work that is merely waiting."""

import pytest

from perdure.admin.problems.problem_types import Severity
from perdure.admin.problems.stalls import (
    InvocationProgress,
    Queue,
    find_stall,
    held_schedule_problems,
    stall_problems,
)
from perdure.core.ids import make_invocation_id
from perdure.node.partition.invocation_history import EndedInvocation, InvocationHistory
from perdure.node.partition.invocation_phases import Step

MINUTE_MS = 60_000
NOW_MS = 10 * MINUTE_MS


def invocation(id, state="waiting", advanced_at_ms=0, **fields):
    return InvocationProgress(
        id=id, target="Mail/deliver", state=state, advanced_at_ms=advanced_at_ms, **fields
    )


INVOCATIONS = [
    invocation("hung", "running", step="post"),
    invocation("reporting", "running", NOW_MS - MINUTE_MS + 1),
    invocation("usually slow", "running", usual_ms=2 * MINUTE_MS + 1),
    invocation("unusually slow", "running", usual_ms=2 * MINUTE_MS),
    invocation("in time", "running", timeout_ms=NOW_MS + 1),
    invocation("timed out", "running", timeout_ms=NOW_MS),
    invocation("failing", "failing"),
    invocation("paused", "paused"),
    invocation("asleep"),
    invocation("parent", awaited=("hung",)),
    invocation("gather", awaited=("asleep", "parent"), needs_all=True),
    invocation("race", awaited=("hung", "asleep")),
    invocation("left", awaited=("right",)),
    invocation("right", awaited=("left",)),
    invocation("escapable", awaited=("escapable", "asleep")),
]


def judge(*holders, since_ms=0, name="Cart"):
    queue = Queue("object", name, holders, since_ms, MINUTE_MS)
    return find_stall(queue, {each.id: each for each in INVOCATIONS}, NOW_MS)


@pytest.mark.parametrize(
    ("holder", "blocker", "cause"),
    [
        ("hung", "hung", "hung"),
        ("unusually slow", "unusually slow", "hung"),
        ("timed out", "timed out", "hung"),
        ("failing", "failing", "failing"),
        ("paused", "paused", "paused"),
        ("gather", "hung", "hung"),
        ("left", "left", "deadlock"),
    ],
)
def test_stall_identifies_its_root_cause(holder, blocker, cause):
    stall = judge(holder, "hung")
    assert (stall.blocker.id, stall.cause) == (blocker, cause)


@pytest.mark.parametrize(
    "holder", ["reporting", "in time", "usually slow", "asleep", "race", "escapable", "unreadable"]
)
def test_one_healthy_holder_is_enough(holder):
    assert judge("hung", holder) is None


def test_queue_that_has_moved_recently_is_not_stalled():
    assert judge("hung", since_ms=NOW_MS - MINUTE_MS + 1) is None
    assert judge("hung", since_ms=NOW_MS - MINUTE_MS) is not None


def test_many_stalls_are_summarized():
    (problem,) = stall_problems([judge("parent")] * 30)
    assert "parent is waiting for hung of Mail/deliver" in problem.what
    assert "30 objects" in problem.what
    *listed, summary = stall_problems(judge("hung", name=str(each)) for each in range(30))
    assert f"{len(listed)} of 30" in summary.what


def test_held_schedules_are_notes_and_many_are_summarized():
    held = [Queue("schedule", f"Shop/export{each}", ("asleep",), 0, 0) for each in range(30)]
    *listed, summary = held_schedule_problems(held)
    assert {each.severity for each in (*listed, summary)} == {Severity.NOTE}
    assert "Shop/export1 " in listed[1].what and "asleep" in listed[1].what
    assert str(len(listed)) in summary.what


def test_killed_runs_do_not_make_a_hang_usual():
    history, id = InvocationHistory(0), make_invocation_id(1, 1)
    for duration_ms, has_succeeded in [(7, True), (NOW_MS, False), (NOW_MS, False)]:
        ended = EndedInvocation(
            id, "Mail", "deliver", "dp", 0, duration_ms, 0, False, has_succeeded
        )
        history.add(ended).add_sample(ended, None, [Step("post", 0, duration_ms, False)], 0)
    assert history.usual_step_ms("Mail", "deliver", "post") == 7
    assert history.usual_step_ms("Mail", "deliver", "render") == 0
