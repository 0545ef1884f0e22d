"""Schedules keep their behaviour until the apply version is raised.

These tests are separate because those of ``test_schedules`` are also run with the latest version.
"""

from tests.engine.entries import output
from tests.engine.schedule_harness import Scheduled, replacing

from perdure.engine.commands.apply_version import LIFECYCLE, TRIGGER_OPTIONS
from perdure.engine.commands.commands import Kill
from perdure.engine.tables.schedules import Overlap


def test_deadline_of_a_queued_run_counts_from_its_planning() -> None:
    harness = Scheduled(Overlap.QUEUE_ALL, apply_version=TRIGGER_OPTIONS - 1)
    harness.plan(1)
    deadline_ms = harness.now_ms + 5000
    harness.trigger(2, deadline_ms=deadline_ms)
    harness.now_ms += 1000
    harness.end(harness.id(1), output(b""))
    assert harness.home.store.invocations.get(harness.id(2)).spec.deadline_ms == deadline_ms


def test_replaced_runs_have_failed() -> None:
    harness = Scheduled(Overlap.ALLOW, apply_version=TRIGGER_OPTIONS - 1)
    for number in (1, 2):
        harness.trigger(number, coalescing=replacing(b"a"))
    harness.fail(harness.id(1), 409, "canceled")
    assert harness.statuses() == "failed running"


def test_killed_run_has_failed() -> None:
    harness = Scheduled(Overlap.SKIP, apply_version=LIFECYCLE - 1)
    harness.plan(1)
    harness.operate(Kill, harness.id(1))
    assert harness.statuses() == "failed"
