"""Requests of operators in each status of an invocation, and their effects."""

import pytest
from tests.engine.engine_harness import EngineHarness, any_of, invoked, tree, upgraded
from tests.engine.entries import (
    OTHER,
    call,
    exclusive,
    output,
    run,
    run_result,
    send,
    send_signal,
    sleep,
)
from tests.engine.lifecycle_steps import invocation_with_status

from perdure.core.ids import InvocationId
from perdure.core.limits import (
    EVENT_AWAITED_MAX,
    EVENT_TEXT_CHARACTERS_MAX,
    EVENTS_PER_INVOCATION_MAX,
)
from perdure.engine.commands.actions import (
    AbortAttempt,
    FinishAttempt,
    InvocationEnded,
    OperatorResult,
    Recorded,
    SetTimer,
    StartAttempt,
)
from perdure.engine.commands.commands import Cancel, Kill, Pause, Purge, PurgeJournal, Resume
from perdure.engine.commands.effects import AttemptFailed, Fail, NoteWait, PauseAttempt, Yield
from perdure.engine.tables.futures import Combinator
from perdure.engine.tables.invocations import Failure, Invoked, Paused, Success, split_target_key
from perdure.engine.tables.journal import AttemptFailure, EventKind
from perdure.engine.tables.partition_store import TableId

STATES = ("free", "scheduled", "inboxed", "invoked", "suspended", "paused", "completed")
Operation = type[Cancel | Kill | Purge | PurgeJournal | Pause | Resume]


V = OperatorResult
# For each operation and status: the result, and the new status.
MATRIX: dict[Operation, dict[str, tuple[OperatorResult, str]]] = {
    Cancel: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.DONE, "free"),
        "inboxed": (V.DONE, "free"),
        "invoked": (V.ACCEPTED, "invoked"),
        "suspended": (V.ACCEPTED, "invoked"),
        "paused": (V.ACCEPTED, "invoked"),
        "completed": (V.COMPLETED, "completed"),
    },
    Kill: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.DONE, "free"),
        "inboxed": (V.DONE, "free"),
        "invoked": (V.DONE, "completed"),
        "suspended": (V.DONE, "completed"),
        "paused": (V.DONE, "completed"),
        "completed": (V.COMPLETED, "completed"),
    },
    Purge: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.NOT_COMPLETED, "scheduled"),
        "inboxed": (V.NOT_COMPLETED, "inboxed"),
        "invoked": (V.NOT_COMPLETED, "invoked"),
        "suspended": (V.NOT_COMPLETED, "suspended"),
        "paused": (V.NOT_COMPLETED, "paused"),
        "completed": (V.DONE, "free"),
    },
    PurgeJournal: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.NOT_COMPLETED, "scheduled"),
        "inboxed": (V.NOT_COMPLETED, "inboxed"),
        "invoked": (V.NOT_COMPLETED, "invoked"),
        "suspended": (V.NOT_COMPLETED, "suspended"),
        "paused": (V.NOT_COMPLETED, "paused"),
        "completed": (V.DONE, "completed"),
    },
    Pause: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.NOT_STARTED, "scheduled"),
        "inboxed": (V.NOT_STARTED, "inboxed"),
        "invoked": (V.ACCEPTED, "invoked"),  # paused when its attempt ends
        "suspended": (V.ACCEPTED, "paused"),
        "paused": (V.DONE, "paused"),
        "completed": (V.COMPLETED, "completed"),
    },
    Resume: {
        "free": (V.NOT_FOUND, "free"),
        "scheduled": (V.NOT_STARTED, "scheduled"),
        "inboxed": (V.NOT_STARTED, "inboxed"),
        "invoked": (V.DONE, "invoked"),
        "suspended": (V.DONE, "invoked"),
        "paused": (V.DONE, "invoked"),
        "completed": (V.COMPLETED, "completed"),
    },
}


def test_matrix_has_all_statuses() -> None:
    assert {tuple(sorted(row)) for row in MATRIX.values()} == {tuple(sorted(STATES))}


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("operation", MATRIX)
def test_operation_by_status(operation: Operation, state: str) -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, state)
    result, after = MATRIX[operation][state]
    assert harness.status(invocation) == state
    assert harness.operate(operation, invocation) == result
    assert harness.status(invocation) == after
    harness.advance(2000)
    harness.check()


# --- Cancel --------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["invoked", "suspended", "paused"])
def test_cancel_appends_signal(state: str) -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, state)
    harness.operate(Cancel, invocation)
    assert harness.journal(invocation)[-1] == "Signal(#1)"
    assert harness.last(invocation) == "void"
    _, entry = harness.entries(invocation)[-1]
    assert entry.payload == bytes.fromhex("10012200")


def test_each_cancel_appends_signal() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "invoked")
    for _ in range(3):
        harness.operate(Cancel, invocation)
    assert harness.journal(invocation)[1:] == ["Signal(#1)"] * 3


def test_cancel_resumes_only_if_awaited() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.suspend(invocation, "#17")
    assert harness.operate(Cancel, invocation) == OperatorResult.ACCEPTED
    assert harness.status(invocation) == "suspended"
    assert harness.journal(invocation) == ["Input", "Signal(#1)"]


@pytest.mark.parametrize("state", ["scheduled", "inboxed"])
@pytest.mark.parametrize(("operation", "text"), [(Cancel, "canceled"), (Kill, "killed")])
def test_unstarted_invocation_is_deleted(
    state: str, operation: type[Cancel | Kill], text: str
) -> None:
    harness = EngineHarness()
    caller = harness.invoke(OTHER)
    if state == "inboxed":
        harness.invoke(exclusive("k"))
    child = harness.new_id()
    if state == "inboxed":
        harness.effects(caller, call(2, child, exclusive("k")))
    else:
        harness.invoke(id=child, execute_at_ms=harness.now_ms + 1000)
        harness.effects(caller, call(2, child, OTHER))
    assert harness.status(child) == state
    harness.take_actions()
    harness.operate(operation, child)
    assert harness.last(caller) == f"failure 409 {text}"
    assert InvocationEnded(child, Failure(409, text)) in harness.take_actions()
    assert (harness.row(child), harness.entries(child), harness.result(child)) == (None, [], None)
    # The same id can be submitted again.
    harness.invoke(id=child)
    assert harness.status(child) == "invoked"
    harness.check()


def test_cancel_signal_from_service() -> None:
    harness = EngineHarness()
    sender, waiting = harness.invoke(), invocation_with_status(harness, "inboxed")
    paused = invocation_with_status(harness, "paused")
    harness.effects(sender, send_signal(waiting, 1), send_signal(paused, 1, b"ignored"))
    assert harness.status(waiting) == "free"
    assert harness.status(paused) == "invoked"
    assert harness.last(paused) == "void"


def test_cancel_does_not_cancel_children() -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, call(2, child, OTHER))
    harness.operate(Cancel, caller)
    assert harness.journal(child) == ["Input"]


# --- Kill ----------------------------------------------------------------------------------------


def test_kill_kills_descendants() -> None:
    harness = EngineHarness(partition_count=3)
    ids = [harness.new_id(number % 3) for number in range(6)]
    caller, called, sent, delayed, done, grandchild = ids
    harness.invoke(id=caller)
    harness.effects(
        caller,
        call(2, called, OTHER),
        send(3, sent, OTHER),
        send(4, delayed, OTHER, invoke_time=harness.now_ms + 5000),
        call(6, done, OTHER),
    )
    harness.effects(called, call(2, grandchild, OTHER))
    harness.end(done, output(b"kept"))
    harness.operate(Kill, caller)
    statuses = {name: harness.status(id) for name, id in zip("csdxg", ids[1:], strict=True)}
    assert statuses == {
        "c": "completed",
        "s": "completed",
        "d": "free",
        "x": "completed",
        "g": "completed",
    }
    assert harness.result(called) == harness.result(grandchild) == Failure(409, "killed")
    assert harness.result(done) == Success(b"kept")
    harness.advance(10_000)
    harness.check()


def test_kill_aborts_attempt_and_returns_result() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "invoked")
    harness.take_actions()
    harness.operate(Kill, invocation)
    actions = harness.take_actions()
    assert [action for action in actions if not isinstance(action, SetTimer)] == [
        AbortAttempt(invocation),
        InvocationEnded(invocation, Failure(409, "killed")),
    ]
    assert invoked(harness) == []


def test_failed_invocation_does_not_kill_children() -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, call(2, child, OTHER))
    failure = AttemptFailure(500, "gave up")
    harness.effects(caller, Fail(Failure(500, "gave up"), failure))
    assert harness.result(caller) == Failure(500, "gave up")
    assert harness.status(child) == "invoked"
    (event,) = harness.events(caller)
    assert event.failure == failure


# --- Pause and resume ----------------------------------------------------------------------------


def pausing(harness: EngineHarness) -> InvocationId:
    """Returns an invocation whose attempt continues after a pause was requested."""
    invocation = harness.invoke()
    session = harness.session(invocation)
    harness.take_actions()
    assert harness.operate(Pause, invocation) is OperatorResult.ACCEPTED
    assert harness.take_actions() == [FinishAttempt(invocation, session)]
    return invocation


def events_of(
    harness: EngineHarness, invocation: InvocationId
) -> list[tuple[EventKind, str | None]]:
    rows = harness.partition_for(invocation).store.events.scan(invocation)
    return [
        (EventKind(event.kind), event.failure.message if event.failure is not None else None)
        for _, event in rows
    ]


def test_pause_waits_for_attempt() -> None:
    harness = EngineHarness()
    invocation = pausing(harness)
    harness.effects(invocation, run(1), run_result(1, b"x"))
    harness.signal(invocation, 17)
    harness.operate(Pause, invocation)  # has no further effect
    assert harness.status(invocation) == "invoked"
    harness.suspend(invocation, 1, "#1")  # the completion exists, but the pause has priority
    assert harness.status(invocation) == "paused"
    assert harness.journal(invocation) == ["Input", "Run(1)", "RunCompletion(1)", "Signal(#17)"]
    assert events_of(harness, invocation) == [(EventKind.PAUSED, None)]
    assert invoked(harness) == []
    harness.check()


def test_pause_records_no_wait_before_version_9() -> None:
    harness = upgraded(version=8)
    harness.suspend(invocation := pausing(harness), "approved")
    assert harness.started(invocation).progress.last_wait is None


def test_pause_records_the_wait_until_the_next_suspension() -> None:
    harness = upgraded()
    invocation = pausing(harness)
    harness.suspend(invocation, "approved")
    wait = harness.started(invocation).progress.last_wait
    assert (wait.journal_length, wait.awaiting.names) == (1, ("approved",))
    harness.operate(Resume, invocation)
    assert harness.started(invocation).progress.last_wait == wait
    harness.suspend(invocation, "packed")
    assert harness.started(invocation).progress.last_wait is None


def test_wait_is_recorded_without_ending_the_attempt() -> None:
    harness = upgraded()
    harness.effects(invocation := harness.invoke(), NoteWait(any_of("approved"), 0))
    assert harness.started(invocation).progress.last_wait.awaiting.names == ("approved",)
    assert harness.status(invocation) == "invoked"


def test_failed_attempt_completes_requested_pause() -> None:
    harness = EngineHarness()
    invocation = pausing(harness)
    outcome = harness.effects(invocation, run(1), Yield(AttemptFailure(500, "broken")))
    assert isinstance(outcome, Recorded)
    assert not outcome.is_running
    assert harness.status(invocation) == "paused"
    assert events_of(harness, invocation) == [(EventKind.PAUSED, "broken")]


def test_completed_attempt_ignores_requested_pause() -> None:
    harness = EngineHarness()
    invocation = pausing(harness)
    harness.end(invocation, output(b"done"))
    assert harness.result(invocation) == Success(b"done")
    assert events_of(harness, invocation) == []


@pytest.mark.parametrize("operation", [Cancel, Resume])
def test_cancel_and_resume_withdraw_requested_pause(operation: Operation) -> None:
    harness = EngineHarness()
    invocation = pausing(harness)
    session = harness.session(invocation)
    harness.operate(operation, invocation)
    outcome = harness.effects(invocation, Yield(AttemptFailure(500, "meanwhile")))
    assert isinstance(outcome, Recorded)
    assert outcome.is_running
    assert harness.session(invocation) == session
    assert events_of(harness, invocation) == [(EventKind.TRANSIENT_ERROR, "meanwhile")]
    harness.suspend(invocation, "#1")
    assert harness.status(invocation) == ("invoked" if operation is Cancel else "suspended")
    harness.check()


def test_suspension_event_has_await_tree() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, harness.now_ms + 5), run(2), run_result(2, b"x"))
    both = tree(Combinator.ALL_COMPLETED, 1, 2)
    harness.suspend_on(invocation, both)
    (event,) = harness.events(invocation)
    assert (event.kind, event.after_index) == (EventKind.SUSPENDED, 3)
    assert event.awaiting == tree(Combinator.ALL_COMPLETED, 1)
    harness.advance(5)
    harness.suspend_on(invocation, both)  # resumes at once
    harness.suspend(invocation, *range(100, 100 + EVENT_AWAITED_MAX))
    kinds = harness.events(invocation)
    assert [event.awaiting is None for event in kinds] == [False, True]
    harness.check()


def test_number_and_size_of_events_is_limited() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    for number in range(EVENTS_PER_INVOCATION_MAX + 3):
        failure = AttemptFailure(500, f"{number} " + "x" * 100_000, "y" * 100_000)
        harness.effects(invocation, AttemptFailed(failure), AttemptFailed(failure))
    rows = [event.failure for event in harness.events(invocation)]
    assert len(rows) == EVENTS_PER_INVOCATION_MAX
    for number, kept in enumerate(rows, 3):
        assert kept is not None
        assert kept.message.startswith(f"{number} x")
        assert len(kept.message) == len(kept.stacktrace) == EVENT_TEXT_CHARACTERS_MAX
    harness.end(invocation, output())
    harness.operate(Purge, invocation)
    assert harness.events(invocation) == []
    harness.check()


def test_last_failed_attempt_pauses_invocation() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "invoked")
    failure = AttemptFailure(500, "tried often")
    harness.effects(invocation, run(1), PauseAttempt(failure))
    assert isinstance(harness.row(invocation), Paused)
    (event,) = [
        event for _, event in harness.partition_for(invocation).store.events.scan(invocation)
    ]
    assert (event.kind, event.failure) == (EventKind.PAUSED, failure)


def test_paused_invocation_stores_notifications() -> None:
    harness = EngineHarness()
    invocation, child = harness.invoke(), harness.new_id()
    harness.effects(invocation, call(2, child, OTHER), sleep(3, harness.now_ms + 10))
    harness.pause(invocation)
    harness.end(child, output())
    harness.advance(10)
    harness.signal(invocation, 17)
    assert harness.status(invocation) == "paused"
    assert harness.journal(invocation)[-3:] == [
        "CallCompletion(2)",
        "SleepCompletion(3)",
        "Signal(#17)",
    ]
    harness.operate(Resume, invocation)
    assert harness.status(invocation) == "invoked"
    harness.check()


def test_resume_starts_new_session() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "paused")
    harness.now_ms += 700
    harness.take_actions()
    harness.operate(Resume, invocation)
    row = harness.row(invocation)
    assert isinstance(row, Invoked)
    assert harness.take_actions() == [StartAttempt(invocation, row.session)]
    assert row.progress.modified_at_ms == harness.now_ms


def test_resume_of_running_invocation_retries_now() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "invoked")
    session = harness.session(invocation)
    harness.take_actions()
    harness.operate(Resume, invocation)
    assert harness.take_actions() == [StartAttempt(invocation, session)]
    assert harness.session(invocation) == session


# --- Purge ---------------------------------------------------------------------------------------


def test_target_index_changes_only_at_creation_and_deletion() -> None:
    harness = EngineHarness()
    first = harness.invoke(exclusive("k"))
    queued = harness.invoke(exclusive("k"))
    partition = harness.partitions[0]
    written = partition.store.active.rows[TableId.TARGETS]
    assert {split_target_key(key)[2] for key in written} == {first, queued}
    partition.flush()
    harness.suspend(first, "#17")
    harness.signal(first, 17)
    harness.pause(first)
    harness.operate(Resume, first)
    harness.end(first, output())
    harness.end(queued, output())
    assert harness.status(queued) == "completed"
    assert not partition.store.active.rows[TableId.TARGETS]
    harness.operate(Purge, first)
    deleted = partition.store.active.rows[TableId.TARGETS]
    assert [split_target_key(key)[2] for key in deleted] == [first]
    harness.check()


def test_purge_deletes_invocation() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "completed")
    harness.operate(Purge, invocation)
    assert (harness.row(invocation), harness.entries(invocation)) == (None, [])
    assert harness.result(invocation) is None
    harness.invoke(id=invocation)
    harness.advance(10**9)
    assert harness.status(invocation) == "invoked"
    harness.check()


def test_purge_journal_keeps_result() -> None:
    harness = EngineHarness()
    invocation = invocation_with_status(harness, "completed")
    harness.operate(PurgeJournal, invocation)
    assert harness.entries(invocation) == []
    assert harness.result(invocation) == Success(b"done")
    row = harness.row(invocation)
    assert row is not None
    assert row.progress.journal_length == 0
