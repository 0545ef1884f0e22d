"""Response bodies for journal entries and their payloads."""

import base64
from typing import Any

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.invocations.invocation_json import JournalEntry, entry_json
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.journal_commands import decode_entry

# The protobuf fields that can hold an entry's value. A message has at most one of them.
_VALUE_FIELDS = ("value", "parameter", "completion_value")
_CHARACTER_BYTES_MAX = 4


class Payload(msgspec.Struct, kw_only=True):
    """A possibly truncated value, as text if possible and otherwise in base64.

    `size` is the size of the whole value in bytes. `is_hidden` is true if the caller lacks the
    `read` permission.
    """

    size: Count
    value: Given[str] = UNSET
    value_base64: Given[str] = UNSET
    is_cut: bool = False
    is_hidden: Given[bool] = UNSET


class Header(msgspec.Struct):
    """A request header sent with a call."""

    name: str
    value: str


class EntryDetail(JournalEntry, kw_only=True):
    """A journal entry with its value. For a failure, `metadata` has the error's fields."""

    payload: Given[Payload] = UNSET
    headers: Given[list[Header]] = UNSET
    metadata: Given[dict[str, str]] = UNSET


def entry_detail(
    index: int, entry: Entry, bytes_max: int, *, has_payload: bool = True
) -> EntryDetail:
    """Returns a journal entry with up to ``bytes_max`` bytes of its value.

    If ``has_payload`` is false, headers and metadata are omitted, and so is the value's content.
    """
    detail = EntryDetail(**msgspec.structs.asdict(entry_json(index, entry)))
    message = decode_entry(entry.type, entry.payload)
    value = _value(message)
    if value is not None:
        detail.payload = payload_json(value, bytes_max) if has_payload else hidden_payload(value)
    headers = getattr(message, "headers", ()) if has_payload else ()
    detail.headers = [Header(each.key, each.value) for each in headers] or UNSET
    if has_payload and isinstance(failure := getattr(message, "failure", None), pb.Failure):
        detail.metadata = {each.key: each.value for each in failure.metadata} or UNSET
    return detail


def payload_of(entry: Entry) -> bytes:
    """Returns a journal entry's value, or empty bytes if it has none."""
    return _value(decode_entry(entry.type, entry.payload)) or b""


def payload_json(value: bytes, bytes_max: int) -> Payload:
    """Returns up to ``bytes_max`` bytes of a value, as text if possible or else in base64."""
    shown = value[:bytes_max]
    payload = Payload(size=len(value), is_cut=len(shown) < len(value))
    text = _text(shown, payload.is_cut)
    if text is None:
        payload.value_base64 = base64.b64encode(shown).decode()
    else:
        payload.value = text
    return payload


def hidden_payload(value: bytes) -> Payload:
    """Returns only the size of a value, for callers that may not read it."""
    return Payload(size=len(value), is_hidden=True)


def _value(message: Any) -> bytes | None:
    for name in _VALUE_FIELDS if message is not None else ():
        fields = message.DESCRIPTOR.fields_by_name
        if name not in fields:
            continue
        value = getattr(message, name)
        if isinstance(value, bytes):
            return value
        if isinstance(value, pb.Value) and message.HasField(name):
            return value.content
    return None


def _text(shown: bytes, is_cut: bool) -> str | None:
    """Decodes UTF-8 that may be truncated mid-character. Returns None for binary data."""
    for end in range(len(shown), max(len(shown) - _CHARACTER_BYTES_MAX, -1), -1):
        try:
            return shown[:end].decode()
        except UnicodeDecodeError:
            if not is_cut:
                break
    return None
