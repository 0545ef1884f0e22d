"""Structured logging, in which each event has a stable dotted name and typed fields.

Create a logger with ``log = logger("wal")``, and then call ``log.info("wal.file.rolled", seq=3)``.
Reserve the ``error`` level for problems that an operator can act on.
"""

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Final, Literal

from perdure.core.colours import is_coloured
from perdure.core.escaping import escape, format_traceback
from perdure.core.loggers import get_logger

ROOT: Final = "perdure"
LogFormat = Literal["pretty", "compact", "json"]

_LEVEL_COLOURS = {"DEBUG": "2", "INFO": "32", "WARNING": "33", "ERROR": "31;1"}


class EventLogger:
    """Logs the events of one component. Fields are passed as keyword arguments."""

    __slots__ = ("_logger",)

    def __init__(self, area: str) -> None:
        self._logger = get_logger(f"{ROOT}.{area}")

    def is_debug(self) -> bool:
        """Returns whether debug events are written. Check it before computing expensive fields."""
        return self._logger.isEnabledFor(logging.DEBUG)

    def debug(self, event: str, **fields: object) -> None:
        self._write(logging.DEBUG, event, fields, None)

    def info(self, event: str, **fields: object) -> None:
        self._write(logging.INFO, event, fields, None)

    def warning(self, event: str, **fields: object) -> None:
        self._write(logging.WARNING, event, fields, None)

    def error(self, event: str, cause: BaseException | None = None, **fields: object) -> None:
        self._write(logging.ERROR, event, fields, cause)

    def report(self, event: str, **fields: object) -> None:
        """Logs an event that an operator has requested, regardless of the configured level."""
        self._force(logging.INFO, event, fields)

    def relay(self, event: str, level: int, **fields: object) -> None:
        """Logs another program's output at its own level, regardless of the configured level.

        Fields that are None are omitted.
        """
        self._force(level, event, {name: each for name, each in fields.items() if each is not None})

    def _force(self, level: int, event: str, fields: dict[str, object]) -> None:
        record = self._logger.makeRecord(
            self._logger.name, level, "", 0, event, (), None, extra={"fields": fields}
        )
        self._logger.handle(record)

    def _write(
        self, level: int, event: str, fields: dict[str, object], cause: BaseException | None
    ) -> None:
        if self._logger.isEnabledFor(level):
            exc_info = (type(cause), cause, cause.__traceback__) if cause is not None else None
            self._logger.log(level, event, extra={"fields": fields}, exc_info=exc_info)


def logger(area: str) -> EventLogger:
    """Returns the logger for a component, such as ``wal`` or ``invoker``."""
    return EventLogger(area)


def configure(level: str, log_format: LogFormat, colours: bool | None = None) -> None:
    """Sends events at ``level`` and above to stderr, replacing any earlier configuration.

    If ``colours`` is None, it is detected from the terminal and the environment.

    Raises:
        ValueError: ``level`` is not a valid log level.
    """
    handler = logging.StreamHandler(sys.stderr)
    if log_format == "json":
        handler.setFormatter(_JsonFormatter())
    else:
        has_colours = is_coloured(sys.stderr) if colours is None else colours
        handler.setFormatter(_LineFormatter(has_colours, log_format == "compact"))
    root = logging.getLogger(ROOT)
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    root.propagate = False


_process_fields: dict[str, object] = {}


def name_process(**fields: object) -> None:
    """Adds the given fields to every event that this process logs from now on.

    They show which process wrote a line when several processes share stderr.
    """
    _process_fields.update(fields)


def _fields(record: logging.LogRecord) -> dict[str, object]:
    fields: dict[str, object] = getattr(record, "fields", {})
    return {**_process_fields, **fields} if _process_fields else fields


class _LineFormatter(logging.Formatter):
    """Formats an event as text. Compact mode keeps even tracebacks on a single line."""

    def __init__(self, colours: bool, is_compact: bool) -> None:
        super().__init__()
        self._colours = colours
        self._is_compact = is_compact

    def format(self, record: logging.LogRecord) -> str:
        level = record.levelname if self._is_compact else f"{record.levelname:<7}"
        if self._colours:
            level = f"\x1b[{_LEVEL_COLOURS.get(record.levelname, '0')}m{level}\x1b[0m"
        pairs = "".join(f" {name}={_plain(value)}" for name, value in _fields(record).items())
        line = f"{_time(record)} {level} {escape(record.getMessage())}{pairs}"
        if record.exc_info and self._is_compact:
            line += f" exception={_plain(self.formatException(record.exc_info))}"
        elif record.exc_info and (error := record.exc_info[1]) is not None:
            line += f"\n{format_traceback(error, record.exc_info[2])}"
        return line


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        document: dict[str, object] = {
            "timestamp": _time(record),
            "level": record.levelname,
            "event": record.getMessage(),
            **_fields(record),
        }
        if record.exc_info:
            document["exception"] = self.formatException(record.exc_info)
        return json.dumps(document, default=str)


def _time(record: logging.LogRecord) -> str:
    """Returns the time of an event in UTC, as in ``2026-01-31T12:00:00.000Z``."""
    moment = datetime.fromtimestamp(record.created, UTC).replace(tzinfo=None)
    return f"{moment.isoformat(timespec='milliseconds')}Z"


def _plain(value: object) -> str:
    text = value.hex() if isinstance(value, bytes) else str(value)
    return json.dumps(text) if " " in text or not text.isprintable() or not text else text
