"""Converts values to and from plain JSON types, following pydantic's rules.

Each kind of type, such as a tuple or a union, has its own ``Converter`` subclass.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import MISSING
from enum import Enum
from itertools import repeat
from types import NoneType
from typing import Any, NamedTuple

import msgspec

from perdure.sdk.serialization.custom_types import CustomType, json_schema
from perdure.sdk.serialization.fallback_scalars import (
    PATHS,
    Exactness,
    read_scalar,
    to_document,
    to_object,
)

_REASON_LENGTH_MAX = 1000  # error messages grow exponentially with nested unions
Schema = dict[str, Any]
Definitions = dict["Converter", tuple[str, Schema]]
"""The name and schema of each type that a JSON schema refers to."""


class Score:
    """Measures how well parsed JSON matches a type, so that a union can pick its best member."""

    __slots__ = ("exactness", "field_count")

    def __init__(self) -> None:
        self.exactness = Exactness.EXACT
        # The number of record fields that were read, or None if there were no records.
        self.field_count: int | None = None

    def add(self, exactness: Exactness, field_count: int | None = None) -> None:
        self.exactness = min(self.exactness, exactness)
        if field_count is not None:
            self.field_count = (self.field_count or 0) + field_count

    def is_better(self, other: "Score") -> bool:
        own_count, other_count = self.field_count, other.field_count
        if own_count is None or other_count is None or own_count == other_count:
            return self.exactness > other.exactness
        return own_count > other_count


class Converter:
    """Base class for converters, which translate between one Python type and parsed JSON.

    This class also serves as the converter for ``Any``. If ``is_binary`` is true, ``bytes`` are
    stored as base64 rather than as UTF-8 text.
    """

    def __init__(self, is_binary: bool) -> None:
        self.is_binary = is_binary

    def is_instance(self, value: Any) -> bool:
        """Returns whether a value is of the type that this converter handles."""
        return True

    def dump(self, value: Any) -> Any:
        """Converts a value to plain JSON types, even if it doesn't match this converter's type."""
        return to_document(value, self.is_binary)

    def load(self, document: Any, score: Score) -> Any:
        """Builds a value of this converter's type from parsed JSON.

        Updates ``score`` with the quality of the match. Raises ``ValueError`` if the JSON doesn't
        match the type.
        """
        score.add(Exactness.STRICT)
        return document

    def schema(self, definitions: Definitions) -> Schema:
        """Returns the JSON schema, and adds any referenced types to ``definitions``."""
        return {}

    def members(self) -> list["Converter"]:
        """Returns the converters for a union's members, or ``[self]`` if this isn't a union."""
        return [self]

    def parts(self, segment: str) -> list["Converter"]:
        """Returns the converters that may apply to one field or item of this type.

        ``segment`` selects the field or item. It is an element of ``Difference.path``, such as
        ``.name`` or ``[0]``.
        """
        return []


class Scalar(Converter):
    def __init__(self, is_binary: bool, kind: Any) -> None:
        super().__init__(is_binary)
        self.kind = kind

    def is_instance(self, value: Any) -> bool:
        return isinstance(value, self.kind)

    def dump(self, value: Any) -> Any:
        is_widened = self.kind is float and isinstance(value, int)
        return to_document(float(value) if is_widened else value, self.is_binary)

    def load(self, document: Any, score: Score) -> Any:
        value, exactness = read_scalar(self.kind, document, self.is_binary)
        score.add(exactness)
        return value

    def schema(self, definitions: Definitions) -> Schema:
        if self.kind in PATHS or self.kind is bytes:
            return {"type": "string", "format": "binary" if self.kind is bytes else "path"}
        return json_schema(self.kind)


class Choice(Converter):
    """The converter for an enum or a ``Literal``."""

    def __init__(self, is_binary: bool, values: Iterable[Any], enum: type[Enum] | None) -> None:
        super().__init__(is_binary)
        self._forms = [(self.dump(value), value) for value in values]
        self._enum = enum

    def is_instance(self, value: Any) -> bool:
        return any(type(value) is type(each) and value == each for _, each in self._forms)

    def load(self, document: Any, score: Score) -> Any:
        matches = [(form, value) for form, value in self._forms if form == document]
        for form, value in matches:
            if type(form) is type(document):
                score.add(Exactness.LAX if self._enum else Exactness.EXACT)
                return value
        if self._enum is not None:
            score.add(Exactness.LAX)
            with suppress(ValueError):  # for combined flags and ``_missing_``
                if issubclass(self._enum, int):
                    document, _ = read_scalar(int, document, self.is_binary)
                return self._enum(document)
        # The keys of an object are strings, even for numbers.
        matches += [(form, value) for form, value in self._forms if str(form) == document]
        if matches:
            return matches[0][1]
        raise ValueError(f"expected {' or '.join(repr(form) for form, _ in self._forms)}")

    def schema(self, definitions: Definitions) -> Schema:
        return {"enum": [form for form, _ in self._forms]}


class Registered(Converter):
    def __init__(self, is_binary: bool, custom: CustomType) -> None:
        super().__init__(is_binary)
        self._custom = custom

    def is_instance(self, value: Any) -> bool:
        return isinstance(value, self._custom.kind)

    def dump(self, value: Any) -> Any:
        return super().dump(self._custom.to_json(value) if self.is_instance(value) else value)

    def load(self, document: Any, score: Score) -> Any:
        return self._custom.from_json(document)

    def schema(self, definitions: Definitions) -> Schema:
        return json_schema(self._custom.kind)


class Array(Converter):
    """The converter for a variable-length collection whose items all have the same type."""

    def __init__(self, is_binary: bool, kind: Any, item: Converter) -> None:
        super().__init__(is_binary)
        self._kind, self._item = kind, item

    def is_instance(self, value: Any) -> bool:
        return isinstance(value, self._kind) and all(map(self._item.is_instance, value))

    def dump(self, value: Any) -> Any:
        if not isinstance(value, self._kind):
            return super().dump(value)
        return [self._item.dump(item) for item in value]

    def load(self, document: Any, score: Score) -> Any:
        items = _load_items(repeat(self._item), document, score)
        if self._kind is list:
            return items
        score.add(Exactness.STRICT)
        try:
            return self._kind(items)
        except TypeError as error:  # a set of unhashable items
            raise ValueError(str(error)) from error

    def schema(self, definitions: Definitions) -> Schema:
        unique = {"uniqueItems": True} if self._kind in (set, frozenset) else {}
        return {"type": "array", "items": self._item.schema(definitions), **unique}

    def parts(self, segment: str) -> list[Converter]:
        return [self._item]


class Tuple(Converter):
    """The converter for a tuple or named tuple with a separate type for each item."""

    def __init__(self, is_binary: bool, kind: Any, items: list[Converter]) -> None:
        super().__init__(is_binary)
        self._kind, self._items = kind, items
        self._length_min = len(items) - len(getattr(kind, "_field_defaults", ()))

    def is_instance(self, value: Any) -> bool:
        if not isinstance(value, self._kind) or len(value) != len(self._items):
            return False
        return all(each.is_instance(item) for each, item in zip(self._items, value, strict=True))

    def dump(self, value: Any) -> Any:
        if not isinstance(value, tuple) or len(value) != len(self._items):
            return super().dump(value)
        return [each.dump(item) for each, item in zip(self._items, value, strict=True)]

    def load(self, document: Any, score: Score) -> Any:
        items = _load_items(self._items, document, score)
        if not self._length_min <= len(document) <= len(self._items):
            raise ValueError(f"expected {len(self._items)} items, but got {len(document)}")
        score.add(Exactness.STRICT)
        return tuple(items) if self._kind is tuple else self._kind(*items)

    def schema(self, definitions: Definitions) -> Schema:
        items = [each.schema(definitions) for each in self._items]
        lengths = {"minItems": self._length_min, "maxItems": len(items)}
        return {"type": "array", "prefixItems": items, **lengths}

    def parts(self, segment: str) -> list[Converter]:
        return [each for index, each in enumerate(self._items) if segment == f"[{index}]"]


class Dictionary(Converter):
    def __init__(self, is_binary: bool, key: Converter, item: Converter) -> None:
        super().__init__(is_binary)
        self.key, self._item = key, item

    def is_instance(self, value: Any) -> bool:
        return (
            isinstance(value, dict)
            and all(map(self.key.is_instance, value))
            and all(map(self._item.is_instance, value.values()))
        )

    def dump(self, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return super().dump(value)
        return to_object([(self.key.dump(key), self._item.dump(value[key])) for key in value])

    def load(self, document: Any, score: Score) -> Any:
        if not isinstance(document, dict):
            raise ValueError("expected an object")
        return {
            _load_at(name, self.key, name, score): _load_at(name, self._item, item, score)
            for name, item in document.items()
        }

    def schema(self, definitions: Definitions) -> Schema:
        return {"type": "object", "additionalProperties": self._item.schema(definitions)}

    def parts(self, segment: str) -> list[Converter]:
        return [self._item]


class Field(NamedTuple):
    """A field of a dataclass or ``TypedDict``."""

    converter: Converter
    is_required: bool
    default: Any = MISSING
    make_default: Any = MISSING
    # If false, the stored value is ignored and the field gets its default.
    is_read: bool = True


class Record(Converter):
    """The converter for a dataclass or a ``TypedDict``.

    ``fields`` is filled in after construction, because the type may be recursive.
    """

    def __init__(self, is_binary: bool, kind: Any) -> None:
        super().__init__(is_binary)
        self._kind = kind
        self.is_dataclass = not issubclass(kind, dict)
        self.fields: dict[str, Field] = {}

    def is_instance(self, value: Any) -> bool:
        if self.is_dataclass:
            return type(value) is self._kind
        return isinstance(value, dict) and all(
            name in self.fields and self.fields[name].converter.is_instance(item)
            for name, item in value.items()
        )

    def dump(self, value: Any) -> Any:
        fields = self.fields
        if self.is_dataclass and isinstance(value, self._kind):
            return {name: fields[name].converter.dump(getattr(value, name)) for name in fields}
        if self.is_dataclass or not isinstance(value, dict):
            return super().dump(value)
        return {name: fields[name].converter.dump(value[name]) for name in value if name in fields}

    def load(self, document: Any, score: Score) -> Any:
        if not isinstance(document, dict):
            raise ValueError(f"expected an object for {self._kind.__name__}")
        values, field_count = dict[str, Any](), 0
        for name, field in self.fields.items():
            if field.is_read and name in document:
                values[name] = _load_at(name, field.converter, document[name], score)
                field_count += 1
            elif field.is_required:
                raise ValueError(f"{name} is missing")
            elif field.make_default is not MISSING:
                values[name] = field.make_default()
            elif field.default is not MISSING:
                values[name] = field.default
        score.add(Exactness.STRICT if self.is_dataclass else Exactness.EXACT, field_count)
        return self._create(values) if self.is_dataclass else values

    def schema(self, definitions: Definitions) -> Schema:
        return _refer(self, self._kind.__name__, definitions, self._describe)

    def parts(self, segment: str) -> list[Converter]:
        names = [name for name in self.fields if segment in (f".{name}", f"[{name!r}]")]
        return [self.fields[name].converter for name in names]

    def _create(self, values: dict[str, Any]) -> Any:
        """Creates a dataclass without calling ``__init__``, as msgspec and pydantic do."""
        instance = object.__new__(self._kind)
        for name, value in values.items():
            object.__setattr__(instance, name, value)  # even if it is frozen
        if hasattr(instance, "__post_init__"):
            try:
                instance.__post_init__()
            except AssertionError as error:
                raise ValueError(f"assertion failed: {error}") from error
        return instance

    def _describe(self, definitions: Definitions) -> Schema:
        properties = dict[str, Schema]()
        for name, field in self.fields.items():
            properties[name] = field.converter.schema(definitions)
            if field.default is not MISSING:
                with suppress(TypeError, ValueError):  # the default isn't serializable
                    default = msgspec.to_builtins(field.converter.dump(field.default))
                    properties[name]["default"] = default
        required = [name for name, field in self.fields.items() if field.is_required]
        title = self._kind.__name__
        return {"title": title, "type": "object", "properties": properties, "required": required}


class Alias(Converter):
    """The converter for an alias defined by a ``type`` statement.

    ``target`` is set after construction, because the alias may be recursive.
    """

    target: Converter

    def __init__(self, is_binary: bool, name: str) -> None:
        super().__init__(is_binary)
        self._name = name

    def is_instance(self, value: Any) -> bool:
        return self.target.is_instance(value)

    def dump(self, value: Any) -> Any:
        return self.target.dump(value)

    def load(self, document: Any, score: Score) -> Any:
        return self.target.load(document, score)

    def schema(self, definitions: Definitions) -> Schema:
        return _refer(self, self._name, definitions, self.target.schema)

    def members(self) -> list[Converter]:
        return self.target.members()


class OneOf(Converter):
    """The converter for a union. It chooses a member as pydantic's smart mode does.

    If several members accept the JSON, the member that reads the most fields wins. Ties are broken
    by ``Exactness``, and then by declaration order.
    """

    def __init__(self, is_binary: bool, choices: list[Converter], is_optional: bool) -> None:
        super().__init__(is_binary)
        self._choices, self._is_optional = choices, is_optional

    def is_instance(self, value: Any) -> bool:
        return any(member.is_instance(value) for member in self.members())

    def dump(self, value: Any) -> Any:
        for choice in self._choices:
            if len(self._choices) == 1 or choice.is_instance(value):
                return choice.dump(value)
        return super().dump(value)

    def load(self, document: Any, score: Score) -> Any:
        if document is None and self._is_optional:
            return None
        best: tuple[Any, Score] | None = None
        reasons = list[str]()
        for choice in self._choices:
            own = Score()
            try:
                value = choice.load(document, own)
            except ValueError as error:
                if len(self._choices) == 1:
                    raise
                reasons.append(str(error))
                continue
            if own.exactness is Exactness.EXACT and own.field_count is None:
                return value
            if best is None or own.is_better(best[1]):
                best = value, own
        if best is None:
            summary = "; ".join(dict.fromkeys(reasons))[:_REASON_LENGTH_MAX]
            raise ValueError(f"no member of the union matches ({summary})")
        score.add(best[1].exactness, best[1].field_count)
        return best[0]

    def schema(self, definitions: Definitions) -> Schema:
        null = [{"type": "null"}] if self._is_optional else []
        return {"anyOf": [choice.schema(definitions) for choice in self._choices] + null}

    def members(self) -> list[Converter]:
        null: list[Converter] = [Scalar(self.is_binary, NoneType)] if self._is_optional else []
        return [member for choice in self._choices for member in choice.members()] + null


def _load_items(converters: Iterable[Converter], document: Any, score: Score) -> list[Any]:
    if not isinstance(document, list):
        raise ValueError("expected an array")
    pairs = enumerate(zip(converters, document, strict=False))
    return [_load_at(index, converter, item, score) for index, (converter, item) in pairs]


def _load_at(location: str | int, converter: Converter, document: Any, score: Score) -> Any:
    try:
        return converter.load(document, score)
    except ValueError as error:
        raise ValueError(f"{location}: {error}") from None


def _refer(
    converter: Converter,
    name: str,
    definitions: Definitions,
    describe: Callable[[Definitions], Schema],
) -> Schema:
    """Returns a ``$ref`` to a type's JSON schema.

    On first use, the schema is built with ``describe`` and added to ``definitions``.
    """
    if converter not in definitions:
        if any(name == taken for taken, _ in definitions.values()):
            name += str(len(definitions))
        definitions[converter] = name, {}  # a placeholder, in case the type is recursive
        definitions[converter] = name, describe(definitions)
    return {"$ref": f"#/$defs/{definitions[converter][0]}"}
