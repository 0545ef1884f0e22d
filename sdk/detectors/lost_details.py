"""Warns, in strict mode, of what is lost between a successful step and its handler.

None of these is an error, because the handler may not depend on what is lost.
"""

from collections.abc import Iterator
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from inspect import Parameter, unwrap
from itertools import islice
from operator import length_hint
from types import FunctionType
from typing import Any

from perdure.sdk.detectors.global_updates import find_updates
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.serialization.copies import Items
from perdure.sdk.serialization.round_trip import pair_parts
from perdure.sdk.serialization.signature import result_type
from perdure.sdk.source_location import describe_function, is_users
from perdure.sdk.warning_names import WarningName

_PARTS_MAX = 1_000  # of a result; later rows of a large result resemble the first ones

_Loss = tuple[WarningName, str]


@isolating_check()
def warn_of_lost_details(
    name: str, given: partial[Any], called: partial[Any] | None, result: Any, decoded: Any
) -> None:
    """Logs each loss once per step.

    ``given`` has the handler's arguments, and ``called`` has the copies that the step has used.
    """
    if hasattr(given.func, "is_stub"):
        return
    function = unwrap(getattr(given.func, "__func__", given.func))
    if not isinstance(function, FunctionType) or not is_users(function.__code__.co_filename):
        return
    for kind, loss in (
        *_check_result(function, result, decoded),
        *(() if called is None else _check_iterators(given, called)),
        *_check_context(function),
    ):
        warn_of_mistake(kind, f"step {name} ({describe_function(function)}) {loss}")


def _check_result(function: FunctionType, result: Any, decoded: Any) -> Iterator[_Loss]:
    pairs = [(result, decoded, "")]
    for was, now, _ in pairs:
        if _has_zone(was) and isinstance(now, datetime) and not _has_zone(now):
            yield (
                "lost-time-zone",
                "returns a datetime with a time zone, but the handler receives only its UTC "
                "offset, so arithmetic ignores daylight saving time. Return it in UTC, and call "
                "`astimezone(zone)` in the handler",
            )
        elif isinstance(was, tuple) and type(now) is list and not _is_annotated(function):
            yield (
                "lost-tuple",
                "returns a tuple, which the handler receives as a list. Add a return annotation",
            )
        if len(pairs) < _PARTS_MAX:
            try:
                pairs += islice(pair_parts(was, now) or (), _PARTS_MAX)
            except Exception:  # bulkhead: reading a field can run the program's code
                continue


def _has_zone(value: object) -> bool:
    zone = value.tzinfo if isinstance(value, datetime) else None
    try:
        return zone is not None and zone.utcoffset(None) is None  # the offset depends on the date
    except (AttributeError, TypeError):  # a custom zone that always expects a date
        return True


def _is_annotated(function: FunctionType) -> bool:
    try:
        return result_type(function) is not Parameter.empty
    except NameError:
        return True


def _check_iterators(given: partial[Any], called: partial[Any]) -> Iterator[_Loss]:
    arguments = ((*call.args, *call.keywords.values()) for call in (given, called))
    for argument, copy in zip(*arguments, strict=False):
        if isinstance(argument, Items) and length_hint(copy):
            yield (
                "partial-iterator",
                "reads only part of an iterator, but passing an iterator to a step exhausts it. "
                "Pass a list of the items that the step needs",
            )


def _check_context(function: FunctionType) -> Iterator[_Loss]:
    updates = find_updates(function.__code__)
    restored = {update.name for update in updates if update.operation == "reset"}
    for name, operation, _ in updates:
        is_variable = type(function.__globals__.get(name)) is ContextVar
        if is_variable and operation == "set" and name not in restored:
            yield (
                "lost-context-variable",
                f"sets the context variable {name}, which the handler won't see. Return the new "
                "value instead. If only the step needs it, call `reset` before returning",
            )
