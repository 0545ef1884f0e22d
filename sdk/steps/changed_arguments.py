"""Finds a step's changes to the copies of its arguments, which its handler would never see.

A change matters only if the handler still holds the original. Nothing here affects the journal: the
step's result is recorded either way.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache, partial
from itertools import islice
from operator import attrgetter, itemgetter, length_hint
from typing import Any, NamedTuple, cast

import msgspec

from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serialization.closures import find_variables
from perdure.sdk.serialization.copies import ATOMS, Items, is_copied
from perdure.sdk.serialization.custom_types import find_custom_type
from perdure.sdk.serialization.records import field_names
from perdure.sdk.serialization.round_trip import find_differences, pair_parts

_CHANGED_PARTS_MAX = 16  # each may take a search of the handler's objects
_MODIFIED = (
    "modified {}, which the handler won't see. Steps receive copies of their arguments, because "
    "they are skipped on replay. Return the new value instead"
)
_PARTLY_READ = (
    "read only part of an iterator, but passing an iterator to a step exhausts it. Pass a list of "
    "the items that the step needs"
)

_COPY = itemgetter(2)

Call = partial[Any]


class Change(NamedTuple):
    """Something that a step has done to a copy."""

    text: str
    originals: list[Any]  # empty if the change is lost whatever the handler holds

    def matters_to(self, attempt: HandlerAttempt) -> bool:
        """Returns whether a waiting handler can still reach one of the originals."""
        from perdure.sdk.detectors.held_values import holds_any  # rarely needed

        return not self.originals or holds_any(attempt, self.originals)


class Copies:
    """The copies that one attempt of a step receives. Create this before the step runs."""

    def __init__(self, given: Call, called: Call) -> None:
        pairs = zip(_list_values(given), _list_values(called), strict=True)
        self._arguments = [("", was, now) for was, now in pairs if was is not now]
        self._functions = given.func, called.func
        self._image = _take_image([*map(_COPY, self._list())])

    def find_changes(self, result: Any) -> list[Change]:
        """Returns what the step has changed, except for values that are part of its ``result``."""
        values, changes = self._list(), []
        # The handler may have changed the originals in the meantime, so they alone prove nothing.
        is_changed = self._image is not None and _take_image([*map(_COPY, values)]) != self._image
        for name, original, copy in values:
            if (kind := cast(Any, type(original))) is Items:
                if length_hint(copy):
                    changes.append(Change(_PARTLY_READ, [original.iterator]))
            elif _is_object(kind) and copy is not original:
                for path in islice(copy._states.find_changes(), 1):
                    changes.append(Change(_MODIFIED.format(f"{type(copy).__name__}.{path}"), []))
            elif is_changed and not _contains(result, copy):
                changes += islice(_describe_changes(name, original, copy), 1)
        return changes

    def _list(self) -> list[tuple[str, Any, Any]]:
        """Returns each value as ``(name of its variable or "", original, copy)``."""
        given, called = self._functions
        return (
            self._arguments
            if given is called
            else [*self._arguments, *find_variables(given, called)]
        )


class ProcessArguments:
    """The arguments that a step's process has unpickled. Create this before the step runs."""

    def __init__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._values = [*args, *kwargs.values()]
        self._images = [*map(_take_image, self._values)]

    def find_changed(self, result: Any) -> list[int]:
        """Returns the positions of those that have changed, and aren't part of ``result``."""
        return [
            position
            for position, (value, image) in enumerate(zip(self._values, self._images, strict=True))
            if image is not None and _take_image(value) != image and not _contains(result, value)
        ]


def describe_positions(given: Call, positions: list[int]) -> list[Change]:
    """Describes the result of ``ProcessArguments.find_changed``, in the worker."""
    values = [*given.args, *given.keywords.values()]
    changed = (values[position] for position in positions)
    return [
        Change(_MODIFIED.format(f"its argument ({type(each).__name__})"), [each])
        for each in changed
    ]


def _take_image(copies: Any) -> bytes | None:
    try:
        return _ENCODE(copies)
    except (OverflowError, UnicodeEncodeError):  # a huge integer or a lone surrogate
        return ascii(copies).encode()
    except Exception:  # bulkhead: a value may have a cycle, or run the program's code
        return None


def _describe_changes(variable: str, original: Any, copy: Any) -> Iterator[Change]:
    for difference in find_differences(original, copy):
        path = "".join(difference.path)
        where = (
            f"the variable {variable}{path}"
            if variable
            else f"its argument ({type(copy).__name__}{path})"
        )
        originals = [*islice(_find_changed_parts(original, copy), _CHANGED_PARTS_MAX)]
        yield Change(_MODIFIED.format(where), originals)


def _list_values(call: Call) -> list[Any]:
    # ``partial`` merges nested ones only sometimes, so an original and its copy may differ.
    function, args, keywords = call, tuple[Any, ...](), dict[str, Any]()
    while isinstance(function, partial):
        args, keywords = function.args + args, function.keywords | keywords
        function = function.func  # type: ignore[assignment]
    return [getattr(function, "__self__", None), *args, *keywords.values()]


@lru_cache(maxsize=4096)
def _is_object(kind: Any) -> bool:
    return hasattr(kind, "state_fields") and hasattr(kind, "_copy_for_step")


@lru_cache(maxsize=4096)
def _find_reader(kind: Any) -> Callable[[Any], Any]:
    """Returns the function that reads the contents of a class that MessagePack doesn't know."""
    if issubclass(kind, str):
        return str.__str__
    if not is_copied(kind) or hasattr(kind, "_copy_for_step"):  # the step gets the original
        return lambda _: None
    if (custom := find_custom_type(kind)) is not None:
        return custom.to_json
    if hasattr(kind, "__pydantic_extra__"):
        return attrgetter("__dict__", "__pydantic_extra__")
    return list if issubclass(kind, deque) else vars


def _read(value: Any) -> Any:
    kind: Any = type(value)
    return _find_reader(kind)(value)


_ENCODE = msgspec.msgpack.Encoder(enc_hook=_read).encode


def _find_changed_parts(original: Any, copy: Any) -> Iterator[Any]:
    """Yields an original value and those of its parts that differ from their copies."""
    if (
        original is not copy
        and type(original) not in ATOMS
        and any(find_differences(original, copy))
    ):
        yield original
        for was, now, _ in pair_parts(original, copy) or ():
            yield from _find_changed_parts(was, now)


def _contains(result: Any, value: Any) -> bool:
    """Returns whether a result is or contains ``value``, comparing by identity."""
    if result is value:
        return True
    if isinstance(result, dict):
        return any(_contains(each, value) for each in result.values())
    if isinstance(result, list | tuple):
        return any(_contains(each, value) for each in result)
    kind: Any = type(result)
    names = field_names(kind) or ()
    return any(_contains(getattr(result, name, None), value) for name in names)
