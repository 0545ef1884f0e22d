"""An invocation is marked once if the deployment that recorded it replays different arguments."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, upgraded
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import ArgumentsChanged
from perdure.engine.commands.apply_version import CHANGED_ARGUMENTS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.commands.effects import NoteChangedArguments
from perdure.engine.tables.invocations import Pin

NEWER = Pin("dp_newer", 7)
NOTE = NoteChangedArguments(1, "shop.py:7 in order")


def with_step(harness: EngineHarness, **options) -> InvocationId:
    id = harness.invoke(**options)
    harness.effects(id, e.run(1), e.run_result(1, b"1"))
    return id


def mark_of(harness: EngineHarness, id: InvocationId) -> tuple[int | None, str] | None:
    harness.check()
    changed = harness.row(id).progress.changed_arguments
    return changed and (changed.index, changed.location)


def count(harness: EngineHarness) -> int:
    return sum(isinstance(each, ArgumentsChanged) for each in harness.take_actions())


def test_first_report_outlives_a_suspension_a_move_and_the_journal() -> None:
    harness = upgraded()
    id = with_step(harness, retention=(e.DAY_MS, 0))
    harness.effects(id, NOTE, NoteChangedArguments(3, "later"))
    progress = harness.started(id).progress
    assert (progress.journal_length, progress.event_count) == (3, 0)
    assert not progress.has_attempt_history
    harness.effects(id, e.sleep(2, harness.now_ms + 1000), pin=NEWER)
    harness.suspend(id, 2)
    harness.advance(1000)
    harness.end(id, e.output(b""))
    assert harness.row(id).progress.journal_length == 0
    assert (mark_of(harness, id), count(harness)) == ((1, NOTE.location), 1)


def test_invocation_that_is_moving_or_has_moved_is_not_marked() -> None:
    harness = upgraded()
    id = with_step(harness)
    harness.effects(id, NOTE, pin=NEWER)
    harness.effects(id, e.run(2), NOTE, pin=NEWER)
    harness.effects(id, e.run(3), NOTE, pin=PIN)
    assert (mark_of(harness, id), count(harness)) == (None, 0)


def test_later_runs_keep_the_mark_and_are_not_counted() -> None:
    harness = upgraded()
    id = with_step(harness)
    harness.end(id, NOTE, continuation())
    harness.effects(id, e.run(1), NoteChangedArguments(1, "later"))
    assert (mark_of(harness, id), count(harness)) == ((None, NOTE.location), 1)


def test_rerun_of_a_completed_invocation_starts_unmarked() -> None:
    harness = upgraded()
    id = with_step(harness)
    harness.end(id, NOTE, e.output(b""))
    fresh, _ = rerun(harness, id, 3)
    assert mark_of(harness, id) and not mark_of(harness, fresh)


@pytest.mark.parametrize("version", [CHANGED_ARGUMENTS - 1, CHANGED_ARGUMENTS])
def test_mark_needs_its_apply_version(version: int) -> None:
    harness = EngineHarness()
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(version, VERSIONS[version]), partition)
    id = with_step(harness)
    harness.effects(id, NOTE)
    assert bool(mark_of(harness, id)) == count(harness) == (version == CHANGED_ARGUMENTS)
