"""Encodes the notifications that the server sends to SDKs, and decodes Output entries.

Every notification has a result. An empty value is encoded as a ``Value`` of length 0, and a missing
value as ``Void``.
"""

from perdure.engine.tables.invocations import CallerSink, Failure, Result, SinkType, Success
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.runs import ENDING_TAG, Ending, decode_ending
from perdure.proto.varints import read_varint

CANCEL_SIGNAL = 1
FIRST_AWAKEABLE = 17
"""The signal number of an invocation's first awakeable. Lower numbers are reserved."""

_SHORT_OUTPUT_BYTES = 120  # Up to this size, lengths are one-byte varints.
# Above this size, parsing by hand is faster than protobuf, which copies the value twice.
_LARGE_OUTPUT_BYTES = 64 * 1024
_LENGTH_BYTES_MAX = 5  # A length is a varint of up to five 7-bit groups.
_VALUE_IN_OUTPUT = pb.OutputCommandMessage.VALUE_FIELD_NUMBER << 3 | 2
_CONTENT_IN_VALUE = pb.Value.CONTENT_FIELD_NUMBER << 3 | 2


def void(completion_id: int) -> bytes:
    """Encodes a successful completion that carries no value."""
    return pb.NotificationMessage(completion_id=completion_id, void=pb.Void()).SerializeToString()


def value(completion_id: int, content: bytes) -> bytes:
    """Encodes a completion with the given value."""
    message = pb.NotificationMessage(completion_id=completion_id, value=pb.Value(content=content))
    return message.SerializeToString()


def result(completion_id: int, outcome: Result) -> bytes:
    """Encodes a success or failure as a completion, omitting any stack trace."""
    if isinstance(outcome, Success):
        return value(completion_id, outcome.value)
    message = pb.NotificationMessage(completion_id=completion_id, failure=encode_failure(outcome))
    return message.SerializeToString()


def result_for(sink: CallerSink, outcome: Result) -> bytes:
    """Encodes a result as a completion for the caller whose return address is ``sink``.

    Returns empty bytes for a schedule or a subscription, which only needs to know how the call
    ended.
    """
    return b"" if sink.type >= SinkType.SCHEDULE else result(sink.completion_id, outcome)


def invocation_id(completion_id: int, text: str) -> bytes:
    """Encodes the completion that reports a callee's invocation id."""
    message = pb.NotificationMessage(completion_id=completion_id, invocation_id=text)
    return message.SerializeToString()


def state_keys(completion_id: int, keys: list[bytes]) -> bytes:
    """Encodes a completion that lists an object's state keys."""
    message = pb.NotificationMessage(
        completion_id=completion_id, state_keys=pb.StateKeys(keys=keys)
    )
    return message.SerializeToString()


def cancel_signal() -> bytes:
    """Returns the payload of the built-in cancel signal."""
    return pb.NotificationMessage(signal_idx=CANCEL_SIGNAL, void=pb.Void()).SerializeToString()


def is_cancel_signal(entry: Entry) -> bool:
    """Returns whether a journal entry is the cancel signal."""
    if entry.type != MessageType.SIGNAL_NOTIFICATION:
        return False
    return pb.NotificationMessage.FromString(entry.payload).signal_idx == CANCEL_SIGNAL


def signal_name(payload: bytes) -> str:
    """Extracts the name from an encoded signal, or returns "" for a numbered signal."""
    return pb.NotificationMessage.FromString(payload).signal_name


def input_entry(headers: list[tuple[str, str]], body: bytes) -> bytes:
    """Encodes a request's headers and body as an Input journal entry."""
    message = pb.InputCommandMessage()
    add = message.headers.add  # Passing a list of messages would copy them.
    for name, text in headers:
        header = add()  # Assigning fields is faster than keyword arguments.
        header.key = name
        header.value = text
    message.value.content = body
    return message.SerializeToString()


def encode_failure(outcome: Failure) -> pb.Failure:
    """Converts a ``Failure`` to a protobuf message, omitting any stack trace."""
    return pb.Failure(
        code=outcome.code,
        message=outcome.message,
        metadata=[pb.FailureMetadata(key=name, value=text) for name, text in outcome.metadata],
    )


def decode_failure(message: pb.Failure) -> Failure:
    """Converts a protobuf message to a ``Failure``. Error codes above 65535 become 500."""
    code = message.code if message.code <= 0xFFFF else 500
    return Failure(code, message.message, tuple((m.key, m.value) for m in message.metadata))


def output_result(payload: bytes) -> Result | None:
    """Decodes the handler's result from an Output entry.

    Returns None if the entry contains neither a value nor a failure.
    """
    if at := find_value(payload):
        return Success(payload[at:])
    message = pb.OutputCommandMessage.FromString(payload)
    match message.WhichOneof("result"):
        case "value":
            return Success(message.value.content)
        case "failure":
            return decode_failure(message.failure)
        case _:
            return None


def output_ending(payload: bytes) -> Ending | None:
    """Decodes the optional ``ending`` field of an Output entry.

    The field carries details such as a request to continue as new. Returns None if the field is
    missing or invalid.
    """
    if not payload.startswith(ENDING_TAG):
        return None
    return decode_ending(pb.OutputCommandMessage.FromString(payload).ending)


def find_value(payload: bytes) -> int:
    """Returns the byte offset of an Output entry's value, or 0 if the entry needs a full parse.

    This fast path bypasses protobuf for short entries, which are trivial to parse, and large ones,
    which are costly to copy. It applies only to valid entries that hold a value and nothing else.
    """
    size = len(payload)
    if size <= _SHORT_OUTPUT_BYTES:
        if size <= 4:
            return 0
        begin = bytes((_VALUE_IN_OUTPUT, size - 2, _CONTENT_IN_VALUE, size - 4))
        return 4 if payload.startswith(begin) else 0
    if size <= _LARGE_OUTPUT_BYTES:
        return 0
    at = 0
    for tag in (_VALUE_IN_OUTPUT, _CONTENT_IN_VALUE):
        if payload[at] != tag:
            return 0
        try:
            length, width = read_varint(payload[at + 1 : at + 1 + _LENGTH_BYTES_MAX], 0)
        except IndexError:
            return 0
        at += 1 + width
        if at + length != size:
            return 0
    return at
