"""Describes what decoding loses from a value, such as a ``Decimal`` in a ``dict``, and restores it.

A *shape* describes a *column*: all values at one place, such as the price of every row. A table's
shape is therefore as small as that of one row, and each column is converted in a single call. A
None never needs restoring, and doesn't count as part of its column.

Shapes are stored as JSON, in these forms:

    null                      nothing was lost
    "d"                       scalars; see ``scalar_tags``
    ["{", SHAPE]              collections, with the shape of all their items together
    ["", {"price": SHAPE}]    collections or records, with a shape for each key, index or field
    ["|", [0, 1], [SHAPES]]   values of several types, with the index of each one's shape
    "?Order", ["?Order", …]   values of a class that only an annotation can restore
    ["#", …]                  dictionaries whose keys only an annotation can restore

A shape changes a type only where the annotation leaves it open, so it can't override a declaration.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Mapping
from datetime import datetime
from enum import Enum
from itertools import chain, islice, repeat
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from perdure.sdk.serialization.json_text import make_encoder, to_builtin
from perdure.sdk.serialization.places import Place
from perdure.sdk.serialization.records import field_names, set_field
from perdure.sdk.serialization.scalar_tags import (
    DATETIME,
    UnknownEnum,
    add_zone,
    convert,
    find_tag,
    name_zone,
)

ATOMS = frozenset((str, int, float, bool, type(None)))
_SETS = (set, frozenset)
_SEQUENCES = (list, tuple, deque)
_COLLECTIONS = (*_SEQUENCES, *_SETS)
_MIXED, _LOST, _LOST_KEYS, _COUNTER, _DEQUE, _TUPLE = "|", "?", "#", "c", "q", "("
_CONTAINERS: dict[str, Any] = {"{": set, "}": frozenset, _DEQUE: deque, _TUPLE: tuple}
_NAMED_MAX = 32  # more keys than this are described together, unless they repeat
_UNDECLARED = "because its type isn't declared"
_ENCODE = make_encoder(to_builtin)

Column = list[Any]


class Loss(NamedTuple):
    """A part of a value that would be decoded as something else."""

    text: str
    is_declared: bool = False  # it becomes the type that its annotation says
    is_zone: bool = False


class Unrestorable(ValueError):
    """Raised when a shape shows that a value still lacks the annotation that it needs."""


class Description:
    """Compares a value with its decoded form. Unless it ``restores_types``, only zones get a shape.

    Attributes:
        shape: Turns the decoded value back into the original, as far as possible.
        losses: What the shape can't restore.
        has_zones: The shape names a time zone.
    """

    def __init__(self, was: Any, now: Any, place: Place, *, restores_types: bool) -> None:
        self.losses: list[Loss] = []
        self._restores_types = restores_types
        self._is_in_set = self.has_zones = False
        self.shape = self._describe([was], [now], place)

    def _describe(self, was: Column, now: Column, place: Place) -> Any:
        kinds = {*map(type, was)}
        if kinds <= ATOMS or (not place.may_need_shape and _are_equal(was, now)):
            return None
        if type(None) in kinds:
            kinds.remove(type(None))
            was = [old for old, new in zip(was, now, strict=True) if new is not None]
            now = [new for new in now if new is not None]
        if not was or (len(kinds) == 1 and _have_same_details(was)):
            return self._describe_alike(was, now, place) if was else None
        numbers: dict[object, int] = {}
        selector = [numbers.setdefault(_classify(each), len(numbers)) for each in was]
        groups = zip(_split(was, selector), _split(now, selector), strict=True)
        shapes = [self._describe_alike(old, new, place) for old, new in groups]
        if len(shapes) == 1 or not any(shapes):
            return shapes[0]
        return [_MIXED, selector, shapes]

    def _describe_alike(self, was: Column, now: Column, place: Place) -> Any:
        old, new = was[0], now[0]
        if type(old) in ATOMS:
            return None
        if isinstance(old, datetime):
            return self._describe_datetimes(was, now, place)
        if type(new) in ATOMS:
            return self._describe_scalars(was, now, place)
        if isinstance(old, Enum) and isinstance(new, list | dict):
            return self._lose(old, new, place)
        if _parts_of(new) is None:
            return None
        tag = self._find_container_tag(was, now, place)
        if isinstance(new, _SETS):  # their JSON is all that pairs up the items
            was, now = ([sorted(each, key=_ENCODE) for each in column] for column in (was, now))
        was_in_set, self._is_in_set = self._is_in_set, self._is_in_set or isinstance(old, _SETS)
        if isinstance(old, _SETS) or tag == _LOST_KEYS or not _has_names(now):
            inner = self._describe_items(was, now, place.enter(type(new), None))
        else:
            inner = self._describe_by_name(was, now, place)
        self._is_in_set = was_in_set
        return [tag, inner] if tag or inner else None

    def _describe_items(self, was: Column, now: Column, place: Place) -> Any:
        old, new = ([*chain.from_iterable(map(_items_of, each))] for each in (was, now))
        return self._describe(old, new, place) if len(old) == len(new) else None

    def _describe_by_name(self, was: Column, now: Column, place: Place) -> dict[str, Any] | None:
        shapes = {
            str(name): self._describe(*column, place.enter(type(now[0]), name))
            for name, column in _pair_columns(was, now).items()
        }
        return {name: shape for name, shape in shapes.items() if shape} or None

    def _describe_scalars(self, was: Column, now: Column, place: Place) -> str | None:
        # A subclass of a built-in type is equal to its JSON form, except for a NaN.
        is_equal = _are_equal(was, now) or isinstance(now[0], float)
        is_wanted = place.is_open and self._restores_types
        if is_wanted and (isinstance(was[0], Enum) or not is_equal) and (tag := find_tag(was, now)):
            return tag
        return None if is_equal else self._lose(was[0], now[0], place)

    def _describe_datetimes(self, was: Column, now: Column, place: Place) -> str | None:
        is_text = not isinstance(now[0], datetime)
        if is_text and not (place.is_open and self._restores_types):
            return self._lose(was[0], now[0], place)
        if (zone := name_zone(was[0])) is None:
            kind = type(was[0].tzinfo).__name__
            text = (
                f"a datetime would lose its time zone, a {kind} without a name. Convert it to UTC "
                "or a named ZoneInfo with `astimezone`"
            )
            self.losses.append(Loss(text, is_zone=True))
        self.has_zones |= bool(zone)
        return DATETIME + (zone or "") if zone or is_text else None

    def _find_container_tag(self, was: Column, now: Column, place: Place) -> str:
        old, new = was[0], now[0]
        if isinstance(old, Mapping):
            if isinstance(new, dict) and any(map(_has_lost_keys, was, now)):
                cause = "because their type isn't declared"
                cause = cause if place.has_open_keys else "as declared"
                text = f"the keys of a dict would become strings, {cause}"
                # A handler reads its own steps and state by the original keys.
                is_for_callee = not (place.has_open_keys or self._restores_types)
                self.losses.append(Loss(text, is_declared=is_for_callee))
                return _LOST_KEYS
            return _COUNTER * (isinstance(old, Counter) and place.is_open and self._restores_types)
        if not isinstance(old, _COLLECTIONS):
            return self._lose(old, new, place) if isinstance(new, dict | list) else ""
        tag = next((tag for tag, kind in _CONTAINERS.items() if isinstance(old, kind)), "")
        if tag == _TUPLE and not self._is_in_set:  # only a set needs its items to be hashable
            return ""
        if isinstance(old, deque) and old.maxlen is not None:
            tag += str(old.maxlen)
        if not place.is_open:
            return tag if isinstance(new, deque) and tag[1:] and self._restores_types else ""
        return tag if self._restores_types or not tag else self._lose(old, new, place)

    def _lose(self, old: Any, new: Any, place: Place) -> str:
        name, cause = type(old).__name__, "as declared" if not place.is_open else _UNDECLARED
        text = f"a value of type {name} would be deserialized as {type(new).__name__}, {cause}"
        self.losses.append(Loss(text, is_declared=not place.is_open))
        return _LOST + name if place.is_open else ""


def restore(value: Any, shape: Any, place: Place, *, restores_types: bool) -> Any:
    """Returns a decoded value with what its shape describes. The value may be modified.

    Raises:
        Unrestorable: A part needs an annotation.
        ValueError: The shape doesn't fit the value.
    """
    try:
        return _Restoration(restores_types).restore([value], shape, place)[0]
    except (TypeError, LookupError, AttributeError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"its recorded types don't fit it: {error!r}") from error


class _Restoration(NamedTuple):
    restores_types: bool

    def restore(self, column: Column, shape: Any, place: Place) -> Column:
        if not shape or not place.may_need_shape:
            return column
        values = [each for each in column if each is not None]
        if isinstance(shape, list) and shape[0] == _MIXED:
            _, selector, shapes = shape
            groups = zip(_split(values, selector), shapes, strict=True)
            parts = [iter(self._restore_alike(group, each, place)) for group, each in groups]
            restored = iter([next(parts[number]) for number in selector])
        else:
            restored = iter(self._restore_alike(values, shape, place))
        return [each if each is None else next(restored) for each in column]

    def _restore_alike(self, column: Column, shape: Any, place: Place) -> Column:
        if not (shape and column):
            return column
        is_open = place.is_open and self.restores_types
        if isinstance(shape, str):
            return self._restore_scalars(column, shape, is_open)
        tag, inner = shape
        if tag == _LOST_KEYS and place.has_open_keys and self.restores_types:
            raise Unrestorable(
                "the keys of a dict have become strings, as their type isn't declared"
            )
        if tag.startswith(_LOST):
            self._restore_scalars(column, tag, is_open)
        if isinstance(inner, dict):
            column = self._restore_by_name(column, inner, place)
        elif inner:
            column = self._restore_items(column, inner, place)
        if tag.startswith(_DEQUE) and (is_open or isinstance(column[0], deque)):
            maxlen = int(tag[1:]) if tag[1:] and self.restores_types else None
            return [deque(each, maxlen) for each in column]
        kind = Counter if tag == _COUNTER else _CONTAINERS.get(tag)
        return [*map(kind, column)] if kind and is_open else column

    def _restore_scalars(self, column: Column, tag: str, is_open: bool) -> Column:
        if is_open and tag.startswith(_LOST):
            now = type(column[0]).__name__
            raise Unrestorable(f"a value of type {tag[1:]} has become a {now}, {_UNDECLARED}")
        if is_open:
            try:
                column = convert(column, tag)
            except UnknownEnum as error:
                raise Unrestorable(f"{error}, and its type isn't declared") from None
        if not (tag.startswith(DATETIME) and tag[1:] and isinstance(column[0], datetime)):
            return column
        return [add_zone(each, tag[1:], must_agree=not self.restores_types) for each in column]

    def _restore_items(self, column: Column, shape: Any, place: Place) -> Column:
        if not isinstance(column[0], (dict, *_COLLECTIONS)):  # a record has been declared since
            return column
        is_set = isinstance(column[0], _SETS)
        items = (sorted(each, key=_ENCODE) if is_set else _items_of(each) for each in column)
        inner = place.enter(type(column[0]), None)
        restored = iter(self.restore([*chain.from_iterable(items)], shape, inner))
        return [_refill(each, islice(restored, len(each))) for each in column]

    def _restore_by_name(self, column: Column, shapes: dict[str, Any], place: Place) -> Column:
        kind = type(column[0])
        rows = [[*each] if isinstance(each, _COLLECTIONS) else each for each in column]
        assign: Callable[..., None] = _set_item if isinstance(rows[0], dict | list) else set_field
        for name, (owners, parts) in _select_columns(rows, shapes).items():
            restored = self.restore(parts, shapes[str(name)], place.enter(kind, name))
            for owner, part in zip(owners, restored, strict=True):
                assign(owner, name, part)
        return [*map(_refill, column, rows)] if issubclass(kind, _COLLECTIONS) else rows


def _classify(value: Any) -> object:
    """Returns a key that is the same for the values that one shape can describe."""
    kind = type(value)
    if isinstance(value, datetime):
        return kind, name_zone(value)
    return None if kind in ATOMS else (kind, value.maxlen) if isinstance(value, deque) else kind


def _have_same_details(column: Column) -> bool:
    """Returns True if ``_classify`` needn't be asked about some values of the same type."""
    if isinstance(column[0], datetime):
        return len({*map(id, map(attrgetter("tzinfo"), column))}) == 1
    return not isinstance(column[0], deque)


def _pair_columns(was: Column, now: Column) -> Mapping[Any, tuple[Column, Column]]:
    """Returns the original and the decoded values for each key, index or field."""
    if (new_table := _transpose(now)) and (old_table := _transpose(was)):
        return {name: (old_table.get(name, new), new) for name, new in new_table.items()}
    columns = defaultdict[object, tuple[Column, Column]](lambda: ([], []))
    for old, new in zip(was, now, strict=True):
        originals = dict(_parts_of(old) or ())
        for name, part in _parts_of(new) or ():
            column = columns[name]
            column[0].append(originals.get(name, part))
            column[1].append(part)
    return columns


def _select_columns(rows: Column, names: Container[str]) -> Mapping[Any, tuple[Column, Column]]:
    """Returns the rows that have each of ``names``, and their values for it."""
    if table := _transpose(rows):
        return {name: (rows, parts) for name, parts in table.items() if str(name) in names}
    columns = defaultdict[object, tuple[Column, Column]](lambda: ([], []))
    for row in rows:
        for name, part in _parts_of(row) or ():
            if str(name) in names:
                owners, parts = columns[name]
                owners.append(row)
                parts.append(part)
    return columns


def _transpose(rows: Column) -> dict[Any, Column] | None:
    """Returns the columns of rows that all have the same parts, without running code for each."""
    kind: Any = type(rows[0])
    if len(rows) == 1 or len({*map(type, rows)}) > 1:
        return None
    if kind in (dict, list, tuple):
        if len({*map(len, rows)}) > 1:
            return None
        try:
            keys = rows[0] if kind is dict else range(len(rows[0]))
            return {key: [*map(itemgetter(key), rows)] for key in keys}
        except KeyError:
            return None
    if issubclass(kind, (Mapping, *_COLLECTIONS)):
        return None
    names = field_names(kind) or ()
    return {name: [*map(getattr, rows, repeat(name), repeat(None))] for name in names}


def _split(column: Column, selector: list[int]) -> list[Column]:
    groups = defaultdict[int, Column](list)
    for number, value in zip(selector, column, strict=True):
        groups[number].append(value)
    return [groups[number] for number in range(len(groups))]


def _are_equal(was: Column, now: Column) -> bool:
    try:
        return was == now
    except Exception:  # bulkhead: a user's __eq__ may reject other types
        return False


def _has_lost_keys(was: Mapping[Any, Any], now: dict[Any, Any]) -> bool:
    is_changed = was.keys() != now.keys() and not all(isinstance(key, str) for key in was)
    return is_changed and all(type(key) is str for key in now)


def _has_names(column: Column) -> bool:
    """Returns whether to describe each key, index or field separately, rather than all together."""
    first = column[0]
    if isinstance(first, list | deque):
        longest = max(map(len, column))
        return longest <= _NAMED_MAX and sum(map(len, column)) >= 2 * longest
    if not isinstance(first, dict):
        return not isinstance(first, tuple) or max(map(len, column)) <= _NAMED_MAX
    names = {*chain.from_iterable(column)}
    is_few = len(names) <= _NAMED_MAX or sum(map(len, column)) >= 2 * len(names)
    return is_few and {*map(type, names)} <= {str}


def _parts_of(value: Any) -> Iterable[tuple[Any, Any]] | None:
    """Returns the keys, indexes or field names of a value with their values, if it has any."""
    if type(value) is dict or isinstance(value, Mapping):
        return value.items()
    if isinstance(value, _COLLECTIONS):
        return enumerate(value)
    kind: Any = type(value)
    names = field_names(kind)
    return None if names is None else [(name, getattr(value, name, None)) for name in names]


def _items_of(value: Any) -> Iterable[Any]:
    if type(value) is list:
        return value
    return [part for _, part in _parts_of(value) or ()]


def _refill(collection: Any, items: Iterable[Any]) -> Any:
    """Returns a collection like ``collection``, with other items or values."""
    if isinstance(collection, dict):
        collection.update([*zip(collection, items, strict=True)])
        return collection
    kind = type(collection)
    return getattr(kind, "_make", kind)(items)


def _set_item(owner: Any, name: object, part: Any) -> None:
    owner[name] = part
