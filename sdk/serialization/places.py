"""Works out which types an annotation allows at each position within a value."""

from collections import deque
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, TypeVar, get_args, get_origin

from perdure.sdk.serialization.hints import has_part, members_of, types_of_fields
from perdure.sdk.serialization.records import field_names

_BARE = (Any, object, dict, list, tuple, set, frozenset, deque)
_COLLECTIONS = (dict, list, tuple, set, frozenset, deque)
_NAMES_MAX = 1024  # remembered for each place, because the keys of a dictionary are data


class Place:
    """A position in a value, such as a field of every item in a list.

    Attributes:
        is_open: The annotation allows any value here, so decoding gives plain JSON.
    """

    def __init__(self, hints: Iterable[Any]) -> None:
        members = (member for hint in hints for member in members_of(hint))
        self._hints = [Any if each is object or type(each) is TypeVar else each for each in members]
        self.is_open = any(each is Any for each in self._hints)
        self._inner: dict[tuple[type[Any], object], Place] = {}
        self._fields: dict[type[Any], list[tuple[str, Place]] | None] = {}

    @cached_property
    def has_open_parts(self) -> bool:
        """True if the type of this value, or of any part of it, is left open."""
        return any(has_part(each, _is_open, _types_in) for each in self._hints)

    @cached_property
    def may_need_shape(self) -> bool:
        """True if decoding could lose a type, a time zone or a deque's ``maxlen``."""
        return self.has_open_parts or self.has_details

    @cached_property
    def has_details(self) -> bool:
        """True if a declared part may have a time zone or a ``maxlen``."""
        return any(has_part(each, _has_details, _types_in) for each in self._hints)

    @cached_property
    def has_optional_fields(self) -> bool:
        """True if a part is a pydantic model whose fields may be unset."""
        return any(has_part(each, _has_optional_fields, _types_in) for each in self._hints)

    @cached_property
    def has_open_keys(self) -> bool:
        keys = (get_args(each)[:1] or [Any] for each in self._hints if _is_mapping(each))
        return self.is_open or any(Place(each).is_open for each in keys)

    @cached_property
    def has_mappings(self) -> bool:
        return any(has_part(each, _is_mapping, _types_in) for each in self._hints)

    def list_fields(self, kind: Any) -> "list[tuple[str, Place]] | None":
        """Returns the fields of a record that may need a shape, or None for any other class."""
        if kind not in self._fields:
            names = field_names(kind)
            places = ((name, self.enter(kind, name)) for name in names or ())
            found = [(name, place) for name, place in places if place.may_need_shape]
            self._fields[kind] = None if names is None else found
        return self._fields[kind]

    def enter(self, kind: type[Any], name: object) -> "Place":
        """Returns the place of an item or field, in a value that was decoded as ``kind``.

        ``name`` is a key, an index or a field's name, or None for all items alike.
        """
        if self.is_open:
            return self
        if (place := self._inner.get((kind, name))) is None:
            place = Place(_find_inner(each, kind, name) for each in self._hints)
            if len(self._inner) < _NAMES_MAX:
                self._inner[kind, name] = place
        return place


def _types_in(hint: Any) -> dict[str, Any]:
    """Returns the types of the fields of a record, ``TypedDict`` or ``NamedTuple``."""
    kind = get_origin(hint) or hint
    if not hasattr(kind, "__pydantic_extra__"):
        return {**dict.fromkeys(getattr(kind, "_fields", ()), Any), **types_of_fields(hint)}
    fields = {name: field.annotation for name, field in kind.model_fields.items()}
    has_extras = kind.model_config.get("extra") == "allow"
    return fields | {"__pydantic_extra__": dict} if has_extras else fields


def _is_open(hint: Any) -> bool:
    return any(
        type(each) is TypeVar or (not get_args(each) and _is_bare(get_origin(each) or each))
        for each in members_of(hint)
    )


def _is_bare(kind: Any) -> bool:
    is_collection = getattr(kind, "__module__", "") in ("collections", "collections.abc")
    return is_collection or any(kind is each for each in _BARE)


def _has_details(hint: Any) -> bool:
    # The names also cover pydantic's ``AwareDatetime`` and freezegun's ``FakeDatetime``.
    names = (str(getattr(each, "__name__", "")).lower() for each in members_of(hint))
    return any(name.endswith(("datetime", "deque")) for name in names)


def _has_optional_fields(hint: Any) -> bool:
    models = (each for each in members_of(hint) if hasattr(each, "__pydantic_extra__"))
    return not all(field.is_required() for each in models for field in each.model_fields.values())


def _is_mapping(hint: Any) -> bool:
    kind = get_origin(hint) or hint
    return isinstance(kind, type) and issubclass(kind, Mapping) and not hasattr(kind, "__total__")


def _find_inner(hint: Any, kind: type[Any], name: Any) -> Any:
    """Returns the declared type of an item or field, or None if ``hint`` has no such part."""
    origin, parts = get_origin(hint) or hint, get_args(hint)
    if hasattr(origin, "__total__"):  # a TypedDict
        found = _types_in(hint).get(name) if kind is dict else None
        is_qualified = getattr(get_origin(found), "_name", "").endswith(("Required", "ReadOnly"))
        return get_args(found)[0] if is_qualified else found
    if not (isinstance(origin, type) and issubclass(kind, origin)):
        return None
    if hasattr(origin, "_fields"):  # a NamedTuple
        return _types_in(hint).get(dict(enumerate(origin._fields)).get(name, ""))
    if not issubclass(kind, _COLLECTIONS):
        return _types_in(hint).get(name)
    if origin is tuple and parts and parts[-1] is not ...:
        return dict(enumerate(parts)).get(name)
    return parts[-1 if issubclass(kind, dict) else 0] if parts else Any
