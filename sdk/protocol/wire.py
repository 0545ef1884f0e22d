"""Encodes and decodes the messages of the service protocol without the protobuf library.

A service needs only a few message types, and users' programs often pin their own version of
protobuf. Tests compare every message with the generated bindings.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from perdure.core.limits import MIB
from perdure.proto.varints import encode_varint, read_varint
from perdure.sdk.errors import Failure, TerminalError
from perdure.sdk.protocol.field_numbers import (
    ACK_COMPLETION_ID,
    FAILURE_CODE,
    FAILURE_MESSAGE,
    FAILURE_METADATA,
    NOTIFICATION_FAILURE,
    NOTIFICATION_INVOCATION_ID,
    NOTIFICATION_VALUE,
    NOTIFICATION_VOID,
    PAIR_KEY,
    PAIR_VALUE,
    VALUE_CONTENT,
)

# Error text is truncated to this length, because exceeding the frame limit would hide the error.
ERROR_TEXT_CHARACTERS_MAX = MIB

# The kind of a notification's result is the number of the field that holds it.
VOID, VALUE, FAILURE = NOTIFICATION_VOID, NOTIFICATION_VALUE, NOTIFICATION_FAILURE
INVOCATION_ID = NOTIFICATION_INVOCATION_ID

Fields = list[tuple[int, Any]]

_SMALL = [bytes((number,)) for number in range(128)]
_CONTENT = b"\x0a"  # the tag of field 1 as a length-delimited field
_FIRST_NUMBER = 1 << 3  # the tag of field 1 as a varint


class InvalidMessage(Exception):
    """Raised when the received bytes aren't a valid protocol message."""


def number(field: int, value: int) -> bytes:
    """Encodes a varint field."""
    if field < 16 and value < 128:
        return _SMALL[field << 3] + _SMALL[value]
    return encode_varint(field << 3) + encode_varint(value)


def data(field: int, value: bytes) -> bytes:
    """Encodes a length-delimited field: bytes, a string or a nested message."""
    size = len(value)
    if field < 16 and size < 128:
        return _SMALL[field << 3 | 2] + _SMALL[size] + value
    return encode_varint(field << 3 | 2) + encode_varint(size) + value


def text(field: int, value: str) -> bytes:
    """Encodes a string field, omitting it if the string is empty."""
    return data(field, encode_name(value)) if value else b""


def encode_name(name: str) -> bytes:
    """Encodes a key, name or header as UTF-8.

    Raises:
        TerminalError: It contains a lone surrogate, so every retry would fail in the same way.
    """
    try:
        return name.encode()
    except UnicodeEncodeError as error:
        message = (
            "a key, name or header can't contain a lone surrogate, such as half of an emoji. "
            'Remove it with text.encode(errors="replace").decode()'
        )
        raise TerminalError(message, code=400) from error


def value(field: int, content: bytes) -> bytes:
    """Encodes a field that holds a ``Value`` message, the protocol's wrapper for a payload."""
    return data(field, data(VALUE_CONTENT, content) if content else b"")


def failure(field: int, failed: Failure) -> bytes:
    """Encodes a ``Failure`` field."""
    return data(field, encode_failure(failed))


def encode_failure(failed: Failure) -> bytes:
    metadata = b"".join(
        data(FAILURE_METADATA, data(PAIR_KEY, _escape(key)) + data(PAIR_VALUE, _escape(entry)))
        for key, entry in failed.metadata.items()
    )
    return (
        number(FAILURE_CODE, failed.code) + error_text(FAILURE_MESSAGE, failed.message) + metadata
    )


def error_text(field: int, value: str) -> bytes:
    """Encodes a string field, truncating overlong text and escaping invalid Unicode."""
    if len(value) > ERROR_TEXT_CHARACTERS_MAX:
        value = f"{value[:ERROR_TEXT_CHARACTERS_MAX]} … ({len(value):,} characters)"
    return data(field, _escape(value)) if value else b""


def _escape(value: str) -> bytes:
    return value.encode(errors="backslashreplace")


def headers(field: int, pairs: Mapping[str, str]) -> bytes:
    """Encodes a repeated ``Header`` field."""
    return b"".join(
        data(field, data(PAIR_KEY, encode_name(name)) + data(PAIR_VALUE, encode_name(entry)))
        for name, entry in pairs.items()
    )


def numbers(field: int, values: Iterable[int]) -> bytes:
    """Encodes a packed repeated varint field, omitting it if there are no values."""
    packed = b"".join(map(encode_varint, values))
    return data(field, packed) if packed else b""


def fields(message: bytes) -> Fields:
    """Parses a message into ``(field number, value)`` pairs. Values are integers or bytes.

    Raises:
        InvalidMessage: The message is malformed.
    """
    found: Fields = []
    at, end = 0, len(message)
    try:
        while at < end:
            key = message[at]
            at += 1
            if key > 127:
                # Fast path for perdure's own fields, whose tags are two bytes.
                if message[at] < 128:
                    key, at = key & 127 | message[at] << 7, at + 1
                else:
                    key, at = read_varint(message, at - 1)
            kind = key & 7
            if kind == 0:
                content: Any = message[at]
                at += 1
                if content > 127:
                    content, at = read_varint(message, at - 1)
                found.append((key >> 3, content))
            elif kind == 2:
                size = message[at]
                at += 1
                if size > 127:
                    size, at = read_varint(message, at - 1)
                if at + size > end:
                    raise InvalidMessage("a field is longer than its message")
                found.append((key >> 3, message[at : at + size]))
                at += size
            else:
                raise InvalidMessage(f"unsupported protobuf wire type {kind}")
    except IndexError:
        raise InvalidMessage("the message is incomplete") from None
    except ValueError as error:
        raise InvalidMessage(str(error)) from None
    return found


def unpack(packed: bytes) -> Iterator[int]:
    """Yields the integers in a packed repeated varint field."""
    at = 0
    while at < len(packed):
        found, at = read_varint(packed, at)
        yield found


def read_value(message: bytes) -> bytes:
    """Returns the payload wrapped in an encoded ``Value`` message."""
    if message[:1] == _CONTENT and len(message) < 130 and message[1] == len(message) - 2:
        return message[2:]  # fast path for short values
    content = b""
    for field, found in fields(message):
        if field == VALUE_CONTENT:
            content = found
    return content


def read_number(message: bytes) -> int:
    """Returns the number in an acknowledgement, or 0 if the field is absent."""
    if len(message) == 2 and message[0] == _FIRST_NUMBER and message[1] < 128:
        return message[1]  # fast path for small numbers
    found: int = dict(fields(message)).get(ACK_COMPLETION_ID, 0)
    return found


def read_failure(message: bytes) -> Failure:
    code, description, metadata = 500, "", dict[str, str]()
    for field, found in fields(message):
        if field == FAILURE_CODE:
            code = found
        elif field == FAILURE_MESSAGE:
            description = found.decode()
        elif field == FAILURE_METADATA:
            pair = dict(fields(found))
            metadata[pair.get(PAIR_KEY, b"").decode()] = pair.get(PAIR_VALUE, b"").decode()
    return Failure(code, description, metadata)
