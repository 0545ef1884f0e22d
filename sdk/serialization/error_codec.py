"""Converts a ``TerminalError`` to the failure that the server stores, and back.

The class and attributes of the error are stored in the failure's metadata.
"""

import json
from contextlib import suppress
from typing import Any, get_type_hints

import msgspec

from perdure.core.labels import DEADLINE_MESSAGE
from perdure.sdk.errors import (
    COMMON_ATTRIBUTES,
    AlreadyRunning,
    Cancelled,
    DeadlineExceeded,
    Failure,
    StepFailed,
    TerminalError,
    _restore,
    text_of,
)
from perdure.sdk.serialization.codecs import Use, codec_for
from perdure.sdk.serialization.json_text import split_object
from perdure.sdk.serialization.untyped import encode_without_zones

_CLASS, _MODULE, _FIELDS = "perdure-error", "perdure-module", "perdure-fields"
_ATTRIBUTES = "perdure-attributes"  # for errors that ``__init__`` couldn't rebuild from fields
_CONFLICT = 409
_OPEN = codec_for(Any, Use.STATE)  # for attributes without an annotation
# The server and other SDKs record no class for these failures, so their messages identify them.
_IMPLIED_CLASSES: dict[str, type[TerminalError]] = {
    "canceled": Cancelled,
    "cancelled": Cancelled,
    "the workflow method was already invoked": AlreadyRunning,
}


def to_failure(error: TerminalError) -> Failure:
    """Serializes an error. Attributes that aren't serializable are dropped."""
    kind = recorded_class(error)
    own_code: object = error.code  # some classes replace it with a string
    code = own_code if isinstance(own_code, int) else kind._default_code
    is_dataclass = hasattr(error, "__dataclass_fields__")
    message = str(error.message or (repr(error) if is_dataclass else text_of(error)))
    metadata = dict(error.metadata)
    if kind not in (TerminalError, StepFailed):
        metadata[_CLASS], metadata[_MODULE] = kind.__qualname__, kind.__module__
        fields = {name: getattr(error, name) for name in kind._fields if hasattr(error, name)}
        found = _encode_attributes(fields | error._state(), kind)
        if kind._has_own_init() or not kind._fields.keys() <= found.keys():
            metadata[_ATTRIBUTES] = _to_text(found)
        elif kind._fields:
            metadata[_FIELDS] = _to_text({name: found[name] for name in kind._fields})
    return Failure(code, message, metadata)


def from_failure(failure: Failure) -> TerminalError:
    """Rebuilds an error from a stored failure.

    The error gets its original class where possible. If that class is missing from this program or
    has changed incompatibly, the result is a plain ``TerminalError``.
    """
    metadata = dict(failure.metadata)
    name = metadata.pop(_CLASS, "")
    kind = _find_class(name, metadata.pop(_MODULE, ""))
    fields, attributes = metadata.pop(_FIELDS, "{}"), metadata.pop(_ATTRIBUTES, None)
    if kind is None and failure.message == DEADLINE_MESSAGE:
        kind = DeadlineExceeded
    elif not name:
        kind = _implied_class(failure.code, failure.message)
    error = TerminalError(failure.message, code=failure.code)
    if kind is not None:
        with suppress(KeyError, TypeError, ValueError):  # the class has changed since
            error = _rebuild(kind, failure, fields, attributes)
    error._set({"metadata": metadata})
    return error


def recorded_class(error: TerminalError) -> type[TerminalError]:
    """Returns the exception class to record for an error.

    This is usually ``type(error)``. However, the server sends some failures, such as cancellations,
    without a class, and the SDK infers one from the message. Such errors are recorded as plain
    ``TerminalError``, so that re-raising one reproduces the original failure exactly.
    """
    kind = type(error)
    if kind in _IMPLIED_CLASSES.values() and kind is _implied_class(error.code, str(error.message)):
        return TerminalError
    return kind


def _implied_class(code: int, message: str) -> type[TerminalError] | None:
    return _IMPLIED_CLASSES.get(message.lower()) if code == _CONFLICT else None


def _find_class(name: str, module: str) -> type[TerminalError] | None:
    """Returns the ``TerminalError`` subclass called ``name``, or None if there isn't one.

    A class in ``module`` is preferred. Failing that, a user-defined class from any module is
    accepted.
    """
    kinds = TerminalError._classes.get(name, {})
    namesakes = (kind for kind in kinds.values() if kind not in _IMPLIED_CLASSES.values())
    return kinds.get(module) or next(namesakes, None)


def _rebuild(
    kind: type[TerminalError], failure: Failure, fields: str, attributes: str | None
) -> TerminalError:
    if attributes is None:
        found, hints = split_object(fields.encode()), kind._fields
        values = {name: _decode(found[name], hints[name]) for name in hints if name in found}
        return kind(failure.message, code=failure.code, **values)
    state = {"message": failure.message, "code": failure.code}
    state |= _decode_attributes(split_object(attributes.encode()), kind)
    return _restore(kind, (failure.message,), state)


def _encode(value: Any, hint: Any) -> bytes:
    """Serializes an error attribute as JSON.

    If the value doesn't match the type ``hint``, the hint is ignored.
    """
    try:
        return codec_for(hint, Use.FIELD).encode(value)
    except (TypeError, ValueError):  # the attribute doesn't have the annotated type
        return encode_without_zones([value])[1:-1]


def _decode(content: bytes, hint: Any) -> Any:
    return codec_for(hint, Use.FIELD).decode(content)


def _to_text(found: dict[str, bytes]) -> str:
    """Combines an error's serialized attributes into a JSON object.

    The values are inserted verbatim, because their whitespace may be significant (see the
    ``markers`` module).
    """
    return msgspec.json.encode({name: msgspec.Raw(each) for name, each in found.items()}).decode()


def _encode_attributes(state: dict[str, Any], kind: type[TerminalError]) -> dict[str, bytes]:
    """Serializes each of an error's custom attributes as JSON, skipping any that fail."""
    found, hints = dict[str, bytes](), _hints_of(kind)
    for name, value in state.items():
        if name not in COMMON_ATTRIBUTES or (name == "code" and not isinstance(value, int)):
            with suppress(Exception):  # bulkhead: codecs and libraries may raise anything
                is_declared = name in hints
                found[name] = _encode(value, hints[name]) if is_declared else _encode_open(value)
    return found


def _encode_open(value: Any) -> bytes:
    """Serializes an attribute without an annotation, so that a ``Decimal``, say, remains one."""
    if not isinstance(value, bytes | bytearray):  # on their own, these aren't stored as JSON
        with suppress(TypeError, ValueError):  # only an annotation could restore it
            return _OPEN.encode(value)
    return _encode(value, type(value))


def _decode_attributes(found: dict[str, bytes], kind: type[TerminalError]) -> dict[str, Any]:
    """Deserializes an error's attributes as their annotated types, falling back on plain JSON."""
    values, hints = dict[str, Any](), _hints_of(kind)
    for name, content in found.items():
        try:
            values[name] = _decode(content, hints[name]) if name in hints else _OPEN.decode(content)
        except (TypeError, ValueError):  # the attribute doesn't have the annotated type
            values[name] = json.loads(content)
    return values


def _hints_of(kind: type[TerminalError]) -> dict[str, Any]:
    """Returns the type of each attribute, from annotations on the class and its ``__init__``."""
    hints = dict[str, Any]()
    for base in reversed(kind.__mro__):
        with suppress(NameError):  # types that are only imported for type checkers
            hints |= get_type_hints(vars(base).get("__init__", object.__init__))
    return hints | kind._fields
