"""Forwards log records from the child process of a ``process=True`` step to the worker.

The child can't rely on its own log handlers, because the worker may have configured logging in code
that the child never runs, such as ``main``.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple
from weakref import WeakSet

from perdure.sdk.runtime import logs
from perdure.sdk.steps.process_errors import (
    PackedError,
    PackedValue,
    pack_error,
    pack_value,
    unpack_error,
    unpack_value,
)

_forwarded = WeakSet[logging.LogRecord]()


class _LoggerSettings(NamedTuple):
    level: int
    propagate: bool
    disabled: bool
    has_handlers: bool


class LogSettings(NamedTuple):
    disabled_level: int
    loggers: dict[str, _LoggerSettings]
    is_observed: bool = False  # if true, forward even records that reach no log handler


class PackedRecord(NamedTuple):
    logger: str | None  # the logger whose handlers should receive the record
    is_filtered: bool  # the originating logger's filters have already run
    attributes: dict[str, PackedValue]
    error: list[PackedError] | None
    is_repeated: bool = False  # the record was already sent for another logger


def read_settings() -> LogSettings:
    loggers = {
        each.name: _LoggerSettings(each.level, each.propagate, each.disabled, bool(each.handlers))
        for each in (logging.root, *logging.root.manager.loggerDict.copy().values())
        if isinstance(each, logging.Logger)
    }
    return LogSettings(logging.root.manager.disable, loggers, logs.observer is not None)


def forward_records(settings: LogSettings, send: Callable[[PackedRecord], None]) -> None:
    """Mirrors the worker's logging configuration, and forwards records to the worker.

    Log handlers that the step adds later work as usual.
    """
    logs.filter_all_handlers()
    logging.disable(settings.disabled_level)
    for name, (level, propagate, disabled, has_handlers) in settings.loggers.items():
        logger = logging.getLogger(name)
        logger.level, logger.propagate, logger.disabled = level, propagate, disabled
        logger.handlers = [_Forwarder(logger, send)] if has_handlers else []
    logging.root.setLevel(logging.root.level)  # clears the cached levels of all loggers
    logs.observe_records(
        partial(_forward_unhandled, send, os.getpid()) if settings.is_observed else None
    )


def handle_record(packed: PackedRecord) -> None:
    attributes = {name: unpack_value(value) for name, value in packed.attributes.items()}
    record = logging.makeLogRecord(attributes)
    if packed.error is not None:
        error = unpack_error(packed.error)
        record.exc_info = type(error), error, error.__traceback__
    if packed.is_filtered or logging.getLogger(record.name).filter(record):
        if packed.logger is not None:
            _call_handlers(logging.getLogger(packed.logger).handlers, record)
        if logs.observer is not None and not packed.is_repeated:
            logs.observer(record)


class _Forwarder(logging.Handler):
    def __init__(self, logger: logging.Logger, send: Callable[[PackedRecord], None]) -> None:
        super().__init__()
        self._logger, self._replaced = logger.name, logger.handlers
        self._send = send
        self._pid = os.getpid()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if os.getpid() == self._pid:  # a fork's messages would interleave with ours
                with suppress(OSError):  # the step has ended, and the worker no longer listens
                    self._send(_pack(record, self._logger))
                    return
            _call_handlers(self._replaced or [logging.StreamHandler()], record)
        except Exception:  # bulkhead: as in any handler, a bad record doesn't fail its caller
            self.handleError(record)


def _forward_unhandled(
    send: Callable[[PackedRecord], None], pid: int, record: logging.LogRecord
) -> None:
    if os.getpid() == pid and record not in _forwarded:
        with suppress(Exception):  # the record is malformed, or the worker no longer listens
            send(_pack(record, None))


def _pack(record: logging.LogRecord, logger: str | None) -> PackedRecord:
    attributes = vars(record) | {"exc_info": None}
    if record.args:
        attributes |= {"msg": record.getMessage(), "args": ()}
    error = record.exc_info[1] if record.exc_info else None
    is_repeated = record in _forwarded
    _forwarded.add(record)
    return PackedRecord(
        logger,
        bool(logging.getLogger(record.name).filters),
        {name: pack_value(value) for name, value in attributes.items()},
        None if error is None else pack_error(error),
        is_repeated,
    )


def _call_handlers(handlers: list[logging.Handler], record: logging.LogRecord) -> None:
    for handler in handlers:
        if record.levelno >= handler.level:
            handler.handle(record)
