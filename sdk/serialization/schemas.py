"""Patches pydantic's core schemas so that serialized values can be read back.

Without these patches, pydantic:

- fails to find some enum members from their serialized values.
- reads an ``Iterable`` as an iterator that can be consumed only once.
- loses the types of fields inherited from a generic base such as ``Page[date]``.
- rejects the ``null`` that it writes for ``name: str = None``.
- loses NaN and infinity in a ``Decimal`` or under ``Any``. Types with models keep this behaviour.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, NewType

from pydantic import VERSION, TypeAdapter
from pydantic_core import (
    PydanticSerializationError,
    PydanticSerializationUnexpectedValue,
    SchemaSerializer,
    SchemaValidator,
    ValidationError,
)
from pydantic_core.core_schema import (
    any_schema,
    no_info_plain_validator_function,
    no_info_wrap_validator_function,
    plain_serializer_function_ser_schema,
)

from perdure.sdk.serialization.custom_types import find_custom_type, has_custom_type
from perdure.sdk.serialization.hints import LostField, inherited_types, variables_of
from perdure.sdk.serialization.records import field_names

_RELEASE = tuple(map(int, VERSION.split(".")[:2]))
_REBUILD: dict[str, Any] = {"_use_prebuilt": False} if _RELEASE >= (2, 13) else {}
"""Applies patches to nested models too. Earlier releases always reuse their prebuilt validators."""
_ANY: Any = TypeAdapter(Any)
_DECIMAL = {"type": "decimal"}  # without constraints
_ANY_DECIMAL = {**_DECIMAL, "allow_inf_nan": True}
_CLASSES = ("dataclass", "typed-dict", "named-tuple")
_PLAIN = re.compile(r"(?:(?:str|int|float|bool|NoneType):\d+[],])+")
"""Matches pydantic's names for type arguments whose values round-trip without a declared type."""
_VALUES = ("default", "metadata", "serialization")
"""The keys of a schema whose values aren't schemas themselves."""


def new_adapter(hint: Any, config: Any = None) -> Any:
    """Returns a pydantic ``TypeAdapter`` with support for classes passed to ``register_type``."""
    if not has_custom_type(hint):
        return TypeAdapter(hint, config=config)
    config = {**(config or {}), "arbitrary_types_allowed": True}
    # pydantic rejects a config for a model or dataclass, but not for an alias of one.
    alias: Any = NewType
    adapter: Any = TypeAdapter(alias("Value", hint), config=config)
    schema = adapter.core_schema = change_parts(adapter.core_schema, _with_custom_type)
    adapter.serializer = SchemaSerializer(schema, config, **_REBUILD)
    adapter.validator = SchemaValidator(schema, config, **_REBUILD)
    return adapter


def read_all(adapter: Any, config: Any = None) -> Any:
    """Patches a pydantic ``TypeAdapter`` so that it can read back its own output.

    The adapter is modified in place and returned.
    """
    schema = adapter.core_schema
    if has_part(schema, _missing_types):
        schema = adapter.core_schema = change_parts(schema, lambda part: part)
        adapter.serializer = SchemaSerializer(schema, config)
        adapter.validator = SchemaValidator(schema, config, **_REBUILD)
    if not has_part(schema, lambda part: hasattr(part.get("cls"), "__pydantic_validator__")):
        if has_part(schema, lambda part: part["type"] == "any"):
            constants: Any = {**(config or {}), "ser_json_inf_nan": "constants"}
            adapter.serializer = SchemaSerializer(schema, constants)
        if has_part(schema, _DECIMAL.__eq__):
            schema = change_parts(schema, lambda part: _ANY_DECIMAL if part == _DECIMAL else part)
            adapter.validator = SchemaValidator(schema, config)
    if has_part(schema, _is_unread):
        adapter.validator = SchemaValidator(change_parts(schema, _with_forms), config, **_REBUILD)
    return adapter


def change_parts(schema: Any, change: Callable[[dict[str, Any]], Any]) -> Any:
    """Returns a copy of a pydantic core schema, with ``change`` applied to every node.

    This also fills in the types of fields inherited from a generic base such as ``Page[date]``.
    """
    known: dict[str, Any] = {}

    def copy(part: Any) -> Any:
        if isinstance(part, list | tuple):
            return type(part)(map(copy, part))
        if not isinstance(part, dict):
            return part
        if not isinstance(part.get("type"), str):  # for example, a mapping of field names to fields
            return {name: copy(each) for name, each in part.items()}
        if part["type"] == "definitions":
            copy(part["definitions"])
            return copy(part["schema"])
        ref = part.get("ref")
        if ref is not None and ref not in known:
            known[ref] = None  # a placeholder, in case the type is recursive
            known[ref] = copy_own(part)
        return copy_own(part) if ref is None else {"type": "definition-ref", "schema_ref": ref}

    def copy_own(part: dict[str, Any]) -> Any:
        found = {key: each if key in _VALUES else copy(each) for key, each in part.items()}
        for name, hint in _missing_types(part).items():
            field = fields_of(found)[name]
            while field["schema"]["type"] == "default":
                field = field["schema"]
            # Raises if the type is unsupported.
            field["schema"] = copy({**TypeAdapter(hint).core_schema})
        return change(found)

    found = copy(schema)
    definitions = [*known.values()]
    return {"type": "definitions", "schema": found, "definitions": definitions} if known else found


def has_part(schema: Any, is_sought: Callable[[dict[str, Any]], object]) -> bool:
    """Returns whether any node in a pydantic core schema satisfies the predicate ``is_sought``."""
    parts = [schema]
    for each in parts:  # iterative, because schemas can be large
        if type(each) is dict:
            if "type" in each and is_sought(each):
                return True
            parts += each.values()
        elif type(each) in (list, tuple):
            parts += each
    return False


def is_iterable(schema: dict[str, Any]) -> bool:
    """Returns whether a core schema describes an ``Iterable``, which may be readable only once."""
    return bool(schema["type"] == "generator")


def json_forms(schema: dict[str, Any]) -> list[tuple[Any, Any]]:
    """Returns ``(JSON value, member)`` pairs for an enum or ``Literal``.

    Each member usually has two pairs: one for its form as a value, such as ``1``, and one for its
    form as a ``dict`` key, such as ``"1"``.
    """
    found = list[tuple[Any, Any]]()
    for member in _members(schema):
        with suppress(PydanticSerializationError, UnicodeDecodeError):  # not serializable
            found.append((_ANY.dump_python(member, mode="json"), member))
        with suppress(PydanticSerializationError, UnicodeDecodeError, TypeError):
            found += [(key, member) for key in _ANY.dump_python({member: None}, mode="json")]
    return found


def read_iterators(value: Any) -> Any:
    """Replaces the single-use iterators nested in ``value`` with lists.

    Lists, dicts and dataclass-like objects are searched and modified in place. Returns ``value``,
    or a list if ``value`` is itself an iterator.
    """
    if isinstance(value, Iterator):
        return [read_iterators(each) for each in value]
    kind: Any = type(value)
    is_object = not isinstance(value, dict | list)
    names: Any = field_names(kind) or () if is_object else range(len(value))
    for name in tuple(value) if isinstance(value, dict) else names:
        each = getattr(value, name, None) if is_object else value[name]
        if (found := read_iterators(each)) is each:
            continue
        if is_object:
            object.__setattr__(value, name, found)  # even if it is frozen
        else:
            value[name] = found
    return value


def _members(schema: dict[str, Any]) -> list[Any]:
    """Returns the members of an enum or a ``Literal``."""
    members: list[Any] = schema["members" if schema["type"] == "enum" else "expected"]
    return members


def _is_unread(schema: dict[str, Any]) -> bool:
    """Returns whether pydantic would fail to read back some values of this type."""
    if schema["type"] == "model":  # SQLModel tables skip validation, so a date would stay a string
        return schema["cls"].model_config.get("table") is True
    if schema["type"] == "default":
        return schema.get("default", ...) is None and not _may_read_null(schema["schema"])
    if schema["type"] not in ("enum", "literal") or schema.get("sub_type"):
        return is_iterable(schema)
    # A ``Literal`` finds a member of an enum only if the member equals its value.
    values = [
        each.value
        if isinstance(each, Enum) and (schema["type"] == "enum" or each == each.value)
        else each
        for each in _members(schema)
    ]
    return not all(type(each) is str for each in values)


def _may_read_null(schema: dict[str, Any]) -> bool:
    kind: str = schema["type"]
    if kind == "function-after":
        return _may_read_null(schema["schema"])
    return kind in ("any", "none", "nullable") or kind.startswith("function-")


def _with_forms(schema: dict[str, Any]) -> Any:
    """Patches one schema node so that serialized values can be read back.

    Nodes that don't need a patch (see ``_is_unread``) are returned unchanged.
    """
    if not _is_unread(schema):
        return schema
    if is_iterable(schema):
        return {**schema, "type": "list"}
    if schema["type"] == "default":
        return {**schema, "schema": {"type": "nullable", "schema": schema["schema"]}}
    ref = schema.pop("ref", None)
    if schema["type"] == "model":
        return no_info_plain_validator_function(schema["cls"].model_validate, ref=ref)
    read = partial(_read, json_forms(schema))
    return no_info_wrap_validator_function(read, schema, ref=ref)


def _with_custom_type(schema: dict[str, Any]) -> Any:
    """Patches a schema node to use the conversions given to ``register_type``.

    Without this patch, pydantic would only run an ``isinstance`` check. A node that doesn't
    describe a registered class is returned unchanged.
    """
    custom = find_custom_type(schema["cls"]) if schema["type"] == "is-instance" else None
    if custom is None:
        return schema

    def write(value: Any) -> Any:
        if not isinstance(value, custom.kind):
            # A union then tries its next member.
            raise PydanticSerializationUnexpectedValue(f"expected {custom.kind.__name__}")
        return custom.to_json(value)

    return no_info_plain_validator_function(
        custom.from_json,
        ref=schema.get("ref"),
        json_schema_input_schema=any_schema(),
        serialization=plain_serializer_function_ser_schema(write),
    )


def _missing_types(schema: dict[str, Any]) -> dict[str, Any]:
    """Returns the inherited field types that pydantic left out of a schema, by field name.

    For example, if a class derives from ``Page[date]``, pydantic loses the type ``date``.

    Raises:
        LostField: An inherited field depends on the subclass's own type arguments. pydantic keeps
            only the names of those arguments, so the field's type can't be recovered.
    """
    kind: Any = schema.get("cls") if schema["type"] in _CLASSES else None
    found = {} if kind is None else inherited_types(kind)
    _, bracket, arguments = schema.get("ref", "").partition("[")
    if bracket and any(map(variables_of, found.values())) and not _PLAIN.fullmatch(arguments):
        name, fields = kind.__name__, ", ".join(found)
        raise LostField(
            f"{name}[...] inherits {fields} from a generic base class. Repeat the declaration in "
            f"{name}"
        )
    return found


def fields_of(schema: dict[str, Any]) -> dict[str, Any]:
    while "schema" in schema:
        schema = schema["schema"]
    fields = schema["fields"]
    return fields if isinstance(fields, dict) else {each["name"]: each for each in fields}


def _read(forms: list[tuple[Any, Any]], value: Any, read: Callable[[Any], Any]) -> Any:
    try:
        return read(value)
    except ValidationError:
        for form, member in forms:
            if form == value:
                return member
        raise
