"""Resolves ``{input:/pointer}`` templates against a call's input.

The server can't read an input that a payload codec has encoded. In that case, the caller looks up
the values before encoding and sends them in a header, as a JSON object that maps pointers to
strings. Pointers that have no value are concatenated under the ``missing`` key, as in
``"{/a}{/b}"``. Release 0.6.0 doesn't send that key. An object or an array counts as missing, but
its hash is sent too, for debouncing and batching.

Callers may omit arguments that have a default, so a handler's metadata includes the defaults that
its templates refer to.
"""

import json
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple, NoReturn

import msgspec

from perdure.core.limits import INPUT_VALUE_CHARACTERS_MAX

HEADER = "x-perdure-input-values"
ENCODED_PREFIXES = b"\xffPE1", b'["[encoded item: '
"""The prefixes of inputs encoded by ``AesGcmCodec``, and of batch items encoded by any codec."""
DEFAULTS_METADATA = "perdure.defaults"
"""The handler metadata key that stores ``Defaults`` as JSON."""
TEMPLATE_INPUT_BYTES_MAX = 1 << 20
"""The largest JSON value that is parsed in full when resolving a template.

Larger values are only scanned for the member that is needed, which is much faster.
"""

_INDEX = re.compile(r"0|[1-9][0-9]*", re.ASCII)
_VALUES = msgspec.json.Decoder(dict[str, str])
_MISSING = "missing"  # no pointer can have this name
_DIGEST = "sha256:"  # precedes the pointer of an object or an array
_SCANNED_ITEMS_MAX = 100  # each item that is skipped in a large array needs a field in a struct


class Default(NamedTuple):
    """A handler argument's default, used if a template refers to an argument that was omitted."""

    pointer: str
    text: str
    # The argument's name, or None if it is the handler's only argument.
    argument: str | None
    # True if an input that isn't a JSON object is passed as this argument.
    is_first: bool


Defaults = tuple[Default, ...]


def find_in_input(body: bytes, pointer: str) -> str | None:
    """Returns the value that a JSON Pointer selects in a call's input, as text.

    For example, ``/user/id`` in ``{"user": {"id": 7}}`` gives ``"7"``. Returns None if the input
    isn't JSON, or if the value is missing, null, an object or an array.
    """
    value = _select(body, pointer)
    if value is None or isinstance(value, dict | list | bytes):
        return None
    text = value if isinstance(value, str) else json.dumps(value)
    return text if _can_be_stored(text) else None


def find_digest(body: bytes, pointer: str, headers: Mapping[str, str]) -> str | None:
    """Returns a hash of the object or array that ``pointer`` selects, or None if there is none.

    The caller of an encoded input supplies the hash in ``headers``.
    """
    if HEADER in headers:
        return find_in_header(headers, _DIGEST + pointer)
    value = _select(body, pointer)
    if not isinstance(value, dict | list | bytes):
        return None
    from hashlib import sha256  # rarely needed, and it loads OpenSSL

    try:
        content = value if isinstance(value, bytes) else json.dumps(value, sort_keys=True).encode()
    except RecursionError:  # the parser accepts deeper nesting
        content = body
    return sha256(content).hexdigest()


def find_default(body: bytes, pointer: str, defaults: Defaults) -> str | None:
    """Returns the default value of the handler argument that ``pointer`` refers to.

    Returns None if the input, ``body``, supplies that argument, or if the argument has no default.
    """
    default = next((each for each in defaults if each.pointer == pointer), None)
    return default.text if default is not None and _is_omitted(body, default) else None


def read_defaults(metadata: Mapping[str, str]) -> Defaults:
    """Reads the default values of a handler's arguments from the handler's metadata.

    The metadata lists only the defaults that ``{input:/pointer}`` templates refer to. The result is
    empty if that list is missing or malformed.
    """
    text = metadata.get(DEFAULTS_METADATA)
    try:
        return () if text is None else msgspec.json.decode(text, type=Defaults)
    except msgspec.MsgspecError:
        return ()


def make_header(body: bytes, pointers: Iterable[str], defaults: Defaults = ()) -> str:
    """Builds the ``x-perdure-input-values`` header from the values at ``pointers`` in ``body``.

    The header lets the server resolve templates for an encoded input, which it can't read. A long
    value is truncated and followed by its hash, so that different values remain distinct.
    """
    values = {_MISSING: ""}
    for pointer in pointers:
        text = find_in_input(body, pointer)
        if text is None:
            text = find_default(body, pointer, defaults)
        if text is not None and len(text) > INPUT_VALUE_CHARACTERS_MAX:
            from hashlib import sha256  # rarely needed, and it loads OpenSSL

            text = text[:INPUT_VALUE_CHARACTERS_MAX] + sha256(text.encode()).hexdigest()
        if text is None:
            values[_MISSING] += f"{{{pointer}}}"
            if (digest := find_digest(body, pointer, {})) is not None:
                values[_DIGEST + pointer] = digest
        else:
            values[pointer] = text
    return json.dumps(values, separators=(",", ":"))


def find_in_header(headers: Mapping[str, str], pointer: str) -> str | None:
    """Returns the value for ``pointer`` in the ``x-perdure-input-values`` header.

    Returns None if the header is absent or malformed, or has no value for that pointer.
    """
    header = headers.get(HEADER)
    try:
        return None if header is None else _VALUES.decode(header).get(pointer)
    except (msgspec.MsgspecError, UnicodeError):
        return None


def is_missing_in_header(headers: Mapping[str, str], pointer: str) -> bool:
    """Returns whether the caller has reported that its input has no value at ``pointer``.

    Callers list such pointers in the ``x-perdure-input-values`` header. If that header is absent or
    malformed, the result is False. Release 0.6.0 sends the header without the list, in which case
    the result is True for every pointer.
    """
    try:
        values = _VALUES.decode(headers.get(HEADER, ""))
    except (msgspec.MsgspecError, UnicodeError):
        return False
    return _MISSING not in values or f"{{{pointer}}}" in values[_MISSING]


def is_json(body: bytes) -> bool:
    """Returns whether ``body`` is valid JSON.

    A body of up to ``TEMPLATE_INPUT_BYTES_MAX`` bytes is checked with the lenient ``parse_json``.
    For a larger one, msgspec checks the syntax without decoding any values.
    """
    try:
        if len(body) > TEMPLATE_INPUT_BYTES_MAX:
            msgspec.json.decode(body, type=msgspec.Raw)
        else:
            parse_json(body)
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return False
    return True


def parse_json(body: bytes) -> object:
    """Parses JSON leniently, accepting lone surrogates and numbers that overflow to infinity.

    Raises:
        ValueError: The input isn't valid JSON.
        RecursionError: The input is nested too deeply.
    """
    try:
        return msgspec.json.decode(body)
    except msgspec.MsgspecError:  # msgspec is stricter than other parsers.
        return json.loads(body.decode("utf-8-sig"), parse_constant=_refuse)


def _select(body: bytes, pointer: str) -> object:
    """Returns the value at ``pointer``, or None. A large object or array is returned unparsed."""
    names = [step.replace("~1", "/").replace("~0", "~") for step in pointer.split("/")[1:]]
    try:
        while len(body) > TEMPLATE_INPUT_BYTES_MAX:
            if not names:
                if body.lstrip().startswith((b"{", b"[")):
                    return body
                return msgspec.json.decode(body, type=str)  # no other scalar is this large
            body = _scan_member(body, names.pop(0))
        value = parse_json(body)
    except (ValueError, RecursionError, msgspec.MsgspecError):
        return None
    for name in names:
        if isinstance(value, dict):
            value = value.get(name)
        elif isinstance(value, list) and _INDEX.fullmatch(name) and int(name) < len(value):
            value = value[int(name)]
        else:
            return None
    return value


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")


def _can_be_stored(text: str) -> bool:
    """Returns whether a string is encodable as UTF-8, which rules out lone surrogates."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _is_omitted(body: bytes, default: Default) -> bool:
    if not body:
        return True
    if default.argument is None or not is_json(body):
        return False
    if not body.lstrip().startswith(b"{"):
        return not default.is_first
    try:
        _scan_member(body, default.argument)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        return isinstance(error, msgspec.ValidationError)
    return False


def _scan_member(body: bytes, name: str) -> bytes:
    """Returns the raw JSON of one object member or array item, without decoding the others."""
    is_array = body.lstrip().startswith(b"[")
    is_item = is_array and _INDEX.fullmatch(name) and int(name) < _SCANNED_ITEMS_MAX
    decoder = _item_decoder(int(name)) if is_item else _member_decoder(name)
    return bytes(decoder.decode(body).value)


@lru_cache(maxsize=256)
def _member_decoder(name: str) -> msgspec.json.Decoder[Any]:
    kind = msgspec.defstruct("Member", [("value", msgspec.Raw)], rename={"value": name})
    return msgspec.json.Decoder(kind)


@lru_cache(maxsize=_SCANNED_ITEMS_MAX)
def _item_decoder(index: int) -> msgspec.json.Decoder[Any]:
    names = [*(f"skipped_{position}" for position in range(index)), "value"]
    kind = msgspec.defstruct("Item", [(name, msgspec.Raw) for name in names], array_like=True)
    return msgspec.json.Decoder(kind)
