"""Computes fingerprints: short hashes of step arguments.

The arguments are flattened into an *outline*, a list of strings and numbers, which is then hashed.
Equal data has the same outline in every process and on every Python version. Only a bounded part of
a large value is read. Values are read with the methods of built-in types, so no user code runs.

Each step's fingerprint is stored in the journal, so the algorithm must stay stable. After a change,
in-flight invocations would warn about changed arguments, and mixed-up results would go undetected
(see ``arguments.py``). ``tests/sdk/protocol/test_fingerprints.py`` pins the expected values.
"""

import re
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from enum import Enum, Flag
from functools import lru_cache, partial
from hashlib import blake2b
from itertools import islice
from types import CodeType, FunctionType, MemberDescriptorType, MethodType
from typing import Any

from perdure.sdk.serialization.copies import Items, is_copied
from perdure.sdk.serialization.records import field_names
from perdure.sdk.source_location import is_in_user_folder

FINGERPRINT_BITS = 28  # the capacity of a four-byte varint

TIMESTAMP = re.compile(rb"\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.]*")
TRACE_HEADERS = re.compile(
    r"(trace(parent|state)|baggage|b3|sentry-trace|uber-trace-id|x-amzn-trace-id)$|x-(b3|datadog)-",
    re.IGNORECASE,
)
"""Matches the names of the headers that identify a span, which is a new one in every replay."""

# These bound the cost. Values are visited breadth first, so shallow fields such as IDs come first.
_VALUES_MAX = 256
_ITEMS_MAX = 32  # read from each sequence, set or dictionary
_SORTED_MAX = 1024  # larger sets and dictionaries contribute only their size
_KEY_VALUES_MAX = 16  # visited in each key that has to be outlined in order to be sorted
_TEXT_MAX = 4096  # characters or bytes; longer texts are sampled
_NUMBER_MAX = 2**256

_SHORT = frozenset((float, bool, type(None)))
_OPAQUE = ...
_attribute = object.__getattribute__  # bypasses the hooks of the value's class

Reader = Callable[[Any], tuple[Any, Collection[Any]]]
"""A function that splits a value into its own outline entry and the child values to visit next."""


def take_fingerprint(values: tuple[Any, ...], keywords: dict[str, Any]) -> bytes:
    """Hashes a step's arguments into a fingerprint, encoded as a four-byte protobuf varint."""
    outline = values
    if keywords:
        outline = _outline([*values, *(part for item in sorted(keywords.items()) for part in item)])
    else:
        for value in values:  # small atoms are their own outline
            kind = type(value)
            if kind is str or kind is bytes:
                is_small = len(value) <= _TEXT_MAX
            else:
                is_small = -_NUMBER_MAX < value < _NUMBER_MAX if kind is int else kind in _SHORT
            if not is_small:
                outline = _outline(list(values))
                break
    # Unlike `repr`, `ascii` doesn't depend on the version of Python's Unicode database.
    a, b, c, d = blake2b(b"%a" % (outline[:_VALUES_MAX],), digest_size=4).digest()
    return bytes((a | 128, b | 128, c | 128, d & 127))


def take_steady_digest(values: tuple[Any, ...], keywords: dict[str, Any]) -> bytes:
    """Hashes a step's arguments without the times and trace headers that libraries add.

    Unlike a fingerprint, the result is never stored.
    """
    outline = _outline([*values, keywords], find_reader=_find_steady_reader)
    return blake2b(TIMESTAMP.sub(b"", b"%a" % (outline,))).digest()


def find_bound_values(function: Any, scope: CodeType | None) -> tuple[Any, ...]:
    """Returns the values bound to a callable, for inclusion in a step's fingerprint.

    A method contributes its instance, if the instance can be fingerprinted. A ``partial``
    contributes its function and arguments. A local function in user code contributes its defaults
    and captured variables.

    ``scope`` is the code object of the enclosing function. Variables from other scopes are ignored.
    """
    kind = type(function)
    if kind is partial:
        inner = find_bound_values(function.func, scope)
        return (function.func, *inner, *function.args, function.keywords)
    if kind is MethodType:
        owner: Any = type(function.__self__)
        is_opaque = _find_reader(owner) is None
        return () if is_opaque else (function.__self__,)
    if kind is not FunctionType or "<locals>" not in function.__code__.co_qualname:
        return ()
    if not is_in_user_folder(function.__code__.co_filename):
        return ()
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    if scope is not None:
        for name, cell in zip(function.__code__.co_freevars, function.__closure__, strict=True):
            if name in scope.co_cellvars:
                with suppress(ValueError):  # the variable has no value yet
                    values.append(cell.cell_contents)
    return tuple(values)


def find_origin(function: Any, scope: CodeType | None) -> CodeType | None:
    """Returns a closure's code object, to distinguish steps that share a name.

    All lambdas have the same name, and editing a closure can change which variables it captures.
    Two fingerprints are therefore compared only if they come from the same code object.

    ``scope`` is the code object of the enclosing function. Returns None if ``scope`` is None.
    """
    return function.__code__ if scope is not None else None


def _outline(queue: list[Any], *, is_key: bool = False, find_reader: Any = None) -> tuple[Any, ...]:
    """Flattens values breadth-first into a bounded tuple for hashing.

    The contents of each visited container are appended to ``queue``.
    """
    outline: list[Any] = []
    for value in islice(queue, _KEY_VALUES_MAX if is_key else _VALUES_MAX):
        kind: Any = type(value)
        if kind is str or kind is bytes:
            part = _sample(value) if len(value) > _TEXT_MAX else value
        elif kind is int:
            part = value if -_NUMBER_MAX < value < _NUMBER_MAX else value & (_NUMBER_MAX - 1)
        elif kind in _SHORT:
            part = value
        elif (read := (find_reader or _find_reader)(kind)) is None or (
            is_key and read in _UNORDERED
        ):
            part = _OPAQUE
        else:
            part, contents = read(value)
            queue += contents
        outline.append(part)
    return tuple(outline)


def _sample(text: Any) -> tuple[Any, ...]:
    """Samples a long string, returning its length, both ends and evenly spaced characters."""
    quarter = _TEXT_MAX // 4
    return len(text), text[:quarter], text[-quarter:], text[:: len(text) // (2 * quarter)]


@lru_cache(maxsize=4096)
def _find_reader(kind: Any) -> Reader | None:
    """Returns the ``Reader`` function for a type.

    A reader extracts the data to hash from a value. Returns None if fingerprints ignore the
    contents of this type.
    """
    if issubclass(kind, Enum):
        # Inserting a member renumbers the others, but only a single flag always has a name.
        name = "_value_" if issubclass(kind, Flag) else "_name_"
        return lambda member: (("enum",), (_attribute(member, name),))
    for base in kind.__mro__:
        name = f"{str(base.__module__).partition('.')[0]}.{base.__name__}"
        if name in _READERS:
            return _READERS[name]
        if name in _SCALARS:
            return partial(_read_scalar, _SCALARS[name], base)
    # An object that is shared with the step may be changed by it, which a replay doesn't repeat.
    names = field_names(kind)
    if names is None or not is_copied(kind):
        return None
    return _make_record_reader(kind, names[:_VALUES_MAX])


def _find_steady_reader(kind: Any) -> Reader | None:
    def read_without_headers(mapping: Any) -> tuple[Any, list[Any]]:
        items = islice(dict.items(mapping), _SORTED_MAX + 1)
        return _read_dict(
            {k: v for k, v in items if not (type(k) is str and TRACE_HEADERS.match(k))}
        )

    read = _find_reader(kind)
    return read_without_headers if read is _read_dict else read


def _make_record_reader(kind: Any, names: tuple[str, ...]) -> Reader:
    """Returns a function that extracts a record's class name and field values.

    ``kind`` is a dataclass, struct or model class. The fields in ``names`` are read directly from
    the instance's slots or ``__dict__``, so properties are never evaluated.
    """
    slots = {
        name: slot
        for base in reversed(kind.__mro__)
        for name, slot in vars(base).items()
        if name in names and type(slot) is MemberDescriptorType
    }
    label, has_dict = (kind.__name__,), kind.__dictoffset__ != 0

    def read(record: Any) -> tuple[Any, list[Any]]:
        attributes = _attribute(record, "__dict__") if has_dict else {}
        fields: list[Any] = []
        for name in names:
            try:
                fields.append(slots[name].__get__(record) if name in slots else attributes[name])
            except (AttributeError, KeyError):  # the field isn't set
                fields.append(None)
        return label, fields

    return read


def _read_scalar(convert: Callable[[Any, Any], Any], base: Any, value: Any) -> tuple[Any, Any]:
    return (), (convert(base, value),)


def _read_sequence(base: Any, sequence: Any) -> tuple[Any, list[Any]]:
    return (base.__len__(sequence),), list(islice(base.__iter__(sequence), _ITEMS_MAX))


def _read_set(members: Any) -> tuple[Any, list[Any]]:
    base: Any = set if issubclass(type(members), set) else frozenset
    size = base.__len__(members)
    keys = [*base.__iter__(members)] if size <= _SORTED_MAX else []
    return (size,), [keys[at] for at in _sort(keys)]


def _read_dict(mapping: Any) -> tuple[Any, list[Any]]:
    size = dict.__len__(mapping)
    items = [*dict.items(mapping)] if size <= _SORTED_MAX else []
    return (size,), [part for at in _sort([key for key, _ in items]) for part in items[at]]


def _sort(keys: list[Any]) -> list[int]:
    """Returns the indexes of up to ``_ITEMS_MAX`` keys, ordered by key.

    ``keys`` holds set members or dictionary keys. The order is the same in every process,
    regardless of hash randomization.

    Sorting is only cheap if the keys are all strings or all integers. For any other collection with
    more than ``_ITEMS_MAX`` keys, returns an empty list.
    """
    if {*map(type, keys)} not in ({str}, {int}):
        if len(keys) > _ITEMS_MAX:
            return []
        keys = [ascii(_outline([key], is_key=True)) for key in keys]
    return sorted(range(len(keys)), key=keys.__getitem__)[:_ITEMS_MAX]


_UNORDERED = (_read_set, _read_dict)

# Types are listed by name, so that their modules needn't be imported. Subclasses are included.
_READERS: dict[str, Reader] = {
    "builtins.list": partial(_read_sequence, list),
    "builtins.tuple": partial(_read_sequence, tuple),
    "collections.deque": partial(_read_sequence, deque),
    "builtins.set": _read_set,
    "builtins.frozenset": _read_set,
    "builtins.dict": _read_dict,
    "builtins.range": lambda numbers: (("range",), (numbers.start, numbers.stop, numbers.step)),
    "types.SimpleNamespace": lambda holder: ((), (_attribute(holder, "__dict__"),)),
    f"perdure.{Items.__name__}": lambda items: _read_sequence(list, items.values),
}
# These convert a value to an atom, using only the methods of the listed base class.
_SCALARS: dict[str, Callable[[Any, Any], Any]] = {
    "builtins.str": lambda base, text: base.__str__(text),
    "builtins.bytes": lambda base, content: base.__bytes__(content),
    "builtins.bytearray": lambda base, content: bytes(base.__getitem__(content, slice(_TEXT_MAX))),
    "builtins.int": lambda base, number: base.__int__(number),
    "builtins.float": lambda base, number: base.__float__(number),
    "builtins.type": lambda base, kind: vars(base)["__name__"].__get__(kind),
    "builtins.function": lambda _, function: function.__name__,
    "datetime.datetime": lambda base, at: f"{base.date(at)} {base.time(at)}",
    "datetime.date": lambda base, day: base.toordinal(day),
    "datetime.time": lambda base, time: base.__reduce__(time)[1][0],
    "datetime.timedelta": lambda base, duration: base.total_seconds(duration),
    "decimal.Decimal": lambda base, number: base.__str__(number),
    "ipaddress.IPv4Address": lambda _, address: _attribute(address, "_ip"),
    "ipaddress.IPv6Address": lambda _, address: _attribute(address, "_ip"),
    "pathlib.PurePath": lambda base, path: base.__str__(path),
    "uuid.UUID": lambda _, uuid: _attribute(uuid, "int"),
}
