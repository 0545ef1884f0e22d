"""Finds the log events in the source, with their levels and fields."""

import ast
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from tests.support.syntax import nodes
from tools.repository import PACKAGES, ROOT

# ``report`` writes events that an operator has asked for. ``relay`` writes a program's output,
# which is at the level ``info`` unless it has its own.
_LEVELS = {
    "debug": "debug",
    "info": "info",
    "report": "info",
    "relay": "info",
    "warning": "warning",
    "error": "error",
}
_CALL = rf"log\.({'|'.join(_LEVELS)})\("


class Event(NamedTuple):
    """A log event, as found in the code or on the page."""

    event: str
    level: str
    fields: tuple[str, ...]


@cache
def logged_events() -> tuple[tuple[str, Event], ...]:
    """Returns the events of all calls ``log.<level>("event", …)``, with file and line."""
    return tuple(_find_events())


def _find_events() -> Iterator[tuple[str, Event]]:
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            place = path.relative_to(ROOT).as_posix()
            if place in ("sdk/own_log.py", "sdk/mistakes.py"):  # they use the standard logger
                continue
            for item in nodes(path, if_contains=_CALL):
                match item:
                    case ast.Call(func=ast.Attribute(value=ast.Name(id="log"), attr=level)) if (
                        level in _LEVELS
                    ):
                        yield f"{place}:{item.lineno}", _read(item, level)
                    case _:
                        pass


def _read(call: ast.Call, level: str) -> Event:
    event = call.args[0]
    name = event.value if isinstance(event, ast.Constant) else ast.unparse(event)
    fields = sorted(word.arg or "**" for word in call.keywords if word.arg != "cause")
    return Event(str(name), _LEVELS[level], tuple(fields))
