"""Converts between structs and the protobuf messages in proto/cluster.

The code works with structs, while the protobuf messages are the wire contract with other releases
and languages. A struct must have the same fields as its message, and types are mapped as follows:

    int, str, bytes, bool, enum    the same scalar; ``| None`` makes the field optional
    tuple[X, ...], list[X]         repeated X
    dict[K, V]                     map<K, V>
    A | B                          a oneof with one field per type, in the same order
    tuple[A, B]                    a message with the fields A and B, in that order
    any of these, nested           a wrapper message with a single field

Converters are compiled from generated source code with one statement per field, because a function
call per field would dominate the cost of a message.
"""

from collections.abc import Callable, Iterator
from enum import IntEnum
from functools import cache
from keyword import iskeyword
from types import NoneType, UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor, OneofDescriptor

Fill = Callable[[Any, Any], None]
"""A function that fills a protobuf message (its first argument) from a value."""

Read = Callable[[Any], Any]
"""A function that extracts a value from a protobuf message."""


class Converter(NamedTuple):
    """A pair of functions that convert values of one type to and from a protobuf message."""

    fill: Fill
    read: Read


@cache
def struct_converter(kind: type[msgspec.Struct], descriptor: Descriptor) -> Converter:
    """Returns the converter between a struct class and its protobuf message.

    Raises:
        TypeError: Their fields don't correspond.
    """
    hints = get_type_hints(kind)
    members = {member.name: member for member in _members(descriptor)}
    names = kind.__struct_fields__
    if set(members) != set(names):
        raise TypeError(f"{kind.__name__} and {descriptor.name} have different fields")
    source = _Source()
    reads = [source.add(hints[name], members[name], f"value.{name}") for name in names]
    return source.compile(f"{source.name(kind)}({', '.join(reads)})")


def field_converter(kind: type[msgspec.Struct], field: FieldDescriptor) -> Converter:
    """Returns a converter that stores a struct in ``field`` of the enclosing message."""
    source = _Source()
    return source.compile(source.add(kind, field, "value"))


def _members(descriptor: Descriptor) -> Iterator[FieldDescriptor | OneofDescriptor]:
    """Yields a message's fields in order. A oneof is yielded once, instead of its fields."""
    seen = set[str]()
    for field in descriptor.fields:
        oneof = field.containing_oneof
        if oneof is None or oneof.name.startswith("_"):  # the synthetic oneof of an optional field
            yield field
        elif oneof.name not in seen:
            seen.add(oneof.name)
            yield oneof


class _Source:
    """Builds a converter's source code, in which the protobuf message is named ``m``."""

    def __init__(self) -> None:
        self._fills: list[str] = []
        self._names: dict[str, Any] = {}

    def name(self, value: Any) -> str:
        """Binds an object to a fresh global name in the generated code, and returns the name."""
        name = f"x{len(self._names)}"
        self._names[name] = value
        return name

    def compile(self, read: str) -> Converter:
        """Compiles the converter. ``read`` is the expression that extracts the value."""
        fills = "\n    ".join(self._fills) or "pass"
        source = f"def fill(m, value):\n    {fills}\ndef read(m):\n    return {read}"
        functions = dict(self._names)
        exec(source, functions)
        return Converter(functions["fill"], functions["read"])

    def add(self, hint: Any, member: FieldDescriptor | OneofDescriptor, value: str) -> str:
        """Generates a statement that sets a field or oneof from the expression ``value``.

        Returns the expression that reads the value back.
        """
        options = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        is_optional = NoneType in options
        kinds = [option for option in options if option is not NoneType]
        if isinstance(member, OneofDescriptor):
            fill, read = self._oneof(kinds, member, value, is_optional=is_optional)
        elif len(kinds) != 1:
            raise TypeError(f"{member.full_name} holds one type, not {hint}")
        elif is_optional and not member.has_presence:
            raise TypeError(f"{member.full_name} must be optional")
        elif member.is_repeated:
            fill, read = self._repeated(kinds[0], member, value)
        else:
            fill, read = self._single(kinds[0], member, value)
            if is_optional:
                read = f"({read} if m.HasField('{member.name}') else None)"
        self._fills.append(f"if {value} is not None: {fill}" if is_optional else fill)
        return read

    def _single(self, hint: Any, field: FieldDescriptor, value: str) -> tuple[str, str]:
        part = f"m.{field.name}"
        if iskeyword(field.name):  # Only envelope fields can be named after keywords.
            part = f"getattr(m, '{field.name}')"
        if field.message_type is None:
            restore = _enum_of(hint, field)
            read = part if restore is None else f"{self.name(restore)}({part})"
            return f"{part} = {value}", read
        fill_part, read_part = map(self.name, _element(hint, field.message_type))
        # SetInParent marks the submessage as present even if all its fields are zero.
        fill = f"part = {part}; part.SetInParent(); {fill_part}(part, {value})"
        return fill, f"{read_part}({part})"

    def _repeated(self, hint: Any, field: FieldDescriptor, value: str) -> tuple[str, str]:
        # Iterating over a slice is faster, because protobuf raises an exception to end an
        # iteration.
        parts, message = f"m.{field.name}", field.message_type
        if message is not None and message.GetOptions().map_entry:
            of = message.fields_by_name["value"].message_type
            if of is None:
                return f"{parts}.update({value})", f"dict({parts})"
            fill, read = map(self.name, _element(get_args(hint)[1], of))
            return (
                f"for key, each in {value}.items(): {fill}({parts}[key], each)",
                f"{{key: {read}(each) for key, each in {parts}.items()}}",
            )
        collect = self.name(get_origin(hint))
        if message is None:
            return f"{parts}.extend({value})", f"{collect}({parts}[:])"
        fill, read = map(self.name, _element(get_args(hint)[0], message))
        return (
            f"for each in {value}: {fill}({parts}.add(), each)",
            f"{collect}([{read}(each) for each in {parts}[:]])",
        )

    def _oneof(
        self, kinds: list[Any], oneof: OneofDescriptor, value: str, *, is_optional: bool
    ) -> tuple[str, str]:
        if len(kinds) != len(oneof.fields):
            raise TypeError(f"{oneof.full_name} has a different number of types")
        fills, reads = dict[Any, Fill](), dict[str | None, Read]()
        for kind, field in zip(kinds, oneof.fields, strict=True):
            fills[kind], reads[field.name] = field_converter(kind, field)
        reads[None] = _read_nothing if is_optional else _reject_missing
        return (
            f"{self.name(fills)}[type({value})](m, {value})",
            f"{self.name(reads)}[m.WhichOneof('{oneof.name}')](m)",
        )


def _read_nothing(_: Any) -> None:
    """Returns None, which is the value of an optional oneof that isn't set."""


def _reject_missing(message: Any) -> Any:
    raise ValueError(f"{message.DESCRIPTOR.name} has a oneof that is unset or of an unknown type")


@cache
def _element(hint: Any, descriptor: Descriptor) -> Converter:
    """Returns the converter between a value and an entire protobuf message.

    Structs and fixed-length tuples map to the message's fields. Any other value is stored in its
    only field.
    """
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return struct_converter(hint, descriptor)
    source, members = _Source(), list(_members(descriptor))
    if get_origin(hint) is not tuple or Ellipsis in get_args(hint):
        (member,) = members
        return source.compile(source.add(hint, member, "value"))
    pairs = enumerate(zip(get_args(hint), members, strict=True))
    reads = [source.add(part, member, f"value[{at}]") for at, (part, member) in pairs]
    return source.compile(f"({', '.join(reads)},)")


def _enum_of(hint: Any, field: FieldDescriptor) -> type[IntEnum] | None:
    if field.enum_type is None:
        return None
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return hint
    raise TypeError(f"{field.full_name} is an enum, unlike {hint}")
