"""Restarting completed invocations from the input, or from a position in the journal."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness
from tests.engine.lifecycle_steps import invocation_with_status, restart

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, OperatorResult, Outcome
from perdure.engine.commands.apply_version import SEEDS_BY_TIME, VERSIONS
from perdure.engine.commands.commands import (
    Cancel,
    Effects,
    Kill,
    RaiseApplyVersion,
    Resume,
)
from perdure.engine.commands.effects import Effect, End
from perdure.engine.tables.invocations import Pin, SourceKind, Success, Target


def completed_with_late_results(harness: EngineHarness) -> InvocationId:
    """Returns a completed invocation whose sleep and call were completed late."""
    invocation, child = harness.invoke(body=b"in"), harness.new_id()
    harness.effects(
        invocation,
        e.run(1),
        e.run_result(1, b"r"),
        e.call(3, child, e.OTHER),
        e.sleep(4, harness.now_ms + 10),
        e.run(5),
    )
    harness.end(child, e.output(b"child"))
    harness.effects(invocation, e.run_result(5, b"s"))
    harness.advance(10)
    harness.end(invocation, e.output(b"done"))
    return invocation


@pytest.mark.parametrize(
    ("state", "result"),
    [
        ("free", OperatorResult.NOT_FOUND),
        ("scheduled", OperatorResult.NOT_STARTED),
        ("inboxed", OperatorResult.NOT_STARTED),
        ("invoked", OperatorResult.NOT_COMPLETED),
        ("suspended", OperatorResult.NOT_COMPLETED),
        ("paused", OperatorResult.NOT_COMPLETED),
        ("completed", Accepted(0)),
    ],
)
def test_restart_by_status(state: str, result: Outcome) -> None:
    harness = EngineHarness()
    assert restart(harness, invocation_with_status(harness, state))[1] == result


def test_restart_from_input() -> None:
    harness = EngineHarness()
    old = completed_with_late_results(harness)
    fresh, outcome = restart(harness, old)
    assert outcome == Accepted(0)
    assert harness.journal(fresh) == ["Input"]
    row = harness.started(fresh)
    assert (row.progress.pin, row.spec.prefix) == (None, None)
    assert (row.spec.source.kind, row.spec.source.invocation) == (SourceKind.RESTART, old)
    assert row.spec.idempotency_key is None
    harness.end(fresh, e.output(b"again"))
    assert harness.result(fresh) == Success(b"again")
    assert harness.result(old) == Success(b"done")
    harness.check()


@pytest.mark.parametrize(
    ("from_index", "journal"),
    [
        (1, ["Input", "Run(1)", "RunCompletion(1)"]),
        (2, ["Input", "Run(1)", "RunCompletion(1)"]),
        (
            3,
            [
                "Input",
                "Run(1)",
                "RunCompletion(1)",
                "Call(3)",
                "CallInvocationIdCompletion(2)",
                "CallCompletion(3)",
            ],
        ),
        (
            5,
            [
                "Input",
                "Run(1)",
                "RunCompletion(1)",
                "Call(3)",
                "CallInvocationIdCompletion(2)",
                "Sleep(4)",
                "CallCompletion(3)",
                "SleepCompletion(4)",
            ],
        ),
    ],
)
def test_restart_from_index_copies_completions(from_index: int, journal: list[str]) -> None:
    harness = EngineHarness()
    old = completed_with_late_results(harness)
    fresh, outcome = restart(harness, old, from_index)
    assert outcome == Accepted(0)
    assert harness.journal(fresh) == journal
    row = harness.started(fresh)
    assert row.progress.journal_length == len(journal)
    commands = [entry for entry in journal if "Completion" not in entry]
    assert row.progress.command_count == len(commands)
    assert row.progress.pin == PIN
    assert row.spec.prefix is not None
    assert row.spec.prefix.seed_of == old
    # A suspension takes the copied completions into account.
    harness.suspend(fresh, 1, "#1", delivered=0)
    assert harness.status(fresh) == "invoked"
    harness.check()


def test_restart_of_restart_keeps_random_seed() -> None:
    harness = EngineHarness()
    old = completed_with_late_results(harness)
    second, _ = restart(harness, old, 2)
    harness.end(second, e.output())
    third, _ = restart(harness, second, 2)
    prefix = harness.started(third).spec.prefix
    assert prefix is not None
    assert prefix.seed_of == old


@pytest.mark.parametrize("version", VERSIONS)
def test_random_seeds_of_restarts(version: int) -> None:
    """Steps that are replayed need the old seed. Without such steps, each run has its own."""
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    old = completed_with_late_results(harness)
    restarted = [restart(harness, old, from_index)[0] for from_index in (0, 2)]
    seeds = [harness.started(each).spec.random_seed for each in restarted]
    row = harness.row(old)
    assert row is not None
    if version < SEEDS_BY_TIME:
        assert {row.spec.random_seed, *seeds} == {0}
    else:
        assert 0 != seeds[0] != seeds[1] == row.spec.random_seed


def test_restart_with_missing_completion_is_rejected() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.end(invocation, e.run(1), e.output())
    assert restart(harness, invocation, 1)[1] == OperatorResult.NOT_RESTARTABLE
    assert restart(harness, invocation, 0)[1] == Accepted(0)


def test_restart_beyond_end_of_journal_is_rejected() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "completed")
    assert restart(harness, invocation, 2)[1] == OperatorResult.JOURNAL_TOO_SHORT
    gone = harness.invoke(retention=(1000, 0))
    harness.end(gone, e.output())
    assert restart(harness, gone)[1] == OperatorResult.JOURNAL_TOO_SHORT


def test_restart_from_index_needs_protocol_version_6() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    command: list[Effect] = [e.run(1), e.run_result(1, b""), e.output(), End()]
    session = harness.session(invocation)
    old = Effects(invocation, session, Pin("dp_old", 5), command)
    harness.propose(old, harness.partition_for(invocation))
    assert restart(harness, invocation, 1)[1] == OperatorResult.NOT_RESTARTABLE


@pytest.mark.parametrize("target", [e.workflow("k"), e.workflow_shared("k")])
def test_restart_of_workflow_is_rejected(target: Target) -> None:
    harness = EngineHarness()
    invocation = harness.invoke(target)
    harness.end(invocation, e.output())
    assert restart(harness, invocation)[1] == OperatorResult.NOT_RESTARTABLE


def test_restarted_object_call_waits_for_lock() -> None:
    harness = EngineHarness()
    old = harness.invoke(e.exclusive("k"))
    harness.end(old, e.run(1), e.run_result(1, b"r"), e.output())
    holder = harness.invoke(e.exclusive("k"))
    fresh, _ = restart(harness, old, 1)
    assert harness.status(fresh) == "inboxed"
    harness.end(holder, e.output())
    assert harness.status(fresh) == "invoked"
    assert harness.started(fresh).progress.journal_length == 3
    harness.check()


@pytest.mark.parametrize("operation", [Cancel, Kill])
def test_cancelled_restart_in_inbox_is_deleted(operation: type[Cancel | Kill]) -> None:
    harness = EngineHarness()
    old = harness.invoke(e.exclusive("k"))
    harness.end(old, e.run(1), e.run_result(1, b"r"), e.output())
    harness.invoke(e.exclusive("k"))
    fresh, _ = restart(harness, old, 1)
    harness.operate(operation, fresh)
    assert harness.entries(fresh) == []
    assert harness.partition_for(fresh).store.notifications.scan(fresh) == []


def test_kill_of_restart_keeps_children_of_old_invocation() -> None:
    harness = EngineHarness()
    old, child = harness.invoke(), harness.new_id()
    harness.end(old, e.send(1, child, e.OTHER), e.output())
    fresh, _ = restart(harness, old, 1)
    harness.operate(Kill, fresh)
    assert harness.status(child) == "invoked"


def test_restart_and_resume_with_another_deployment() -> None:
    harness = EngineHarness()
    newer = Pin("dp_newer", 7)
    fresh, _ = restart(harness, completed_with_late_results(harness), 2, newer)
    assert harness.started(fresh).progress.pin == newer
    newest = Pin("dp_newest", 7)
    harness.pause(fresh)
    harness.propose(Resume(fresh, newest), harness.partition_for(fresh))
    assert harness.started(fresh).progress.pin == newest


def test_resume_does_not_pin_unpinned_invocation() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "paused")
    harness.propose(Resume(invocation, PIN), harness.partition_for(invocation))
    assert harness.started(invocation).progress.pin is None


def test_restart_from_input_with_another_deployment() -> None:
    harness = EngineHarness()
    chosen = Pin("dp_chosen", 6)
    fresh, _ = restart(harness, completed_with_late_results(harness), 0, chosen)
    row = harness.started(fresh)
    assert (row.progress.pin, row.progress.journal_length) == (chosen, 1)
    # No steps are replayed, so the new invocation has its own random seed.
    assert row.spec.prefix is not None
    assert row.spec.prefix.seed_of == fresh
