"""Order of records, epochs and time, and messages between partitions."""

import pytest
from tests.engine.engine_harness import FIRST_MS, PIN, EngineHarness, Partition, outgoing_count
from tests.engine.entries import DAY_MS, OTHER, SERVICE, call, exclusive, output, send, send_signal

from perdure.core.invariant import InvariantViolation
from perdure.core.limits import FRAME_BYTES_MAX, MIB, RECORD_BYTES_MAX
from perdure.engine.commands.actions import LeaderAnnounced, MessageApplied
from perdure.engine.commands.commands import (
    Announce,
    Cancel,
    Complete,
    Effects,
    Signal,
    TrimOutbox,
    decode_command,
    encode_command,
)
from perdure.engine.commands.effects import End
from perdure.engine.invocations.notifications import void
from perdure.engine.state_machine import Origin
from perdure.engine.tables.invocations import CallerSink
from perdure.engine.tables.keys import outbox_key
from perdure.engine.tables.timers import inbound_counter, outbox_counter


def test_records_are_applied_in_order() -> None:
    partition = Partition(0, 1)
    command = Announce(1, 1, 1, 1, "perdure")
    partition.machine.apply(1, 1, FIRST_MS, command)
    for lsn in (1, 3):
        with pytest.raises(InvariantViolation, match="in order"):
            partition.machine.apply(lsn, 1, FIRST_MS, command)


def test_epochs_never_decrease() -> None:
    partition = Partition(0, 1)
    partition.machine.apply(1, 5, FIRST_MS, Announce(5, 1, 1, 1, ""))
    with pytest.raises(InvariantViolation, match="epochs"):
        partition.machine.apply(2, 4, FIRST_MS, Announce(4, 1, 1, 1, ""))


def test_partition_time_never_decreases() -> None:
    harness = EngineHarness()
    first = harness.invoke()
    harness.now_ms -= 60_000
    second = harness.invoke()
    assert harness.started(first).spec.created_at_ms == FIRST_MS
    assert harness.started(second).spec.created_at_ms == FIRST_MS
    harness.check()


def test_announcement_returns_action() -> None:
    partition = Partition(0, 1)
    _, actions = partition.machine.apply(1, 7, FIRST_MS, Announce(7, 1, 2, 99, ""))
    assert actions == [LeaderAnnounced(7, 99)]


def test_command_encoding_round_trip() -> None:
    harness = EngineHarness()
    child = harness.new_id()
    caller = harness.invoke()
    harness.effects(caller, call(2, child, OTHER, b"p", headers=(("a", "b"),)))
    for command in (
        Effects(caller, 1, PIN, [output(b""), End()]),
        Signal(caller, None, "name", b"payload", True),
        Complete(CallerSink(caller, 1, 2, 0x800D), b"payload", False),
        Cancel(caller),
        Announce(1, 2, 3, 4, "x"),
    ):
        assert decode_command(encode_command(command)) == command


def test_repeated_message_is_ignored() -> None:
    harness = EngineHarness(partition_count=3)
    caller, child = harness.new_id(0), harness.new_id(2)
    harness.invoke(id=caller)
    source = harness.partition_for(caller)
    outcome = source.machine.apply(
        source.store.applied_lsn + 1,
        1,
        harness.now_ms,
        Effects(caller, harness.session(caller), PIN, [send(1, child, OTHER)]),
    )
    assert outcome[0] is not None
    assert harness.status(child) == "free"
    assert outgoing_count(source) == 1
    ((_, message),) = source.store.outbox.scan(b"", 10)
    command, origin = decode_command(message.payload), Origin(0, 1)
    target = harness.partitions[2]
    harness.propose(command, target, origin)
    assert harness.status(child) == "invoked"
    session = harness.session(child)
    # Sent again after a restart of the sender: ignored, but acknowledged.
    target.actions.clear()
    harness.propose(command, target, origin)
    assert harness.session(child) == session
    assert target.actions == [MessageApplied(0, 1)]
    assert target.store.sequences.get(inbound_counter(0)) == 1


@pytest.mark.parametrize("kind", ["signal", "call"])
def test_message_size_is_limited_like_its_command(kind: str) -> None:
    """A message that is too large would be sent forever, and block all later ones."""
    harness = EngineHarness(partition_count=2)
    long = "n" * MIB
    caller, other = harness.invoke(exclusive(long)), harness.new_id(1)
    command = send_signal(other, long) if kind == "signal" else send(1, other, OTHER, b"p" * MIB)
    source = harness.partition_for(caller)
    harness.propose(Effects(caller, harness.session(caller), PIN, [command]), source)
    ((_, message),) = source.store.outbox.scan(b"", 10)
    assert len(message.payload) - len(command.payload) < RECORD_BYTES_MAX - FRAME_BYTES_MAX
    harness.deliver_messages()


def test_gap_between_messages_violates_invariant() -> None:
    harness = EngineHarness(partition_count=2)
    with pytest.raises(InvariantViolation, match="dense"):
        harness.propose(Cancel(harness.new_id(1)), harness.partitions[1], Origin(0, 2))


def test_repeated_message_acknowledges_latest_sequence() -> None:
    harness = EngineHarness(partition_count=2)
    target = harness.partitions[1]
    for sequence in (1, 2, 3):
        harness.propose(Cancel(harness.new_id(1)), target, Origin(0, sequence))
    target.actions.clear()
    harness.propose(Cancel(harness.new_id(1)), target, Origin(0, 1))
    assert target.actions == [MessageApplied(0, 3)]


def test_trim_outbox() -> None:
    harness = EngineHarness(partition_count=2)
    caller = harness.invoke(id=harness.new_id(0))
    source = harness.partition_for(caller)
    sends = [send(number, harness.new_id(1), OTHER) for number in range(1, 6)]
    source.machine.apply(
        source.store.applied_lsn + 1,
        1,
        harness.now_ms,
        Effects(caller, harness.session(caller), PIN, list(sends)),
    )
    assert outgoing_count(source) == 5
    harness.propose(TrimOutbox(1, 3), source)
    assert [key for key, _ in source.store.outbox.scan(b"", 10)] == [
        outbox_key(1, 4),
        outbox_key(1, 5),
    ]
    harness.propose(TrimOutbox(1, 2), source)  # outdated: no effect
    harness.propose(TrimOutbox(1, 5), source)
    assert outgoing_count(source) == 0
    # Numbers continue, because the receiver detects duplicates by them.
    assert source.store.sequences.get(outbox_counter(1)) == 5


def test_call_between_partitions() -> None:
    harness = EngineHarness(partition_count=2)
    caller = harness.invoke(SERVICE, id=harness.new_id(0))
    child = harness.new_id(1)
    harness.effects(caller, call(2, child, OTHER, b"in"))
    assert harness.status(child) == "invoked"
    harness.end(child, output(b"out"))
    assert harness.journal(caller) == [
        "Input",
        "Call(2)",
        "CallInvocationIdCompletion(1)",
        "CallCompletion(2)",
    ]
    assert harness.last(caller) == "value out"
    assert all(outgoing_count(partition) == 0 for partition in harness.partitions)
    harness.check()


def test_void_completion_example() -> None:
    assert void(3) == bytes.fromhex("08032200")


def test_clock_far_ahead_does_not_extend_retention() -> None:
    harness = EngineHarness()
    harness.now_ms += 365 * DAY_MS
    harness.end(harness.invoke(), output(b""))
    harness.now_ms -= 365 * DAY_MS
    later = harness.invoke()
    harness.end(later, output(b""))
    harness.now_ms -= 1_000  # another leader's clock
    harness.end(harness.invoke(), output(b""))
    assert harness.advance(DAY_MS + 1_000)
    assert harness.status(later) == "free"
