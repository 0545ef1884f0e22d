"""Serializes ``pathlib`` paths and unions of dataclasses when pydantic isn't installed.

msgspec supports neither. This codec writes the same bytes as ``pydantic_codec`` and resolves unions
in the same way, so installing or removing pydantic doesn't affect stored values.
"""

import dataclasses
import json
from collections import abc
from enum import EnumType
from functools import partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
)

from perdure.sdk.serialization import fallback_converters as converters
from perdure.sdk.serialization.codec_interface import JSON, Codec
from perdure.sdk.serialization.custom_types import find_custom_type
from perdure.sdk.serialization.fallback_converters import Converter, Field, Record, Scalar
from perdure.sdk.serialization.fallback_scalars import PATHS, SCALARS, write_document
from perdure.sdk.serialization.hints import (
    has_bytes,
    has_part,
    members_of,
    substitute,
    types_of_fields,
)
from perdure.sdk.serialization.json_text import mark_items
from perdure.sdk.serialization.markers import with_text_or_base64
from perdure.sdk.serialization.round_trip import Difference, make_record

_ARRAYS: dict[Any, type[Any]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Iterable), list),
    **dict.fromkeys((set, abc.MutableSet), set),
    **dict.fromkeys((frozenset, abc.Set), frozenset),
}
_MAPPINGS = (dict, abc.Mapping, abc.MutableMapping)
_QUALIFIERS = (Annotated, Final, Required, NotRequired)


def needs_fallback(hint: Any) -> bool:
    """Returns whether a type should use the fallback codec.

    The type must contain a path or a union of dataclasses, and the codec must support every part of
    the type.
    """
    builder = _Builder(is_binary=False)
    try:
        builder.build(hint)
    except (TypeError, RecursionError):
        return False
    return builder.has_path_or_union


def fallback_codec(hint: Any) -> Codec:
    """Builds a codec that handles paths and unions of dataclasses without pydantic.

    Raises:
        TypeError: ``hint`` contains an unsupported type.
    """
    codec = _codec_of(hint, is_binary=False)
    if not has_bytes(hint):
        return codec
    if get_origin(hint) is list:
        return mark_items(codec, fallback_codec(get_args(hint)[0]))
    return with_text_or_base64(codec, _codec_of(tuple[hint], is_binary=True))


def _codec_of(hint: Any, *, is_binary: bool) -> Codec:
    root = _Builder(is_binary).build(hint)

    def write(value: Any) -> bytes:
        try:
            return write_document(root.dump(value))
        except RecursionError:
            raise ValueError("the value contains itself, or is nested too deeply") from None

    def decode(data: bytes) -> Any:
        try:
            return root.load(json.loads(data.decode() or "null"), converters.Score())
        except RecursionError:
            raise ValueError("the value is nested too deeply") from None

    is_ambiguous = partial(_is_ambiguous, root)
    record = make_record(write, decode, lambda value: [write(value)], decode, is_ambiguous)
    return Codec(record, decode, JSON, partial(_describe, root), write)


class _Builder:
    """Builds a tree of ``Converter`` objects that mirrors a type annotation.

    ``build`` raises ``TypeError`` if the annotation contains an unsupported type.
    """

    def __init__(self, is_binary: bool) -> None:
        self._is_binary = is_binary
        self._named: list[tuple[Any, Converter]] = []  # not a dict, as types may be unhashable
        self.has_path_or_union = False

    def build(self, hint: Any) -> Converter:
        is_binary, arguments = self._is_binary, get_args(hint)
        kind: Any = NoneType if hint is None else get_origin(hint) or hint
        if kind is Any or kind is object:
            return Converter(is_binary)
        if kind in SCALARS or kind in PATHS:
            self.has_path_or_union |= kind in PATHS
            return Scalar(is_binary, kind)
        if kind in _QUALIFIERS and arguments:
            return self.build(arguments[0])
        if kind in (Union, UnionType):
            return self._build_union(arguments)
        if kind is Literal:
            return converters.Choice(is_binary, arguments, None)
        if isinstance(kind, EnumType):
            enum: Any = kind
            return converters.Choice(is_binary, enum, enum)
        if isinstance(kind, TypeVar):
            return self._build_union(kind.__constraints__ or (kind.__bound__ or Any,))
        if hasattr(kind, "__supertype__"):  # a NewType
            return self.build(kind.__supertype__)
        if kind is tuple and hasattr(hint, "__args__") and ... not in arguments:
            return converters.Tuple(is_binary, tuple, [*map(self.build, arguments)])
        if kind is tuple or kind in _ARRAYS:
            item = self.build(arguments[0] if arguments else Any)
            return converters.Array(is_binary, _ARRAYS.get(kind, tuple), item)
        if kind in _MAPPINGS:
            key, value = arguments or (Any, Any)
            if bool in members_of(key) or NoneType in members_of(key):
                raise TypeError(f"keys of type {key} require pydantic")
            return converters.Dictionary(is_binary, self.build(key), self.build(value))
        if (custom := find_custom_type(kind)) is not None:
            return converters.Registered(is_binary, custom)
        known = next((converter for named, converter in self._named if named == hint), None)
        return known or self._build_named(hint, kind)

    def _build_union(self, members: tuple[Any, ...]) -> Converter:
        choices = [member for member in members if member is not NoneType]
        if len(choices) > 1 and any(has_part(each, dataclasses.is_dataclass) for each in choices):
            self.has_path_or_union = True
        return converters.OneOf(self._is_binary, [*map(self.build, choices)], NoneType in members)

    def _build_named(self, hint: Any, kind: Any) -> Converter:
        if not isinstance(kind, type):
            if not hasattr(kind, "__value__"):
                raise TypeError(f"{hint!r} is not supported")
            alias = converters.Alias(self._is_binary, kind.__name__)
            self._named.append((hint, alias))
            variables = dict(zip(kind.__type_params__, get_args(hint), strict=False))
            alias.target = self.build(substitute(kind.__value__, variables))
            return alias
        hints = types_of_fields(hint)
        if issubclass(kind, tuple) and (names := getattr(kind, "_fields", None)) is not None:
            items = [self.build(hints.get(name, Any)) for name in names]
            return converters.Tuple(self._is_binary, kind, items)
        record = Record(self._is_binary, kind)
        self._named.append((hint, record))
        if (required := getattr(kind, "__required_keys__", None)) is not None:
            for name, each in hints.items():
                # ``__required_keys__`` misses the qualifiers in quoted annotations.
                qualifier = get_origin(each)
                is_required = qualifier is Required or (
                    name in required and qualifier is not NotRequired
                )
                record.fields[name] = Field(self.build(each), is_required)
        elif _is_plain_dataclass(kind, hints):
            for field in dataclasses.fields(kind):
                record.fields[field.name] = self._build_field(field, hints.get(field.name))
        else:
            raise TypeError(f"{kind.__name__} is not supported")
        return record

    def _build_field(self, field: dataclasses.Field[Any], hint: Any) -> Field:
        converter = self.build(hint or field.type)
        if field.default is None and hint is not Any and NoneType not in members_of(hint):
            converter = converters.OneOf(self._is_binary, [converter], is_optional=True)
        has_default = not (field.default is field.default_factory is dataclasses.MISSING)
        is_required = field.init and not has_default
        return Field(converter, is_required, field.default, field.default_factory, field.init)


def _is_plain_dataclass(kind: type[Any], hints: dict[str, Any]) -> bool:
    has_init_var = any(isinstance(hint, dataclasses.InitVar) for hint in hints.values())
    return dataclasses.is_dataclass(kind) and not has_init_var


def _is_ambiguous(root: Converter, lost: Difference) -> bool:
    """Returns whether an ambiguous union explains why a value didn't round-trip.

    ``lost`` describes how the decoded value differs from the original. For example, ``Path | str``
    is ambiguous, because both members are stored as JSON strings.
    """
    members = root.members()
    for segment in lost.path:
        parts = [part for member in members for part in member.parts(segment)]
        members = [member for part in parts for member in part.members()]
    values = [lost.was]
    if isinstance(lost.was, dict) and isinstance(lost.now, dict):  # the keys have changed
        keys = [each.key for each in members if isinstance(each, converters.Dictionary)]
        members = [member for key in keys for member in key.members()]
        values = [key for key in lost.was if type(key) is not str]
    elif lost.now is not None:
        members = [each for each in members if not (type(each) is Scalar and each.kind is NoneType)]
    if len(members) < 2 or any(type(member) is Converter for member in members):
        return False
    return any(member.is_instance(value) for member in members for value in values)


def _describe(root: Converter) -> dict[str, Any]:
    """Returns the JSON schema, inlining the top-level ``$ref`` unless the type is recursive."""
    definitions: converters.Definitions = {}
    schema = root.schema(definitions)
    if root in definitions and json.dumps(schema["$ref"]) not in json.dumps(
        [*definitions.values()]
    ):
        _, schema = definitions.pop(root)
    return {**schema, "$defs": dict(definitions.values())} if definitions else schema
