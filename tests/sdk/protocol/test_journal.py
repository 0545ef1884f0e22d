"""The journal of one attempt: what it replays, what it sends, and when it reports a mismatch."""

from contextlib import nullcontext

import msgspec
import pytest

from perdure.core.limits import FRAME_BYTES_MAX, HANDLER_UNSENT_BYTES_HIGH
from perdure.proto.frames import (
    REQUESTED_ACK,
    FrameReader,
    MessageType,
    encode_frame,
    encode_header,
)
from perdure.proto.input_declarations import SENDER_HEADER
from perdure.proto.rate_limits import RATE_LIMITED
from perdure.proto.runs import DEFAULT_VALUES, MIX_UP_MARKER, Retained, Run
from perdure.sdk.errors import AttemptOver, Failure, JournalMismatch, NeedsCorrection
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.commands import CANCEL_SIGNAL, FINGERPRINT_KEY, Command
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.protocol.notifications import Notification

# Field numbers in the Start message.
RUN, ENTRIES_AT_SUSPENSION, LAST_ACCEPTED = 1010, 1070, 1090
# The fingerprints of three different arguments.
A, B, C = (b"\x81\x81\x81%c" % number for number in (1, 2, 3))
CANCEL = MessageType.SIGNAL_NOTIFICATION, wire.number(2, CANCEL_SIGNAL)


class ReversingCodec:
    def encode_fingerprint(self, content):
        return content[::-1]

    decode_arguments = encode_fingerprint


def step(completion, fingerprint=b"", error=""):
    kind, payload = commands.run(completion, "charge")
    payload += fingerprint and FINGERPRINT_KEY + fingerprint
    return Command(kind, payload + commands.encode_earlier_error(error))


def result(completion):
    value = wire.value(wire.VALUE, b"%d" % completion)
    return MessageType.RUN_COMPLETION, wire.number(1, completion) + value


def feed(journal, *messages):
    journal.feed(b"".join(encode_frame(*message) for message in messages))


def replay(*entries, start=b"", request=b"", codec=None):
    """Returns a journal that has received its input, followed by the recorded ``entries``."""
    journal = Journal(7, codec)
    start += wire.text(2, "inv_1") + wire.number(3, 1 + len(entries))
    feed(journal, (MessageType.START, start), (MessageType.INPUT_COMMAND, request), *entries)
    return journal


def sent(journal):
    frames = FrameReader(FRAME_BYTES_MAX).feed(journal.take_output())
    return [Command(frame.type, frame.payload) for frame in frames]


def mismatch_if(condition):
    return pytest.raises(JournalMismatch) if condition else nullcontext()


# --- Messages from the server ---------------------------------------------------------------------


def test_journal_is_complete_only_after_its_last_recorded_entry():
    journal = Journal(7)
    start, request = (MessageType.START, wire.number(3, 3)), (MessageType.INPUT_COMMAND, b"")
    for message in (start, request, (MessageType.PERMIT, b""), step(1), result(1)):
        assert not journal.is_complete
        feed(journal, message)
    assert journal.is_complete
    assert journal.entries_at_last_command == 2


def test_handler_receives_its_input_without_the_sender_header():
    request = wire.value(14, b"order") + wire.headers(1, {"a": "1", SENDER_HEADER: "x"})
    journal = replay(request=request)
    assert (journal.input, journal.headers) == (b"order", {"a": "1"})


@pytest.mark.parametrize(
    ("fields", "name", "default", "value"),
    [
        (wire.headers(4, {"a": "1"}) + wire.text(1002, "b"), "state", {}, {"a": b"1", "b": None}),
        (wire.number(5, 1), "is_state_complete", True, False),
        (wire.number(9, 4) + wire.data(RUN, b""), "seed", 0, 4),
        (wire.number(9, 4) + wire.data(RUN, msgspec.msgpack.encode(Run(1, 5))), "seed", 0, 5),
        (wire.data(1000, b""), "declared_input", None, ""),
        (wire.data(1031, b""), "is_unique", False, True),
        (wire.data(1040, b""), "needs_retry_permit", False, True),
        (wire.text(1060, "a") + wire.text(1060, "b"), "changed_keys", (), ("a", "b")),
    ],
)
def test_start_message_is_decoded(fields, name, default, value):
    assert getattr(replay().start, name) == default
    assert getattr(replay(start=fields).start, name) == value


def test_step_key_depends_on_the_seed_the_step_and_its_digest():
    start = replay(start=wire.number(9, 0xF1)).start
    assert (start.step_key(1, b""), start.step_key(2, b"\x03")) == ("inv_1-f1-1", "inv_1-f2-2")


def test_notifications_are_delivered_in_order_of_arrival():
    journal = replay(result(2), CANCEL, (MessageType.SIGNAL_NOTIFICATION, wire.text(3, "paid")))
    feed(journal, (MessageType.PROPOSE_RUN_COMPLETION_ACK, wire.number(1, 1)))
    assert [journal.take_notification() for _ in range(journal.received_notifications)] == [
        Notification(2, None, wire.VALUE, wire.data(1, b"2")),
        Notification(None, CANCEL_SIGNAL, wire.VOID, b""),
        Notification(None, "paid", wire.VOID, b""),
        Notification(1, None, None, b""),
    ]


@pytest.mark.parametrize(
    ("kind", "payload", "expected"),
    [
        (MessageType.POOLED, b"", ["is_pooled"]),
        (MessageType.POOLED, RATE_LIMITED, ["is_pooled", "is_rate_limited"]),
        (MessageType.HANDLER_PAUSED, b"", ["is_handler_paused"]),
        (MessageType.STORED, b"stored", [b"stored"]),
        (MessageType.PERMIT, b"", ["permit"]),
        (MessageType.COMMAND_ACK, b"", []),
    ],
)
def test_control_messages_have_only_their_own_effect(kind, payload, expected):
    journal, calls = replay(), []
    journal.on_stored, journal.on_permit = calls.append, lambda: calls.append("permit")
    feed(journal, (kind, payload))
    flags = ("is_pooled", "is_rate_limited", "is_handler_paused", "is_replaying")
    assert calls + [flag for flag in flags if getattr(journal, flag)] == expected


def test_oversized_message_is_rejected():
    with pytest.raises(wire.InvalidMessage, match="size limit"):
        replay().feed(encode_header(MessageType.RUN_COMPLETION, FRAME_BYTES_MAX + 1))


def test_recorded_default_values_are_available_before_the_replay():
    request = commands.Request("S", DEFAULT_VALUES, "", b"", {}, None)
    journal = replay(
        commands.run(1, DEFAULT_VALUES),
        commands.run(2, DEFAULT_VALUES),
        commands.run(3, f"{DEFAULT_VALUES}!"),
        commands.call(request, id_completion=4, completion=5),
        *map(result, (1, 3, 5)),
    )
    assert journal.default_values == {1: b"1", 2: None}


# --- Replaying commands ---------------------------------------------------------------------------


def test_only_new_commands_are_sent():
    journal, new = replay(step(1, A), step(2)), []
    journal.before_new_command = lambda _: new.append(journal.last_command)
    assert (journal.peek(), journal.last_recorded) == (step(1, A), step(2))
    for completion in (1, 2, 3):
        journal.add(step(completion), fingerprint=A)
    assert (sent(journal), new) == ([step(3, A)], [3])
    assert journal.peek() is journal.last_recorded is journal.arguments is None
    assert sent(journal) == []


def test_replay_returns_the_recorded_value():
    journal = replay(recorded := commands.eager_get("key", b"old"))
    assert journal.add(commands.eager_get("key", b"new")) == recorded
    assert journal.arguments is None


@pytest.mark.parametrize("other", [commands.run(1, "refund"), step(2), commands.sleep(1, 5)])
def test_different_command_is_a_mismatch_after_which_nothing_is_sent(other):
    journal = replay(step(1))
    for command in (other, step(1)):
        with pytest.raises(JournalMismatch, match='recorded #1  step "charge"'):
            journal.add(command)
    assert sent(journal) == []


def test_first_mismatch_is_reported_with_its_index_and_location():
    journal, reported = replay(step(1), result(1), step(2), step(3)), []
    journal.before_mismatch = reported.append
    journal.add(step(1), "shop.py:1")
    for completion in (7, 8):
        with pytest.raises(JournalMismatch):
            journal.add(step(completion), "shop.py:2")
    message, *details = journal.divergence
    assert (details, reported) == ([3, step(2), step(7), "shop.py:2"], [step(2)])
    for fact in ("inv_1", "#1, shop.py:1", "shop.py:2", "previous definition"):
        assert fact in message


def test_indexes_count_notifications_as_well_as_commands():
    journal = replay(step(1), result(1), step(2), result(2))
    assert list(map(journal.index_of, range(5))) == [0, 1, 3, 5, 6]


def test_ids_are_allocated_in_order_and_avoid_the_reserved_signals():
    journal = replay()
    ids = [(journal.next_completion(), journal.next_signal()) for _ in range(2)]
    assert ids == [(1, 17), (2, 18)]


@pytest.mark.parametrize(
    ("is_strict", "retained", "is_mismatch"),
    [(False, [], False), (True, [], True), (True, [0], True), (True, [0, 1], False)],
)
def test_strict_replay_compares_values_unless_a_rerun_retained_them(
    is_strict, retained, is_mismatch
):
    run = Run(1, 0, retained=tuple(Retained(last, 0, 0) for last in retained))
    start = wire.data(RUN, msgspec.msgpack.encode(run))
    journal = replay(commands.set_state("key", b"1"), start=start)
    journal.is_strict = is_strict
    with mismatch_if(is_mismatch):
        journal.add(commands.set_state("key", b"2"))


@pytest.mark.parametrize("reached", [0, 1, 2])
def test_handler_must_reach_every_recorded_command(reached):
    journal = replay(step(1), step(2))
    for _ in range(reached):
        journal.add(step(journal.next_completion()))
    with mismatch_if(reached < 2):
        journal.check_complete("the handler returns")


@pytest.mark.parametrize("completion", [2, 3])
def test_result_that_is_due_before_its_command_is_a_mismatch(completion):
    journal = replay(step(1), step(2), step(3), result(1), result(completion))
    journal.add(step(1))
    journal.check_reached(1)
    with pytest.raises(JournalMismatch, match=r"recorded #2 .*\n.* waits before reaching it"):
        journal.check_reached(completion)


def test_callback_runs_once_when_its_command_has_been_replayed():
    journal, calls = replay(step(1), step(2)), []
    journal.call_after(2, lambda: calls.append(journal.last_command))
    journal.add(step(1))
    journal.put_back_command(journal.add(step(2)))
    journal.add(step(2))
    assert calls == [2]


def test_command_that_is_put_back_is_replayed_with_the_same_id():
    journal = replay(step(1), step(2))
    recorded = journal.add(step(journal.next_completion()))
    journal.next_completion()
    assert list(journal.put_back_command(recorded)) == [1, 2]
    assert (journal.last_command, journal.next_completion(), journal.peek()) == (0, 1, recorded)


def test_peeking_finds_only_the_values_of_a_steps_remaining_calls():
    failure = MessageType.RUN_COMPLETION, wire.number(1, 3) + wire.data(wire.FAILURE, b"")
    steps = step(1), step(2), step(3), commands.run(4, "refund")
    journal = replay(*steps, failure, *map(result, (1, 2, 4)))
    journal.add(step(1))
    assert journal.peek_results("charge") == [b"2"]


# --- Changed arguments ----------------------------------------------------------------------------


@pytest.mark.parametrize("codec", [None, ReversingCodec()], ids=["plain", "encoded"])
@pytest.mark.parametrize(
    ("recorded", "now", "accepted", "is_mix_up"),
    [
        pytest.param([A, B], [A, B], 0, False, id="unchanged"),
        pytest.param([A, B], [C, B], 0, False, id="edited"),
        pytest.param([A, B], [B, A], 0, True, id="swapped"),
        pytest.param([A], [B, A], 0, True, id="moved to a new step"),
        pytest.param([A, B], [B, A], 2, False, id="accepted"),
    ],
)
def test_arguments_may_change_but_not_move(codec, recorded, now, accepted, is_mix_up):
    first = replay(codec=codec)
    for fingerprint in recorded:
        first.add(step(first.next_completion()), fingerprint=fingerprint)
    journal = replay(*sent(first), start=wire.number(LAST_ACCEPTED, accepted), codec=codec)
    with mismatch_if(is_mix_up):
        for fingerprint in now:
            journal.add(step(journal.next_completion()), fingerprint=fingerprint)


@pytest.mark.parametrize(("first", "is_mix_up"), [(B, False), (C, True)])
def test_steps_with_equal_results_may_swap_arguments_if_none_are_lost(first, is_mix_up):
    value = wire.value(wire.VALUE, b"null")
    results = [(MessageType.RUN_COMPLETION, wire.number(1, each) + value) for each in (1, 2)]
    journal = replay(step(1, A), step(2, B), step(3), *results)
    journal.add(step(1), fingerprint=first)
    journal.add(step(2), fingerprint=A)
    with mismatch_if(is_mix_up):
        journal.add(step(3))


@pytest.mark.parametrize("has_waited", [False, True])
def test_elapsed_time_may_reach_a_recorded_value_only_after_a_wait(has_waited):
    journal = replay(step(1, A), step(2, B))
    journal.add(step(1), fingerprint=A)
    journal.add(step(2), fingerprint=A)
    if has_waited:
        journal.check_complete("the handler waits")
    with mismatch_if(not has_waited):
        journal.add(step(3), fingerprint=B)


def test_codec_hides_the_fingerprint():
    journal = replay(codec=ReversingCodec())
    journal.add(step(1), fingerprint=A)
    journal.add(step(2))
    fingerprints = list(map(commands.read_fingerprint, sent(journal)))
    assert fingerprints == [(None, b'"10181818"'), (None, None)]


@pytest.mark.parametrize(("finished", "output"), [(1, [commands.run(4, MIX_UP_MARKER)]), (2, [])])
def test_mix_up_discards_unsent_output_and_marks_a_wrong_result(finished, output):
    journal = replay(step(1, A))
    journal.add(step(journal.next_completion()), fingerprint=B)
    journal.add(step(journal.next_completion()), fingerprint=C)
    journal.propose(finished, b"receipt")
    with pytest.raises(JournalMismatch, match="moved to #3"):
        journal.add(step(journal.next_completion()), fingerprint=A)
    assert sent(journal) == output


def test_later_commands_raise_the_first_mix_up():
    journal = replay(step(1, A), step(2, B), step(3, C))
    journal.add(step(1), fingerprint=C)
    for completion, fingerprint in ((2, A), (3, B), (4, b"")):
        with pytest.raises(JournalMismatch, match="moved to #2"):
            journal.add(step(completion), fingerprint=fingerprint)


def test_mix_up_marker_stops_the_replay():
    journal = replay(commands.run(3, MIX_UP_MARKER), CANCEL)
    journal.take_notification()
    with pytest.raises(JournalMismatch, match="--accept-arguments"):
        journal.check_complete("the handler waits")


@pytest.mark.parametrize("marker_id", [1, 3])
@pytest.mark.parametrize("wait", [Journal.take_notification, lambda each: each.check_complete("")])
def test_accepted_marker_is_skipped_without_reusing_an_id(marker_id, wait):
    marker = commands.run(marker_id, MIX_UP_MARKER)
    journal = replay(marker, CANCEL, CANCEL, start=wire.number(LAST_ACCEPTED, 2))
    used = [marker_id, journal.next_completion(), journal.next_completion()]
    wait(journal)
    wait(journal)
    assert (journal.peek(), journal.next_completion()) == (None, max(used) + 1)


def test_accepting_arguments_skips_no_ordinary_step():
    with pytest.raises(JournalMismatch):
        replay(step(1), start=wire.number(LAST_ACCEPTED, 1)).check_complete("the handler waits")


# --- Delivering notifications ---------------------------------------------------------------------


@pytest.mark.parametrize("take", [Journal.take_notification, lambda each: each.take_completion(1)])
def test_replay_lasts_until_the_recorded_results_are_delivered(take):
    assert replay(step(1)).is_replaying
    journal = replay(step(1), result(1), result(1))
    feed(journal, result(1))
    journal.add(step(1))
    for is_replaying in (True, False, False):
        take(journal)
        assert journal.is_replaying == is_replaying


def test_results_and_cancellations_can_be_taken_out_of_order():
    journal = replay(result(1), result(2), CANCEL, result(3))
    assert list(filter(journal.has_completion_before_cancel, range(5))) == [1, 2]
    assert journal.take_completion(2).completion == 2
    assert journal.take_completion(2) is None
    for is_queued in (True, False):
        assert journal.has_cancel() == journal.take_cancel() == is_queued
    assert list(filter(journal.has_completion, range(5))) == [1, 3]


def test_commands_are_counted_up_to_the_first_queued_cancellation():
    journal = replay(step(1), CANCEL, step(2), step(3), CANCEL, step(4), result(1))
    assert journal.count_commands_before_cancel() == 1
    journal.add(step(1))
    journal.add(step(2))
    for count in (0, 1, 0):
        assert journal.count_commands_before_cancel() == count
        journal.take_cancel()
    assert replay(step(1)).count_commands_before_cancel() == 0


def test_handler_wakes_up_at_the_first_notification_after_its_suspension():
    entries = result(1), result(2), step(4), result(3)
    assert not replay(*entries).is_before_wake_up
    journal = replay(*entries, start=wire.number(ENTRIES_AT_SUSPENSION, 2))
    for is_before in (True, False):
        journal.take_notification()
        assert journal.is_before_wake_up == is_before
    journal.add(step(4))
    journal.take_notification()
    assert journal.commands_left_at_wake_up == 1


@pytest.mark.parametrize(("length", "is_before"), [(2, False), (3, True)])
def test_only_a_cancellation_after_the_suspension_wakes_the_handler(length, is_before):
    journal = replay(result(1), CANCEL, start=wire.number(ENTRIES_AT_SUSPENSION, length))
    journal.take_cancel()
    assert (journal.is_before_wake_up, journal.notifications_before_suspension) == (is_before, 1)


def test_deferred_cancellation_comes_next_without_ending_the_replay():
    journal = replay(CANCEL, result(1), start=wire.number(ENTRIES_AT_SUSPENSION, 3))
    journal.take_cancel()
    journal.put_back_cancel()
    assert journal.take_notification().signal == CANCEL_SIGNAL
    assert (journal.is_replaying, journal.notifications_before_suspension) == (True, 1)


def test_deferred_cancellation_does_not_restart_the_replay():
    journal = replay(CANCEL)
    journal.take_cancel()
    journal.put_back_cancel()
    assert (journal.is_replaying, journal.notifications_before_suspension) == (False, 0)


# --- Retryable errors -----------------------------------------------------------------------------


def test_command_names_the_first_error_that_it_follows():
    journal = replay()
    journal.note_task_error(KeyError())
    journal.note_error(OSError())
    journal.add(step(1))
    journal.add(step(2))
    try:
        raise ValueError
    except ValueError:
        journal.add(step(3))
    labels = map(commands.read_earlier_error, sent(journal))
    assert [label.partition(" ")[0] for label in labels] == ["KeyError", "", "ValueError"]


@pytest.mark.parametrize(
    "diverge", [lambda each: each.add(step(2)), lambda each: each.check_complete("")]
)
@pytest.mark.parametrize(
    ("error", "recurs", "is_blamed"),
    [("KeyError", False, True), ("KeyError", True, False), ("", False, False)],
)
def test_mismatch_blames_an_error_only_if_it_has_vanished(diverge, error, recurs, is_blamed):
    journal = replay(step(1, error=error))
    if recurs:
        journal.note_error(KeyError())
    with pytest.raises(JournalMismatch) as raised:
        diverge(journal)
    assert ("error" in str(raised.value)) == is_blamed


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        pytest.param(lambda each: each.note_task_error(OSError()), [1], id="second error"),
        pytest.param(lambda each: each.propose(2, b""), [1], id="later value"),
        pytest.param(lambda each: each.propose(1, b""), [1, 2, 3, 4], id="earlier step finishes"),
        pytest.param(Journal.take_notification, [1, 2, 3, 4], id="handler resumes"),
        pytest.param(Journal.take_output, [3, 4], id="output is sent"),
    ],
)
def test_steps_after_a_tasks_error_are_withdrawn_while_that_is_harmless(event, expected):
    journal, error = replay(CANCEL), KeyError()
    journal.add(step(journal.next_completion()))
    journal.note_task_error(error)
    journal.add(step(journal.next_completion()))
    event(journal)
    journal.add(step(3))
    journal.add(step(4))
    journal.withdraw_after(error)
    assert list(map(commands.read_completion, filter(commands.is_run, sent(journal)))) == expected


def test_unrelated_error_withdraws_nothing():
    journal, error = replay(), KeyError()
    journal.note_task_error(error)
    journal.add(step(1))
    journal.withdraw_after(OSError())
    assert sent(journal) == [step(1, error="KeyError")]


# --- Output ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("is_awaited", "flags"), [(True, REQUESTED_ACK), (False, 0)])
@pytest.mark.parametrize(("outcome", "field"), [(b"receipt", 14), (Failure(500, "no", {}), 15)])
def test_proposed_result_is_unsent_until_the_output_is_taken(outcome, field, is_awaited, flags):
    journal = replay()
    journal.propose(1, outcome, is_awaited=is_awaited)
    assert journal.has_unsent_value
    (frame,) = FrameReader(FRAME_BYTES_MAX).feed(journal.take_output())
    assert (frame.type, frame.flags) == (MessageType.PROPOSE_RUN_COMPLETION, flags)
    assert list(dict(wire.fields(frame.payload))) == [1, field]
    assert not journal.has_unsent_value


def test_new_command_has_the_stamp_and_the_callers_location():
    journal = replay()
    journal.stamp = commands.encode_abandoned_sagas(2, 1)
    journal.add(step(1))
    assert commands.read_abandoned_sagas(*sent(journal)) == (2, 1)
    assert "test_journal.py" in journal.last_place


def test_nothing_is_recorded_after_the_attempt_has_ended():
    journal = replay()
    journal.end(MessageType.SUSPENSION)
    with pytest.raises(AttemptOver):
        journal.add(step(1))
    assert sent(journal) == [(MessageType.SUSPENSION, b"")]


def test_high_water_mark_counts_only_unsent_commands():
    journal, calls = replay(), []
    journal.on_much_unsent = lambda: calls.append(journal.last_command)
    half = commands.set_state("key", bytes(HANDLER_UNSENT_BYTES_HIGH // 2))
    for _ in range(2):
        journal.add(half)
        journal.add(half)
        journal.take_output()
    assert calls == [2, 4]


def test_oversized_command_is_not_sent(monkeypatch):
    monkeypatch.setattr("perdure.sdk.protocol.sizes.FRAME_BYTES_MAX", HANDLER_UNSENT_BYTES_HIGH)
    journal = replay()
    with pytest.raises(NeedsCorrection, match='state "key"'):
        journal.add(commands.set_state("key", bytes(HANDLER_UNSENT_BYTES_HIGH)))
    assert sent(journal) == []
