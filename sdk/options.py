"""Validates options, so that invalid ones are reported where they are declared."""

from datetime import datetime, timedelta
from difflib import get_close_matches
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

T = TypeVar("T", bound=msgspec.Struct)

Duration = float | timedelta
"""A number of seconds, or a ``timedelta``."""
ExceptionTypes = type[BaseException] | tuple[type[BaseException], ...]
"""An exception class or a tuple of them, as in an ``except`` clause."""


def to_seconds(name: str, duration: object) -> float:
    """Converts a duration to seconds. ``name`` identifies the option in the error message.

    Raises:
        TypeError: The duration is neither a number nor a ``timedelta``.
    """
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, int | float) and not isinstance(duration, bool):
        return duration
    raise TypeError(f"{name} must be a number of seconds or a timedelta, not {duration!r}")


def check_delay(delay: Duration | datetime) -> float | datetime:
    """Validates the ``delay`` option of a one-way call.

    Returns a duration as seconds, and a ``datetime`` unchanged.

    Raises:
        TypeError: The delay is neither a duration nor a ``datetime``.
        ValueError: The ``datetime`` has no time zone.
    """
    if not isinstance(delay, datetime):
        return to_seconds("delay", delay)
    if delay.utcoffset() is None:
        raise ValueError("delay has no time zone: use datetime.now(UTC) or another zone")
    return delay


def check_duration(name: str, duration: object) -> None:
    """Raises ``TypeError`` unless ``duration`` is a non-negative number or ``timedelta``.

    ``name`` is the name of the option, for the error message.
    """
    if not to_seconds(name, duration) >= 0:
        raise TypeError(f"{name} can't be negative: got {duration!r}")


def make_options(kind: type[T], options: dict[str, Any]) -> T:
    """Builds an options struct from keyword arguments.

    Raises:
        TypeError: An option is unknown or has the wrong type.
    """
    known = kind.__struct_fields__
    for name in options:
        if name not in known:
            close = get_close_matches(name, known, n=1, cutoff=0.4)
            advice = (
                f"did you mean {close[0]}?" if close else (f"valid options: {', '.join(known)}")
            )
            raise TypeError(f"unknown option {name}: {advice}")
    made = kind(**options)
    allowed = _classes(kind) if options else {}
    for name, value in options.items():
        if not isinstance(value, allowed[name]):
            names = [each.__name__ for each in allowed[name] if each is not NoneType]
            raise TypeError(f"{name} must be {' or '.join(names)}, not {value!r}")
    return made


@cache
def _classes(kind: type[msgspec.Struct]) -> dict[str, tuple[type[Any], ...]]:
    """Returns the accepted types for each field of an options struct."""
    found = dict[str, tuple[type[Any], ...]]()
    for name, hint in get_type_hints(kind).items():
        parts = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        classes = [get_origin(part) or part for part in parts]
        # For a ``Literal``, the struct validates the value itself.
        classes = [str if each is Literal else each for each in classes]
        found[name] = (*classes, int) if float in classes else tuple(classes)
    return found


def to_exceptions(name: str, kinds: object) -> tuple[type[BaseException], ...]:
    """Normalizes one or more exception classes to a tuple.

    Raises:
        TypeError: One of the values is not an exception class.
    """
    found = kinds if isinstance(kinds, tuple) else (kinds,)
    for each in found:
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise TypeError(
                f"{name} must be an exception class or a tuple of them, such as (ValueError,), not "
                f"{kinds!r}"
            )
    return found
