"""Effects of each command, its journal entry, and the completions that follow directly."""

import pytest
from tests.engine.engine_harness import PIN, EngineHarness, any_of, harness_at, result_text
from tests.engine.entries import (
    DAY_MS,
    OTHER,
    call,
    clear_all_state,
    clear_state,
    exclusive,
    get_eager_state,
    get_state,
    get_state_keys,
    output,
    output_failure,
    run,
    run_failure,
    run_result,
    send,
    set_state,
    shared,
    sleep,
)

from perdure.core.ids import format_invocation_id
from perdure.core.invariant import InvariantViolation
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import NoOutput, Recorded, Stale
from perdure.engine.commands.apply_version import STATE_KEY_PREFIXES
from perdure.engine.commands.commands import Effects, Kill
from perdure.engine.commands.effects import Append, AttemptFailed, End, PauseAttempt, Suspend
from perdure.engine.invocations.accept import start_scheduled
from perdure.engine.tables.invocations import Failure, Pin, Success
from perdure.engine.tables.journal import AttemptFailure, EventKind
from perdure.proto import service_pb2 as pb


def test_journal_order_of_commands_and_completions() -> None:
    harness = EngineHarness()
    counter = harness.invoke(exclusive("k"))
    recorded = harness.effects(
        counter,
        get_state(1, b"a"),
        run(2),
        set_state(b"a", b"1"),
        get_state(3, b"a"),
        run_result(2, b"r"),
    )
    assert recorded == Recorded((1, 3, 4, 5, 7), (1, 0, 0, 1, 0), 8, True)
    assert harness.journal(counter) == [
        "Input",
        "GetLazyState(1)",
        "GetLazyStateCompletion(1)",
        "Run(2)",
        "SetState",
        "GetLazyState(3)",
        "GetLazyStateCompletion(3)",
        "RunCompletion(2)",
    ]
    assert result_text(harness.notification(counter, 2)) == "void"
    assert result_text(harness.notification(counter, 6)) == "value 1"
    # Commands and entries have separate counters.
    progress = harness.started(counter).progress
    assert (progress.journal_length, progress.command_count) == (8, 5)
    harness.check()


def test_payload_with_unknown_fields_is_stored_unchanged() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    unknown = bytes.fromhex("fa0603616263")  # field 111, length-delimited
    entry = run(1, "step")
    harness.effects(invocation, Append(entry.type_code, entry.payload + unknown))
    _, stored = harness.entries(invocation)[1]
    assert stored.payload == entry.payload + unknown


def test_first_journal_entry_pins_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, AttemptFailed(AttemptFailure(500, "no")))
    assert harness.started(invocation).progress.pin is None
    harness.suspend(invocation, "#1")
    assert harness.started(invocation).progress.pin is None
    harness.signal(invocation, 1)
    first, second = Pin("dp_first", 6), Pin("dp_second", 7)
    harness.effects(invocation, run(1), pin=first)
    harness.effects(invocation, run(2), pin=second)
    assert harness.started(invocation).progress.pin == first


def test_run_result_pins_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, run_result(1, b"x"))
    assert harness.started(invocation).progress.pin == PIN


def test_failed_attempt_keeps_modification_time() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, run(1))
    modified = harness.started(invocation).progress.modified_at_ms
    harness.now_ms += 500
    harness.effects(invocation, AttemptFailed(AttemptFailure(500, "no")))
    assert harness.started(invocation).progress.modified_at_ms == modified
    harness.effects(invocation, run_result(1, b""))
    assert harness.started(invocation).progress.modified_at_ms == harness.now_ms


def test_repeated_failure_is_one_event() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    same, other = AttemptFailure(500, "no"), AttemptFailure(500, "not now")
    for failure in (same, same, other, same):
        harness.effects(invocation, AttemptFailed(failure))
    harness.effects(invocation, run(1), AttemptFailed(same))
    events = harness.events(invocation)
    assert [(event.after_index, event.failure) for event in events] == [
        (0, same),
        (0, other),
        (0, same),
        (1, same),
    ]
    assert {event.kind for event in events} == {EventKind.TRANSIENT_ERROR}


def test_run_completions_in_any_order() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, run(1), run(2))
    harness.effects(invocation, run_failure(2, 500, "bad"))
    harness.effects(invocation, run_result(1, b""))
    assert harness.journal(invocation)[3:] == ["RunCompletion(2)", "RunCompletion(1)"]
    assert result_text(harness.notification(invocation, 3)) == "failure 500 bad"
    assert result_text(harness.notification(invocation, 4)) == "value"


# --- State ---------------------------------------------------------------------------------------


def test_state_write_is_visible_immediately() -> None:
    harness = EngineHarness()
    writer, reader = harness.invoke(exclusive("k")), harness.invoke(shared("k"))
    harness.effects(writer, set_state(b"a", b"1"))
    harness.effects(reader, get_state(1, b"a"))
    assert harness.last(reader) == "value 1"
    harness.operate(Kill, writer)
    harness.effects(reader, get_state(2, b"a"))
    assert harness.last(reader) == "value 1"
    harness.check()


def test_empty_state_value_is_not_missing() -> None:
    harness = EngineHarness()
    counter = harness.invoke(exclusive("k"))
    harness.effects(counter, set_state(b"a", b""), get_state(1, b"a"))
    message = harness.notification(counter, 3)
    assert message.WhichOneof("result") == "value"
    harness.effects(counter, clear_state(b"a"), get_state(2, b"a"))
    assert harness.last(counter) == "void"


def test_state_keys_are_sorted() -> None:
    harness = EngineHarness()
    counter = harness.invoke(exclusive("k"))
    long = b"k" * 400
    keys = [b"b", b"a", b"\xc3\xa9", b"B", long, long + b"0"]
    harness.effects(counter, *(set_state(key, b"v") for key in keys), get_state_keys(1))
    message = harness.notification(counter, len(keys) + 2)
    assert list(message.state_keys.keys) == sorted(keys)
    harness.effects(counter, clear_all_state(), get_state_keys(2))
    assert harness.last(counter) == "keys []"
    assert harness.notification(
        counter, -1 + harness.started(counter).progress.journal_length
    ).HasField("state_keys")
    harness.check()


@pytest.mark.parametrize("version", [STATE_KEY_PREFIXES - 1, STATE_KEY_PREFIXES])
@pytest.mark.parametrize("length", [0, 1, 215, 216, 217, 246, 247, 600])  # long keys are hashed
def test_state_keys_are_listed_by_prefix(version: int, length: int) -> None:
    harness = harness_at(version)
    counter = harness.invoke(exclusive("k"))
    stem = b"k" * length
    flushed = [b"a", stem + b"/", stem + b"/b", stem + b"/" + b"c" * 300, stem + b"0"]
    unflushed = [b"z", stem + b"/a", stem + b"."]
    harness.effects(counter, *(set_state(key, b"v") for key in (*flushed, stem + b"/gone")))
    harness.partitions[0].flush()
    harness.effects(counter, *(set_state(key, b"v") for key in unflushed))
    harness.effects(counter, clear_state(stem + b"/gone"), get_state_keys(1, stem + b"/"))
    prefix = stem + b"/" if version >= STATE_KEY_PREFIXES else b""
    expected = sorted(key.decode() for key in flushed + unflushed if key.startswith(prefix))
    assert harness.last(counter) == f"keys {expected}"
    harness.effects(counter, clear_all_state(), get_state_keys(2, stem + b"/"))
    assert harness.last(counter) == "keys []"
    harness.check()


def test_objects_have_separate_state() -> None:
    harness = EngineHarness()
    one, two = harness.invoke(exclusive("a")), harness.invoke(exclusive("b"))
    harness.effects(one, set_state(b"x", b"1"))
    harness.effects(two, get_state(1, b"x"))
    assert harness.last(two) == "void"


def test_eager_state_read_is_only_recorded() -> None:
    harness = EngineHarness()
    counter = harness.invoke(exclusive("k"))
    recorded = harness.effects(counter, get_eager_state(b"a", None), get_eager_state(b"b", b""))
    assert recorded == Recorded((1, 2), (0, 0), 3, True)


@pytest.mark.parametrize("command", [set_state(b"k", b""), clear_all_state(), get_state(1, b"k")])
def test_state_command_of_plain_service_violates_invariant(command: Append) -> None:
    """Leaders reject these commands. Without a key, clearing the state would affect all objects."""
    harness = EngineHarness()
    invocation = harness.invoke()
    with pytest.raises(InvariantViolation, match="only keyed handlers"):
        harness.effects(invocation, command)


# --- Sleep and timers ----------------------------------------------------------------------------


@pytest.mark.parametrize("until_ms", [0, 1, 1_700_000_000_000])
def test_sleep_until_past_time_completes(until_ms: int) -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, until_ms))
    assert harness.journal(invocation) == ["Input", "Sleep(1)"]
    assert harness.advance(0) == 1
    assert harness.journal(invocation) == ["Input", "Sleep(1)", "SleepCompletion(1)"]
    assert harness.last(invocation) == "void"


def test_sleep_without_end() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, 2**64 - 1))
    assert harness.advance(10**15) == 0
    harness.check()


def test_retention_without_end() -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(2**64 - 1, 2**64 - 1))
    harness.end(invocation, output())
    assert harness.advance(10**15) == 0
    assert harness.expires_at_ms(invocation) == 2**64 - 1  # other nodes must be able to decode it
    harness.check()


def test_timer_of_completed_invocation_is_ignored() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, harness.now_ms + 10))
    harness.operate(Kill, invocation)
    assert harness.advance(10) == 1
    assert harness.journal(invocation) == ["Input", "Sleep(1)"]


def test_timer_fires_once() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, harness.now_ms + 10), sleep(2, harness.now_ms + 10))
    assert harness.advance(10) == 2
    assert harness.advance(10) == 0
    assert harness.journal(invocation)[3:] == ["SleepCompletion(1)", "SleepCompletion(2)"]


def test_start_of_unknown_invocation_is_ignored() -> None:
    harness = EngineHarness()
    partition = harness.partitions[0]
    context = ApplyContext(partition.store, partition.machine._partition, 1, 1, 0, 0)
    start_scheduled(context, harness.new_id(), 1)
    assert context.actions == []


# --- Calls ---------------------------------------------------------------------------------------


def test_call_returns_invocation_id_before_result() -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    recorded = harness.effects(caller, call(2, child, OTHER))
    assert recorded == Recorded((1,), (1,), 3, True)
    assert harness.last(caller) == f"id {format_invocation_id(child)}"
    harness.end(child, output_failure(418, "teapot", kind="blue"))
    message = harness.notification(caller, 3)
    assert result_text(message) == "failure 418 teapot"
    assert [(m.key, m.value) for m in message.failure.metadata] == [("kind", "blue")]
    harness.check()


def test_one_way_call_has_no_result() -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, send(1, child, OTHER))
    harness.end(child, output())
    assert harness.journal(caller) == ["Input", "OneWayCall", "CallInvocationIdCompletion(1)"]


@pytest.mark.parametrize("offset_ms", [-1000, 1000])
def test_delayed_send_is_scheduled(offset_ms: int) -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, send(1, child, OTHER, invoke_time=harness.now_ms + offset_ms))
    assert harness.status(child) == "scheduled"
    harness.advance(max(offset_ms, 0))
    assert harness.status(child) == "invoked"


def test_object_calls_are_queued_in_order() -> None:
    harness = EngineHarness()
    caller = harness.invoke()
    children = [harness.new_id() for _ in range(3)]
    target = exclusive("k")
    harness.effects(
        caller,
        call(2, children[0], target),
        send(3, children[1], target),
        call(5, children[2], target),
    )
    for position, child in enumerate(children):
        waiting = children[position + 1 :]
        assert [harness.status(each) for each in waiting] == ["inboxed"] * len(waiting)
        harness.end(child, output())
    harness.check()


def test_result_for_completed_caller_is_ignored() -> None:
    harness = EngineHarness()
    caller, child = harness.invoke(), harness.new_id()
    harness.effects(caller, call(2, child, OTHER))
    harness.end(caller, output())
    before = harness.journal(caller)
    harness.end(child, output())
    assert harness.journal(caller) == before


def test_result_for_earlier_caller_with_same_id_is_ignored() -> None:
    harness = EngineHarness()
    child = harness.new_id()
    caller = harness.invoke(retention=(10, 10), idempotency_key="i")
    harness.effects(caller, call(2, child, OTHER))
    harness.end(caller, output())
    harness.advance(10)
    harness.invoke(id=caller)
    harness.end(child, output(b"late"))
    assert harness.journal(caller) == ["Input"]


# --- End -----------------------------------------------------------------------------------------


def test_last_output_is_result() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, output(b"of an attempt that died"))
    harness.end(invocation, output(b"final"))
    assert harness.result(invocation) == Success(b"final")


def test_output_of_earlier_attempt_is_used() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, output(b"kept"), run(1))
    harness.end(invocation)
    assert harness.result(invocation) == Success(b"kept")


def test_attempt_without_output_fails() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    outcome = harness.end(invocation, run(1))
    assert outcome == NoOutput(Recorded((1,), (0,), 2, False))
    # Entries and session are kept, and the attempt is retried.
    assert harness.journal(invocation) == ["Input", "Run(1)"]
    harness.end(invocation, output(b"at last"))
    assert harness.result(invocation) == Success(b"at last")
    harness.check()


def test_failure_code_beyond_16_bits_becomes_500() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.end(invocation, output_failure(70_000, "odd"))
    assert harness.result(invocation) == Failure(500, "odd")


def test_effects_of_old_session_are_stale() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    old = harness.session(invocation)
    harness.suspend(invocation, "#17")
    harness.signal(invocation, 17)
    assert harness.session(invocation) != old
    before = harness.journal(invocation)
    assert harness.effects(invocation, run(1), End(), session=old) == Stale()
    assert harness.journal(invocation) == before


@pytest.mark.parametrize("state", ["completed", "free", "suspended", "paused"])
def test_effects_without_session_are_stale(state: str) -> None:
    harness = EngineHarness()
    invocation = harness.invoke(retention=(0, 0) if state == "free" else (DAY_MS, DAY_MS))
    session = harness.session(invocation)
    match state:
        case "suspended":
            harness.suspend(invocation, "#17")
        case "paused":
            harness.effects(invocation, PauseAttempt(AttemptFailure(500, "stop")))
        case _:
            harness.end(invocation, output())
    assert harness.status(invocation) == state
    harness.take_actions()
    for effect in (run(1), output(), Suspend(any_of(1), 0), End()):
        command = Effects(invocation, session, PIN, [effect])
        assert harness.propose(command, harness.partition_for(invocation)) == Stale()
    assert harness.take_actions() == []


def test_end_keeps_last_output() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, output(b"x"), End())
    message = pb.OutputCommandMessage.FromString(harness.entries(invocation)[-1][1].payload)
    assert message.value.content == b"x"
