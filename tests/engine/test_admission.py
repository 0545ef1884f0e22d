"""Accepting invocations: duplicates, delays and retention."""

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import (
    DAY_MS,
    OTHER,
    SERVICE,
    call,
    exclusive,
    output,
    send,
    sleep,
    workflow,
)

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import (
    Accepted,
    Existing,
    InvocationEnded,
    SetTimer,
    StartAttempt,
)
from perdure.engine.commands.commands import Kill
from perdure.engine.tables.invocations import Failure, Invoked, Scheduled, Success
from perdure.proto import service_pb2 as pb


def test_accepted_invocation_runs_at_once() -> None:
    harness = EngineHarness()
    invocation = harness.new_id()
    assert harness.submit(SERVICE, invocation, body=b"in") == Accepted(0)
    row = harness.row(invocation)
    assert isinstance(row, Invoked)
    # Entry 0 is the Input, and the session is the LSN of the record.
    assert (row.progress.journal_length, row.progress.command_count) == (1, 1)
    assert row.session == row.spec.accepted_lsn == 1
    assert harness.take_actions() == [StartAttempt(invocation, 1)]
    harness.check()


def test_input_entry_always_has_a_value() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(body=b"")
    _, entry = harness.entries(invocation)[0]
    assert entry.payload == bytes.fromhex("7200")


@pytest.mark.parametrize("delay_ms", [-5_000, 1, 60_000])
def test_execution_time_in_the_past_schedules_too(delay_ms: int) -> None:
    harness = EngineHarness()
    at_ms = harness.now_ms + delay_ms
    invocation = harness.new_id()
    assert harness.submit(SERVICE, invocation, execute_at_ms=at_ms) == Accepted(at_ms)
    assert isinstance(harness.row(invocation), Scheduled)
    assert harness.journal(invocation) == ["Input"]
    assert [type(action) for action in harness.take_actions()] == [SetTimer]
    harness.advance(max(delay_ms, 0) - 1)
    assert harness.status(invocation) == ("scheduled" if delay_ms > 0 else "invoked")
    harness.advance(1)
    assert harness.status(invocation) == "invoked"
    harness.check()


def test_scheduled_object_call_is_queued_when_due() -> None:
    harness = EngineHarness()
    later = harness.invoke(exclusive("k"), execute_at_ms=harness.now_ms + 10)
    holder = harness.invoke(exclusive("k"))
    assert harness.status(holder) == "invoked"
    harness.advance(10)
    assert harness.status(later) == "inboxed"
    harness.end(holder, output())
    assert harness.status(later) == "invoked"
    harness.check()


def _in_state(harness: EngineHarness, state: str) -> InvocationId:
    """Returns an idempotent call with the given status."""
    target = exclusive("k")
    match state:
        case "scheduled":
            return harness.invoke(target, execute_at_ms=harness.now_ms + 1000, idempotency_key="i")
        case "inboxed":
            harness.invoke(target)
            return harness.invoke(target, idempotency_key="i")
        case _:
            pass
    invocation = harness.invoke(target, idempotency_key="i")
    match state:
        case "suspended":
            harness.effects(invocation, sleep(1, harness.now_ms + 1000))
            harness.suspend(invocation, 1)
        case "paused":
            harness.pause(invocation)
        case "completed":
            harness.end(invocation, output(b"done"))
        case _:
            assert state == "invoked"
    assert harness.status(invocation) == state
    return invocation


STATES = ("scheduled", "inboxed", "invoked", "suspended", "paused", "completed")


@pytest.mark.parametrize("state", STATES)
def test_duplicate_call_returns_existing_invocation(state: str) -> None:
    harness = EngineHarness()
    invocation = _in_state(harness, state)
    before = harness.row(invocation)
    assert before is not None
    later_at = harness.now_ms + 5000
    outcome = harness.submit(
        exclusive("k"),
        invocation,
        body=b"another body",
        execute_at_ms=later_at,
    )
    assert isinstance(outcome, Existing)
    # Time and input of the first call are kept.
    assert outcome.execute_at_ms == before.spec.execute_at_ms
    assert harness.row(invocation) == before
    if state == "completed":
        assert outcome.result == Success(b"done")
        assert outcome.expires_at_ms == harness.now_ms + DAY_MS
    else:
        assert outcome.result is None
    harness.check()


@pytest.mark.parametrize("state", STATES)
def test_idempotent_call_gets_result_of_existing_one(state: str) -> None:
    harness = EngineHarness()
    invocation = _in_state(harness, state)
    caller = harness.invoke(OTHER)
    harness.effects(caller, call(2, invocation, exclusive("k"), idempotency_key="i"))
    if state == "completed":
        assert harness.last(caller) == "value done"
    else:
        assert harness.journal(caller)[-1] == "CallInvocationIdCompletion(1)"
        harness.operate(Kill, invocation)
        assert harness.last(caller) == "failure 409 killed"
    harness.check()


def test_several_callers_get_result_of_one_call() -> None:
    harness = EngineHarness()
    callers = [harness.invoke(OTHER) for _ in range(3)]
    child = harness.new_id()
    for caller in callers:
        harness.effects(caller, call(2, child, SERVICE, idempotency_key="i"))
    assert harness.status(child) == "invoked"
    harness.end(child, output(b"one answer"))
    assert [harness.last(caller) for caller in callers] == ["value one answer"] * 3
    harness.check()


def test_second_call_of_workflow_run_fails() -> None:
    harness = EngineHarness()
    run = harness.new_id()
    first, second, third = (harness.invoke(OTHER) for _ in range(3))
    harness.effects(first, call(2, run, workflow("k")))
    harness.effects(second, call(2, run, workflow("k")))
    assert harness.last(second) == "failure 409 the workflow method was already invoked"
    harness.end(run, output(b"signed up"))
    assert harness.last(first) == "value signed up"
    harness.effects(third, call(2, run, workflow("k")))
    assert harness.last(third) == "failure 409 the workflow method was already invoked"
    harness.check()


def test_second_send_to_workflow_run_is_ignored() -> None:
    harness = EngineHarness()
    run, caller = harness.new_id(), harness.invoke(OTHER)
    harness.effects(caller, send(1, run, workflow("k")), send(2, run, workflow("k")))
    assert harness.journal(caller)[-2:] == ["OneWayCall", "CallInvocationIdCompletion(2)"]
    assert harness.take_started().count(run) == 1
    harness.check()


def test_workflow_run_ignores_idempotency_key() -> None:
    harness = EngineHarness()
    run, caller = harness.new_id(), harness.invoke(OTHER)
    harness.effects(caller, call(2, run, workflow("k"), idempotency_key="i"))
    assert harness.started(run).spec.idempotency_key is None


def test_call_headers_keep_order_and_duplicates() -> None:
    harness = EngineHarness()
    headers = (("x", "1"), ("a", "2"), ("x", "3"))
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, call(2, child, OTHER, b"p", headers=headers))
    _, entry = harness.entries(child)[0]
    message = pb.InputCommandMessage.FromString(entry.payload)
    assert [(header.key, header.value) for header in message.headers] == list(headers)
    assert message.value.content == b"p"


def test_zero_retention_deletes_invocation_at_end() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(0, 0))
    harness.take_actions()
    harness.end(invocation, output(b"gone"))
    assert harness.status(invocation) == "free"
    assert harness.entries(invocation) == []
    assert InvocationEnded(invocation, Success(b"gone")) in harness.take_actions()
    assert harness.advance(10 * DAY_MS) == 0
    harness.check()


def test_result_is_retained_without_journal() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(1000, 0))
    harness.end(invocation, output(b"kept"))
    assert (harness.status(invocation), harness.entries(invocation)) == ("completed", [])
    assert harness.result(invocation) == Success(b"kept")
    harness.advance(999)
    assert harness.status(invocation) == "completed"
    harness.advance(1)
    assert harness.status(invocation) == "free"
    assert harness.result(invocation) is None
    harness.check()


def test_journal_expires_before_result() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(1000, 400))
    harness.end(invocation, output(b"kept"))
    harness.advance(400)
    assert (harness.status(invocation), harness.entries(invocation)) == ("completed", [])
    harness.advance(600)
    assert harness.status(invocation) == "free"
    harness.check()


def test_idempotency_key_can_be_reused_after_expiry() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(1000, 1000), idempotency_key="i")
    harness.effects(invocation, sleep(1, harness.now_ms + 5000))
    harness.end(invocation, output(b"first"))
    harness.advance(1000)
    assert harness.submit(SERVICE, invocation, retention=(9000, 9000)) == Accepted(0)
    harness.advance(5000)  # the sleep of the first call is due
    assert harness.journal(invocation) == ["Input"]
    harness.end(invocation, output(b"second"))
    assert harness.result(invocation) == Success(b"second")
    harness.check()


def test_failure_is_result_of_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.fail(invocation, 418, "teapot")
    assert harness.result(invocation) == Failure(418, "teapot")


def test_repeated_request_is_recognized() -> None:
    harness = EngineHarness()
    plain, keyed, run = harness.new_id(), harness.new_id(), harness.new_id()

    def ask(request: int) -> list[bool]:
        outcomes = [
            harness.submit(SERVICE, plain, request=request),
            harness.submit(SERVICE, keyed, idempotency_key="once", request=request),
            harness.submit(workflow("k"), run, request=request),
        ]
        return [outcome.is_repeat for outcome in outcomes if isinstance(outcome, Existing)]

    assert ask(1) == []
    # A random id is known to one client only, but several may use the same key.
    assert ask(1) == [True, True, True]
    assert ask(2) == [True, False, False]
