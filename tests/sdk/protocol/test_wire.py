"""The SDK's own encoding of messages agrees with the generated bindings, both ways."""

from typing import Any

import pytest
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.sdk.errors import Failure
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.commands import Command, Request
from perdure.sdk.protocol.journal import _read_notification
from perdure.sdk.protocol.start_message import read_start
from perdure.sdk.protocol.wire import InvalidMessage

_FAILED = Failure(418, "no tea", {"left": "0"})
_EXAMPLES: list[tuple[Command, Message]] = [
    (commands.run(3, "charge"), pb.RunCommandMessage(result_completion_id=3, name="charge")),
    (
        commands.sleep(300, 1_700_000_000_000),
        pb.SleepCommandMessage(result_completion_id=300, wake_up_time=1_700_000_000_000),
    ),
    (
        commands.call(
            Request("Stock", "reserve", "tea", b"1", {"a": "b"}, ""), id_completion=1, completion=2
        ),
        pb.CallCommandMessage(
            service_name="Stock",
            handler_name="reserve",
            key="tea",
            parameter=b"1",
            headers=[pb.Header(key="a", value="b")],
            idempotency_key="",
            invocation_id_notification_idx=1,
            result_completion_id=2,
        ),
    ),
    (
        commands.send(Request("Mail", "send", "", b"", {}, None), id_completion=5, due_ms=7),
        pb.OneWayCallCommandMessage(
            service_name="Mail",
            handler_name="send",
            invoke_time=7,
            invocation_id_notification_idx=5,
        ),
    ),
    (commands.set_state("k", b""), pb.SetStateCommandMessage(key=b"k", value=pb.Value())),
    (commands.eager_get("k", None), pb.GetEagerStateCommandMessage(key=b"k", void=pb.Void())),
    (commands.output(b"1"), pb.OutputCommandMessage(value=pb.Value(content=b"1"))),
    (
        commands.complete_awakeable("sign_1", _FAILED),
        pb.CompleteAwakeableCommandMessage(
            awakeable_id="sign_1",
            failure=pb.Failure(
                code=418,
                message="no tea",
                metadata=[pb.FailureMetadata(key="left", value="0")],
            ),
        ),
    ),
    (
        commands.signal("inv_1", "paid", b"5"),
        pb.SendSignalCommandMessage(
            target_invocation_id="inv_1", name="paid", value=pb.Value(content=b"5")
        ),
    ),
]


@pytest.mark.parametrize(
    ("command", "message"), _EXAMPLES, ids=[MessageType(c.kind).name for c, _ in _EXAMPLES]
)
def test_commands_agree_with_the_bindings(command: Command, message: Message) -> None:
    assert type(message).FromString(command.payload) == message
    assert sorted(wire.fields(message.SerializeToString())) == sorted(wire.fields(command.payload))


@pytest.mark.long
@given(
    code=st.integers(0, 65_535),
    message=st.text(),
    metadata=st.dictionaries(st.text(), st.text(), max_size=3),
)
def test_failures_round_trip(code: int, message: str, metadata: dict[str, str]) -> None:
    failed = Failure(code, message, metadata)
    encoded = wire.encode_failure(failed)
    assert wire.read_failure(encoded) == failed
    assert pb.Failure.FromString(encoded).message == message


@given(numbers=st.lists(st.integers(0, 2**32 - 1)))
def test_packed_numbers_round_trip(numbers: list[int]) -> None:
    found = pb.SuspensionMessage.FromString(wire.numbers(1, numbers))
    assert list(found.waiting_completions) == numbers


@given(message=st.binary(max_size=100))
def test_garbage_is_read_or_rejected(message: bytes) -> None:
    try:
        found = list(wire.fields(message))
    except InvalidMessage:
        return
    assert all(isinstance(value, int | bytes) for _, value in found)


_IDS = st.one_of(
    st.builds(dict, completion_id=st.integers(0, 2**32 - 1)),
    st.builds(dict, signal_idx=st.integers(0, 2**32 - 1)),
    st.builds(dict, signal_name=st.text()),
)
_RESULTS = st.one_of(
    st.builds(dict, void=st.just(pb.Void())),
    st.builds(dict, value=st.builds(pb.Value, content=st.binary())),
    st.builds(dict, failure=st.builds(pb.Failure, code=st.integers(0, 999), message=st.text())),
    st.builds(dict, invocation_id=st.text()),
)


@given(identity=_IDS, result=_RESULTS)
def test_notifications_are_read_as_the_bindings_write_them(
    identity: dict[str, Any], result: dict[str, Any]
) -> None:
    found = _read_notification(pb.NotificationMessage(**identity, **result).SerializeToString())
    assert [*identity.values()] == [found.signal if found.completion is None else found.completion]
    (name,), (value,) = result.keys(), result.values()
    assert found.kind == pb.NotificationMessage.DESCRIPTOR.fields_by_name[name].number
    sent = value.encode() if isinstance(value, str) else value.SerializeToString()
    assert found.content == sent


@given(
    start=st.builds(
        pb.StartMessage,
        id=st.binary(),
        debug_id=st.text(),
        known_entries=st.integers(0, 2**32 - 1),
        key=st.text(),
        partial_state=st.booleans(),
        random_seed=st.integers(0, 2**64 - 1),
        idempotency_key=st.none() | st.text(),
        state_map=st.lists(
            st.builds(pb.StartMessage.StateEntry, key=st.text().map(str.encode), value=st.binary()),
            max_size=3,
        ),
    )
)
def test_starts_are_read_as_the_bindings_write_them(start: pb.StartMessage) -> None:
    found = read_start(start.SerializeToString())
    assert (found.id, found.name, found.key) == (start.id, start.debug_id, start.key)
    assert (found.known_entries, found.seed) == (start.known_entries, start.random_seed)
    assert found.is_state_complete is not start.partial_state
    assert found.state == {entry.key.decode(): entry.value for entry in start.state_map}


_TEXT = st.text()


@given(
    request=st.builds(
        Request, _TEXT, _TEXT, _TEXT, st.binary(), st.dictionaries(_TEXT, _TEXT), st.none() | _TEXT
    ),
    ids=st.tuples(st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1)),
)
def test_bindings_read_calls_as_they_are_written(request: Request, ids: tuple[int, int]) -> None:
    command = commands.call(request, id_completion=ids[0], completion=ids[1])
    found = pb.CallCommandMessage.FromString(command.payload)
    assert found == pb.CallCommandMessage(
        service_name=request.service,
        handler_name=request.handler,
        key=request.key,
        parameter=request.argument,
        headers=[pb.Header(key=name, value=text) for name, text in request.headers.items()],
        idempotency_key=request.idempotency_key,
        scope=request.scope,
        limit_key=request.limit_key,
        invocation_id_notification_idx=ids[0],
        result_completion_id=ids[1],
    )
