"""Lets programs serialize their own types by registering conversions to a supported type."""

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, get_origin, overload

import msgspec
import msgspec.inspect

from perdure.sdk.serialization.frozen_dates import (
    DATE_FORMATS,
    FREEZEGUN,
    find_original,
    to_original,
)
from perdure.sdk.serialization.hints import has_part, members_of, types_of_fields

if TYPE_CHECKING:
    from typing_extensions import TypeForm


T = TypeVar("T")
S = TypeVar("S")


class CustomType(NamedTuple):
    """A class that was passed to ``register_type``, with the functions that convert its values.

    ``to_json`` and ``from_json`` turn any exception from those functions into a ``ValueError``.
    """

    kind: type[Any]
    stored_as: Any
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]

    def to_json(self, value: Any) -> Any:
        """Converts a value to plain JSON types, so msgspec and pydantic write identical bytes."""
        try:
            return msgspec.to_builtins(self.encode(value), str_keys=True, enc_hook=_encode_custom)
        except Exception as error:  # bulkhead: the program's function may raise anything
            raise ValueError(f"encoding {self.kind.__name__} failed: {error!r}") from error

    def from_json(self, document: Any) -> Any:
        """Builds an instance of the registered class from parsed JSON."""
        try:
            stored = msgspec.convert(
                document, self.stored_as, str_keys=True, dec_hook=decode_custom
            )
            return self.decode(stored)
        except Exception as error:  # bulkhead: invalid input must not be retried
            raise ValueError(f"decoding {self.kind.__name__} failed: {error!r}") from error


_registered: dict[type[Any], CustomType] = {}
_registration_count = 0


@overload
def register_type(
    kind: type[T], *, stored_as: type[S], encode: Callable[[T], S], decode: Callable[[S], T]
) -> None: ...
@overload
def register_type(
    kind: type[T], *, stored_as: "TypeForm[S]", encode: Callable[[T], S], decode: Callable[[S], T]
) -> None: ...
def register_type(
    kind: type[T], *, stored_as: "TypeForm[S]", encode: Callable[[T], S], decode: Callable[[S], T]
) -> None:
    """Makes a class serializable.

        register_type(URL, stored_as=str, encode=str, decode=URL)

    The class can then be used in arguments, results, state and signals, even inside other types.
    Call this function at import time, before declaring any step or handler that uses the class.
    Every program that sends or receives such values must register the class.

    Args:
        kind: The class. Its subclasses are covered too.
        stored_as: The type that values are stored as, such as ``str``, ``bytes`` or a dataclass.
        encode: Converts a value from ``kind`` to ``stored_as``.
        decode: Converts a value from ``stored_as`` back to ``kind``.

    Raises:
        TypeError: ``kind`` is already serializable, or ``stored_as`` is not.
    """
    global _registration_count
    if not isinstance(kind, type):
        raise TypeError(f"register_type takes a class, not {kind!r}")
    is_model = hasattr(kind, "__pydantic_validator__")
    if is_model or not isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType):
        raise TypeError(f"{kind.__name__} is already serializable, so it can't be registered")
    try:
        json_schema(stored_as)
    except TypeError:
        raise TypeError(
            f"{kind.__name__} can't be stored as {stored_as!r}. Use a built-in type, a dataclass "
            "or a TypedDict"
        ) from None
    _registered[kind] = CustomType(kind, stored_as, encode, decode)
    _registration_count += 1


def count_registrations() -> int:
    """Returns how often ``register_type`` has succeeded, including for the same class."""
    return _registration_count


def find_custom_type(hint: Any) -> CustomType | None:
    """Returns the registration that covers a class, or None if there is none.

    An unregistered class is covered by its nearest registered base class. Type arguments are
    ignored, so ``Box[int]`` is treated as ``Box``. freezegun's dates count as registered.
    """
    if getattr(hint, "__module__", None) == FREEZEGUN and issubclass(hint, tuple(DATE_FORMATS)):
        return CustomType(hint, find_original(hint), to_original, to_original)
    if not _registered:
        return None
    bases = getattr(get_origin(hint) or hint, "__mro__", ())
    return next((_registered[base] for base in bases if base in _registered), None)


def has_custom_type(hint: Any) -> bool:
    """Returns whether a type annotation contains a registered type at any depth."""
    return (bool(_registered) or FREEZEGUN in sys.modules) and has_part(
        hint, lambda part: any(map(find_custom_type, members_of(part))), types_of_fields
    )


def decode_custom(hint: Any, document: Any) -> Any:
    """Builds an instance of the registered class ``hint`` from parsed JSON.

    This function serves as msgspec's ``dec_hook``. If ``hint`` isn't registered, ``document`` is
    returned unchanged.
    """
    custom = find_custom_type(hint)
    return document if custom is None else custom.from_json(document)


def json_schema(hint: Any) -> dict[str, Any]:
    """Returns msgspec's JSON schema for ``hint``, with support for registered types.

    Raises:
        TypeError: msgspec doesn't support the type.
    """
    return _inlined(msgspec.json.schema(hint, schema_hook=_describe_custom))


def _encode_custom(value: Any) -> Any:
    custom = find_custom_type(type(value))
    if custom is None:
        raise TypeError(f"{type(value).__name__} is not serializable")
    return custom.to_json(value)


def _describe_custom(hint: Any) -> dict[str, Any]:
    if hint in DATE_FORMATS:
        return {"type": "string", "format": DATE_FORMATS[hint]}
    custom = find_custom_type(hint)
    if custom is None:
        return {}  # msgspec then raises its own error
    schema = json_schema(custom.stored_as)
    # References would not resolve once the schema is embedded in another.
    return {"title": custom.kind.__name__} | ({} if "$defs" in schema else schema)


def _inlined(schema: dict[str, Any]) -> dict[str, Any]:
    """Inlines a schema's top-level ``$ref``, because some tools don't follow it.

    The schema is returned unchanged if the type is recursive, directly or through other types.
    """
    reference = schema.get("$ref", "")
    definitions = schema.get("$defs", {})
    name = reference.rpartition("/")[2]
    if name not in definitions:
        return schema
    rest = {key: value for key, value in definitions.items() if key != name}
    found = dict(definitions[name])
    if f'"#/$defs/{name}"' in msgspec.json.encode(definitions).decode():
        return schema  # a recursive type can't be inlined
    return {**found, "$defs": rest} if rest else found
