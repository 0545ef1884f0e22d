"""Stops a handler that has modified a value in place, if nothing would store the change."""

import json
from collections import defaultdict
from contextlib import suppress
from itertools import islice
from typing import Any

from perdure.sdk.errors import LostChange
from perdure.sdk.runtime.asyncio_internals import error_of
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.stops import stop_after_turn
from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.serialization.records import field_names

# Only this many values are compared whenever the handler waits, so that reading a whole mapping
# takes linear time. The others are compared when it returns.
_RECENT_MAX = 8


class FetchedValues:
    """The values that a handler has read from the mappings to which its code never assigns.

    Storing a modified value would be just as wrong, because the change may have been a trial, as
    when a handler subtracts from a stock and then declines the order.
    """

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        self._values: dict[int, tuple[str, str, Codec, Any, bytes]] = {}

    def add(self, field: str, location: str, codec: Codec, value: Any) -> None:
        with suppress(TypeError, ValueError):  # it can't be stored again anyway
            self._values[id(value)] = field, location, codec, value, codec.write(value)

    def discard(self, value: Any) -> None:
        """Stops watching a value, because the handler has stored it somewhere else."""
        self._values.pop(id(value), None)

    def check(self) -> None:
        """Stops the handler if it has modified a value. All of its tasks must be waiting."""
        outcome = self._attempt.outcome
        if outcome is not None and (outcome.cancelled() or error_of(outcome) is not None):
            return  # it has given up on the change
        count = _RECENT_MAX if outcome is None else None
        for field, location, codec, value, known in [
            *islice(reversed(self._values.values()), count)
        ]:
            if has_changed(codec, known, value):
                self.discard(value)
                text = (
                    f"{location} reads a value from {field}, and the handler modifies it without "
                    "storing it. Assign the value to its key again, or modify a copy"
                )
                stop_after_turn(self._attempt, LostChange(text))


def has_changed(codec: Codec, known: bytes, value: Any) -> bool:
    """Returns whether a value differs from its serialized form ``known`` in a way that matters.

    Sorting a list doesn't, and neither does reading a missing key of a ``defaultdict``.
    """
    try:
        if (content := codec.write(value)) == known:
            return False
    except (TypeError, ValueError):
        return True
    forms = [known]
    with suppress(TypeError, ValueError):  # a computed field may depend on the time
        forms.append(codec.write(codec.decode(known)))
    now, has_defaults = json.loads(content), _has_defaultdict(value)
    return not any(_is_same(json.loads(each), now, has_defaults) for each in forms)


def _is_same(was: Any, now: Any, has_defaults: bool) -> bool:
    if isinstance(was, dict) and isinstance(now, dict):
        added = (now[key] for key in now.keys() - was.keys())
        return all(has_defaults and _is_blank(each) for each in added) and all(
            key in now and _is_same(was[key], now[key], has_defaults) for key in was
        )
    if isinstance(was, list) and isinstance(now, list) and len(was) == len(now):
        pairs = zip(was, now, strict=True)
        return all(_is_same(*each, has_defaults) for each in pairs) or _sort(was) == _sort(now)
    return repr(was) == repr(now)  # a NaN isn't equal to itself


def _sort(document: Any) -> str:
    """Returns a text that doesn't depend on the order of any list or object."""
    if isinstance(document, dict):
        return repr(sorted((key, _sort(each)) for key, each in document.items()))
    return repr(sorted(map(_sort, document)) if isinstance(document, list) else document)


def _is_blank(document: Any) -> bool:
    return all(map(_is_blank, document.values())) if isinstance(document, dict) else not document


def _has_defaultdict(value: Any) -> bool:
    if isinstance(value, dict):
        return isinstance(value, defaultdict) or any(map(_has_defaultdict, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_has_defaultdict, value))
    kind: Any = type(value)
    return any(_has_defaultdict(getattr(value, name, None)) for name in field_names(kind) or ())
