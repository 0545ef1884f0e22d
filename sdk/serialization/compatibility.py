"""Reads results, state and inputs that were stored before their declared type changed."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import NoneType
from typing import Any
from zlib import crc32

from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.hints import has_bytes, members_of
from perdure.sdk.serialization.markers import ANY_BASE64, PREFIX_BYTES

_NAMES_MAX = 200
_DIGITS = 4
_BASE64_TEXT = re.compile(r"(?:[\w+/-]{4})*(?:[\w+/-]{4}|[\w+/-]{3}=|[\w+/-]{2}==)", re.ASCII)


def accept_raw_bytes(codec: Codec, hint: Any) -> Codec:
    """Wraps a ``bytes | None`` codec so that it also reads values stored as plain ``bytes``.

    If ``hint`` is any other type, the codec is returned unchanged.
    """
    members = members_of(hint)
    if bytes not in members or NoneType not in members or len(members) != 2:
        return codec

    def decode(data: bytes) -> Any:
        try:
            return codec.decode(data)
        except ValueError:
            if data.startswith(b'"') and data.endswith(b'"'):
                raise  # it might be a JSON string rather than raw bytes
            return data

    return codec._replace(decode=decode)


def reject_misread(codec: Codec, hint: Any, *, check_renames: bool) -> Codec:
    """Wraps a codec to reject stored values that a type change would silently corrupt.

    Decoding raises ``ValueError`` in two cases. A field changed from ``bytes`` to ``str`` would
    receive base64 text. A renamed field would get its default instead of the stored value. Renames
    are only detected if ``check_renames`` is true.
    """
    if hint in (int, float, bool):
        return codec
    is_text = not has_bytes(hint)

    def decode(data: bytes) -> Any:
        found = codec.decode(data)
        if is_text and ANY_BASE64.search(data, 0, PREFIX_BYTES):
            check_bytes(data, lambda: codec.write(found))
        if check_renames and codec.write(found) != data:
            check_field_names(data, lambda: codec.encode(found))  # it may use aliases
        return found

    return codec._replace(decode=decode)


def check_bytes(was: bytes, write: Callable[[], bytes]) -> None:
    """Checks that stored ``bytes`` fields aren't being read as ``str``.

    Such fields would silently receive base64 text. ``was`` is the stored JSON, and ``write``
    serializes the decoded value with its current type. Comparing the two shows whether the fields
    have become text or were removed. Removing them is allowed.

    Raises:
        ValueError: All the base64 strings are still there, but are no longer declared as ``bytes``.
    """
    if not ANY_BASE64.search(was):
        return
    now, texts = write(), set(filter(_BASE64_TEXT.fullmatch, _texts(json.loads(was))))
    if texts and not ANY_BASE64.search(now) and texts.issubset(_texts(json.loads(now))):
        raise ValueError("it was recorded as bytes, and would now be read as base64 text")


def encode_names(schema: dict[str, Any] | None) -> str:
    """Returns a fingerprint of a schema's field names, so ``check_fields`` can detect renames.

    The fingerprint has four hex digits per name, and is sent with every attempt. To limit the
    overhead, a schema with too many fields gets an empty fingerprint.
    """
    found = sorted({_number(name) for name in _names_in(schema)})
    return "".join(found) if len(found) <= _NAMES_MAX else ""


def check_fields(content: bytes, schema: dict[str, Any] | None, names: str) -> None:
    """Checks that a handler's input fields haven't been renamed since the call was accepted.

    ``content`` is the input, and ``schema`` is the handler's current JSON schema. ``names`` is the
    fingerprint of the original schema, as returned by ``encode_names``.

    Raises:
        ValueError: A field may have been renamed.
    """
    known = {names[at : at + _DIGITS] for at in range(0, len(names), _DIGITS)}
    if schema is None or not known or not content:
        return
    parts: list[tuple[Any, Any]] = [(json.loads(content), schema)]
    for value, part in parts:
        rules = _resolve(part, schema.get("$defs", {}))
        fields: Any = rules.get("properties")
        if isinstance(value, list):
            parts += [(each, rules.get("items")) for each in value]
        elif isinstance(value, dict) and fields is None:
            parts += [(each, rules.get("additionalProperties")) for each in value.values()]
        elif isinstance(value, dict):
            gone = [name for name in value if name not in fields and _number(name) in known]
            new = [name for name in fields if name not in value and _number(name) not in known]
            check_renamed(gone, new)
            parts += [(value[name], fields[name]) for name in fields.keys() & value.keys()]


def check_renamed(gone: list[str], new: list[str]) -> None:
    """Raises ``ValueError`` if fields were both removed (``gone``) and added (``new``).

    That suggests a rename, and the renamed field would silently get its default instead of the
    stored value.
    """
    if gone and new:
        raise ValueError(
            f"{', '.join(gone)} was removed and {', '.join(new)} was added, which looks like a "
            "rename"
        )


def check_field_names(was: bytes, write: Callable[[], bytes]) -> None:
    """Raises ``ValueError`` if a field appears to have been renamed since a value was stored.

    ``was`` is the stored JSON, and ``write`` serializes the value with its current type. A rename
    is assumed if any object has both lost and gained fields.
    """
    pairs = list[tuple[Any, Any]]()
    with suppress(TypeError, ValueError):  # not JSON, or no longer serializable
        pairs = [(json.loads(was), json.loads(write()))]
    for before, after in pairs:
        if isinstance(before, list) and isinstance(after, list):
            pairs += zip(before, after, strict=False)
        elif isinstance(before, dict) and isinstance(after, dict):
            gone = [name for name, each in before.items() if name not in after and each is not None]
            check_renamed(gone, [name for name in after if name not in before])
            pairs += [(before[name], after[name]) for name in before.keys() & after.keys()]


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _texts(each)


def _number(name: str) -> str:
    return f"{crc32(name.encode()) & 0xFFFF:04x}"


def _names_in(schema: Any) -> Iterator[str]:
    if isinstance(schema, list):
        for each in schema:
            yield from _names_in(each)
    elif isinstance(schema, dict):
        for key, part in schema.items():
            if key == "properties":
                yield from part
                part = [*part.values()]
            yield from _names_in(part)


def _resolve(schema: Any, definitions: dict[str, Any]) -> dict[str, Any]:
    """Follows ``$ref`` links in a JSON schema, and unwraps optional types.

    Returns an empty dict if the schema can't be resolved.
    """
    for _ in range(len(definitions) + 2):
        if not isinstance(schema, dict):
            return {}
        if "$ref" in schema:
            schema = definitions.get(schema["$ref"].rpartition("/")[2])
            continue
        ways = schema.get("anyOf") or schema.get("allOf") or ()
        ways = [each for each in ways if each != {"type": "null"}]
        if len(ways) != 1:
            return schema
        (schema,) = ways
    return {}
