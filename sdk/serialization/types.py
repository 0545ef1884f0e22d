"""Builds the codec for a type, with msgspec or pydantic.

msgspec encodes dataclasses, TypedDicts, structs, unions, enums and dates. Plain ``bytes`` are
stored unchanged.

pydantic takes over the whole value if the type contains a pydantic model or field, a path, or a
union of dataclasses. It is slow to import, so it is loaded only for such types.
"""

import inspect
import re
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache, partial
from typing import Any

import msgspec

from perdure.sdk.serialization.codec_interface import BINARY, JSON, Ambiguous, Codec
from perdure.sdk.serialization.custom_types import decode_custom, json_schema
from perdure.sdk.serialization.default_factories import scan_factories
from perdure.sdk.serialization.hints import (
    UNKNOWN,
    allowing_any,
    check_fields,
    has_bytes,
    has_composed_keys,
    has_part,
    has_pydantic_keys,
    has_union_keys,
    is_pydantic_type,
    types_of_fields,
)
from perdure.sdk.serialization.json_text import (
    decode_all_numbers,
    make_encoder,
    to_builtin,
    with_all_numbers,
)
from perdure.sdk.serialization.markers import BASE64, NONE, may_have_bytes, with_marker
from perdure.sdk.serialization.nesting import check_depth
from perdure.sdk.serialization.outlines import outline_type
from perdure.sdk.serialization.records import field_names
from perdure.sdk.serialization.round_trip import Difference, make_record
from perdure.sdk.serialization.surrogates import encode_escaped
from perdure.sdk.serialization.time_formats import locate_times

_MISSING: Any = inspect.Parameter.empty
_PLAIN = (int, str, bool, float, type(None))
_YEARS = re.compile(rb'"-?P\d+Y')
"""Matches a ``timedelta`` that was written with years, which msgspec can't read."""
_OLD_TYPED_DICT = "typing_extensions.TypedDict"
"""Occurs in the error with which pydantic rejects ``typing.TypedDict`` on Python 3.11."""
_CONTAINERS = (list, tuple, set, frozenset, deque)
_OPTIONAL = (BASE64 + b'"', NONE)


def type_codec(hint: Any) -> Codec:
    """Returns the codec for a type. Without an annotation, any JSON value is allowed.

    Raises:
        TypeError: Neither msgspec nor pydantic can encode the type.
    """
    hint = Any if hint is _MISSING else allowing_any(hint)
    try:
        return _make_cached(hint)
    except TypeError as failure:
        if "unhashable" not in str(failure):
            raise
        return _make(hint)


def _make(hint: Any) -> Codec:
    return _choose(hint)._replace(has_factories=scan_factories(hint))


def _choose(hint: Any) -> Codec:
    if hint is bytes:
        return Codec(_record_bytes, _read_plain, BINARY, lambda: None, _to_bytes, is_frozen=True)
    if hint is None or hint is type(None):
        return Codec(
            *(lambda _: (b"", None), lambda _: None, JSON, lambda: None, lambda _: b""),
            is_frozen=True,
        )
    if has_part(hint, has_composed_keys):
        raise TypeError("a dict has keys that JSON doesn't support. Use a list of pairs instead")
    if has_part(hint, is_pydantic_type) or has_part(hint, has_pydantic_keys, lambda _: {}):
        return _extended_codec(hint)
    if not has_bytes(hint) and has_part(hint, has_pydantic_keys, types_of_fields):
        with suppress(TypeError):  # msgspec can still write the field if it is empty
            return _extended_codec(hint)
    try:
        json_schema(hint)
    except UNKNOWN:
        return _extended_codec(hint)  # for paths and unions of dataclasses, for example
    has_part(hint, check_fields, types_of_fields)  # called only for the error that it may raise
    codec = _json_codec(hint)
    if not has_bytes(hint):
        return codec
    return with_marker(codec, BASE64, partial(_decode_extended, hint), may_have_bytes)


def field_codec(hint: Any) -> Codec:
    """Returns the codec for a value that will be embedded in a JSON object.

    The codec always produces JSON. Plain ``bytes`` therefore become a base64 string, whereas
    ``type_codec`` leaves them unchanged.
    """
    if hint is bytes:
        return _json_codec(hint)._replace(decode=_read_bytes)
    return _json_codec(type(None)) if hint in (None, type(None)) else type_codec(hint)


def _json_codec(hint: Any) -> Codec:
    decoder: msgspec.json.Decoder[Any] = msgspec.json.Decoder(hint, dec_hook=decode_custom)
    as_json = msgspec.json.Encoder(enc_hook=to_builtin).encode
    has_defaults = has_part(hint, is_dataclass, types_of_fields)
    has_unions = has_part(hint, has_union_keys, types_of_fields)

    def write(value: Any) -> bytes:
        try:
            content = as_json(value)
        except UnicodeEncodeError:
            content = encode_escaped(value, to_builtin)
        return with_all_numbers(value, content) if b"null" in content else content

    def decode(data: bytes) -> Any:
        try:
            found = decoder.decode(data or b"null")
        except msgspec.ValidationError as failure:
            if _YEARS.search(data):
                with suppress(TypeError, ValueError):
                    return _decode_extended(hint, data)
            raise ValueError(str(failure)) from failure
        except msgspec.DecodeError as failure:
            found = decode_all_numbers(hint, data, failure)
        except RecursionError:
            check_depth(data)
            raise
        return with_defaults(found) if has_defaults else found

    def has_both(lost: Difference) -> bool:  # for example, a dict with ``int | str`` keys
        return has_unions and isinstance(lost.was, dict) and lost.is_json_form

    schema = partial(json_schema, hint)
    record = make_record(write, decoder.decode, lambda value: [write(value)], decode, has_both)
    outline, times = partial(outline_type, hint), partial(locate_times, hint)
    make_codec = partial(Codec, record, decode, JSON, schema, outline=outline, time_schema=times)
    if hint in (int, str, bool):  # float is excluded because of NaN
        write_plain = make_encoder(to_builtin) if hint is str else as_json
        return make_codec(write_plain, is_frozen=True, plain=hint)
    return make_codec(write, is_frozen=hint is float)


def with_defaults(value: Any) -> Any:
    """Turns the defaults of decoded dataclasses into instance attributes.

    msgspec doesn't assign a field that is missing from the JSON, so the default is only a class
    attribute. Serializing the instance again would omit that field. ``value`` is searched
    recursively, modified in place and returned.
    """
    kind: Any = type(value)
    parts: Iterable[Any]
    if isinstance(value, _CONTAINERS):
        parts = value
    elif isinstance(value, dict):
        parts = value.values()
    elif (names := field_names(kind)) is None:
        return value
    else:
        fields = getattr(value, "__dict__", {})
        parts = fields.values()
        if len(fields) < len(names):
            found = {name: getattr(value, name) for name in names}
            parts = found.values()
            has_slot = [name for name in names if hasattr(getattr(kind, name, None), "__set__")]
            fields.update({name: each for name, each in found.items() if name not in has_slot})
    for each in parts:
        if type(each) not in _PLAIN:
            with_defaults(each)
    return value


def _to_bytes(value: Any) -> bytes:
    if not isinstance(value, bytes | bytearray | memoryview):
        raise TypeError(f"expected bytes, but got {type(value).__name__}")
    return bytes(value)


def _record_bytes(value: Any) -> tuple[bytes, bytes]:
    content = _to_bytes(value)
    if content.startswith(_OPTIONAL) and _read_plain(content) != content:
        raise Ambiguous("these bytes would be mistaken for a serialized `bytes | None`", content)
    return content, content


def _read_bytes(data: bytes) -> bytes:
    """Decodes ``bytes`` from a JSON string that contains base64.

    Earlier releases may have recorded another kind of JSON value, such as an object. Such data is
    returned unchanged.
    """
    if not data.startswith((b'"', BASE64)) and data != b"null":
        return data
    found: bytes = type_codec(list[bytes]).decode(b"[" + data + b"]")[0]
    return found


def _read_plain(data: bytes) -> bytes:
    """Decodes a payload whose declared type is ``bytes``.

    The payload is normally returned unchanged. However, a payload stored under an earlier ``bytes |
    None`` annotation is a base64 JSON string, and has to be decoded.
    """
    if not data.startswith(_OPTIONAL):
        return data
    try:
        return _read_bytes(data)
    except ValueError:
        if data == _OPTIONAL[1]:
            raise
        return data  # raw bytes that happen to start like a marker


_make_cached = lru_cache(maxsize=4096)(_make)


def _extended_codec(hint: Any, *, is_stored: bool = False) -> Codec:
    """Returns pydantic's codec for a type.

    On Python 3.11, a ``typing.TypedDict`` is accepted only alongside a path or a union of
    dataclasses, or to read a value that ``is_stored`` already. Accepting more would start to
    validate step results that are recorded as plain JSON, such as unions of ``TypedDict`` classes.

    Raises:
        TypeError: pydantic doesn't support the type.
    """
    from perdure.sdk.serialization.pydantic_codec import model_codec

    try:
        return model_codec(hint)
    except TypeError as error:
        if _OLD_TYPED_DICT not in str(error):
            raise
        from perdure.sdk.serialization.typed_dicts import accepting_typed_dicts, has_path_or_union

        if not (is_stored or has_path_or_union(hint)):
            raise
    with accepting_typed_dicts(hint):
        return model_codec(hint)


def _decode_extended(hint: Any, data: bytes) -> Any:
    """Decodes a payload that was stored in pydantic's format.

    This is needed when a change to a type has switched its serializer from pydantic to msgspec.
    """
    return _extended_codec(hint, is_stored=True).decode(data)
