"""Turns the output of a node's workers into events, for ``log-format = "json"``."""

import json
import logging
import math
from itertools import chain
from typing import Any

from perdure.core.processes.record_frames import Output, decode_line
from perdure.core.structured_logging import logger

log = logger("handlers")

# An object that is nested more deeply is logged only as text, since log collectors may reject it.
DATA_DEPTH_MAX = 32

# Where structlog, python-json-logger, Google Cloud Logging, the Elastic Common Schema (flat or
# nested) and loguru put the level.
_LEVEL_PATHS = (
    ("level",),
    ("levelname",),
    ("severity",),
    ("log.level",),
    ("log", "level"),
    ("record", "level", "name"),
    ("record", "level", "no"),
)
_NODE_LEVELS = (logging.ERROR, logging.WARNING, logging.INFO, logging.DEBUG)
# Python's names and numbers, loguru's names, and the syslog names that Google and ECS use.
_LEVELS = {
    **dict.fromkeys(("debug", "trace", "10"), logging.DEBUG),
    **dict.fromkeys(("info", "success", "notice", "20"), logging.INFO),
    **dict.fromkeys(("warning", "warn", "30"), logging.WARNING),
    **dict.fromkeys(("error", "exception", "critical", "fatal", "40", "50"), logging.ERROR),
    **dict.fromkeys(("err", "crit", "alert", "emerg", "emergency"), logging.ERROR),
}
# Google's numbers are only read from its own key, because other libraries use them differently.
_SEVERITIES = {
    **_LEVELS,
    "100": logging.DEBUG,
    **dict.fromkeys(("200", "300"), logging.INFO),
    "400": logging.WARNING,
    **dict.fromkeys(("500", "600", "700", "800"), logging.ERROR),
}


def log_output(process: str, lines: list[bytes]) -> None:
    """Logs an event for each log record and each printed line, whatever the node's log level."""
    for line in lines:
        for text, level, exception in chain.from_iterable(map(_split_batch, decode_line(line))):
            document = _parse_object(text)
            try:
                data = _make_portable(document, DATA_DEPTH_MAX)
            except RecursionError:
                data = None
            # A program may log all of its JSON at one level, and put the real one inside.
            levels = [each for each in (level, _find_level(document)) if each is not None]
            log.relay(
                "handlers.output",
                _round_level(max(levels, default=logging.INFO)),
                process=process,
                text=_escape_surrogates(text),
                data=data,
                exception=_escape_surrogates(exception) or None,
            )


def _split_batch(output: Output) -> list[Output]:
    """Splits a record whose lines are all JSON objects, so that each can have its own level.

    A log handler that buffers records writes them all while it handles the last one.
    """
    *earlier, last = lines = output.text.split("\n")
    if not earlier or any(_parse_object(line) is None for line in lines):
        return [output]
    return [*(Output(line, output.level) for line in earlier), output._replace(text=last)]


def _parse_object(text: str) -> dict[str, Any] | None:
    if not text.lstrip().startswith("{"):
        return None
    try:
        document: dict[str, Any] = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return document


def _find_level(document: dict[str, Any] | None) -> int | None:
    for path in _LEVEL_PATHS:
        value: object = document
        for key in path:
            value = value.get(key) if isinstance(value, dict) else None
        levels = _SEVERITIES if path == ("severity",) else _LEVELS
        if isinstance(value, str | int) and (level := levels.get(str(value).lower())):
            return level
    return None


def _round_level(level: int) -> int:
    """Rounds down to one of the node's four levels, so that a filter on ``ERROR`` misses none."""
    return next((each for each in _NODE_LEVELS if each <= level), logging.DEBUG)


def _make_portable(value: object, depth_left: int) -> object:
    """Replaces the values that Python's JSON parser accepts but strict parsers reject.

    Raises:
        RecursionError: The value has more than ``depth_left`` levels of nesting.
    """
    if isinstance(value, str):
        return _escape_surrogates(value)
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    if not isinstance(value, dict | list):
        return value
    if depth_left == 0:
        raise RecursionError
    if isinstance(value, list):
        return [_make_portable(item, depth_left - 1) for item in value]
    return {
        _escape_surrogates(key): _make_portable(item, depth_left - 1) for key, item in value.items()
    }


def _escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
