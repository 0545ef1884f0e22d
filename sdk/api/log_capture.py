"""Captures the logs of handlers and steps, so that failure reports can include recent lines."""

import asyncio
import logging
import re

from perdure.core.limits import FAILURE_LOG_LINES_MAX
from perdure.sdk.own_log import log as own_log
from perdure.sdk.runtime import logs
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.log_tail import LogLine, LogTail
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.stdlib_patches import install_patches
from perdure.sdk.steps.current_step import find_starter, running_step
from perdure.sdk.steps.step_attempt import StepAttempt

_LINE_BYTES_MAX = 2_000  # so that one record can't displace all others
_COLOURS = re.compile(r"\x1b\[[0-9;]*m")
_lines_max = 0


def configure(setting: str) -> None:
    """Sets how many recent log lines this process includes in failure reports.

    ``setting`` is the value of ``PERDURE_FAILURE_LOG_LINES``. ``"0"`` turns log capture off.

    Raises:
        ValueError: The setting isn't an integer in the allowed range.
    """
    global _lines_max
    if not setting.isdecimal() or int(setting) > FAILURE_LOG_LINES_MAX:
        raise ValueError(
            f"{logs.FAILURE_LINES_VARIABLE} must be a number from 0 to {FAILURE_LOG_LINES_MAX}, "
            f"not {setting!r}"
        )
    _lines_max = int(setting)
    logs.observe_records(_capture if _lines_max else None)
    install_patches.cache_clear()  # the next attempt adds the patch for the observer


def _capture(record: logging.LogRecord, text: str) -> None:
    if record.name == own_log.name:
        return  # the SDK's own records would only repeat the failure
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop):
        if loop.attempt is not None:
            _add(text, loop.attempt, None)
    elif isinstance(attempt := running_step.get() or find_starter(), StepAttempt):
        _add(text, attempt.handler_attempt, attempt)


def _add(text: str, handler_attempt: HandlerAttempt, attempt: StepAttempt | None) -> None:
    line = LogLine(_encode(text), attempt is None, handler_attempt.journal.last_completion)
    for owner in (handler_attempt, attempt):
        if owner is not None:
            # ``setdefault`` is atomic, so two threads can't create separate buffers.
            (owner.logs or vars(owner).setdefault("logs", LogTail(_lines_max))).add(line)


def _encode(text: str) -> bytes:
    content = _COLOURS.sub("", text).encode(errors="backslashreplace")
    if len(content) <= _LINE_BYTES_MAX:
        return content
    half = _LINE_BYTES_MAX // 2
    return content[:half] + " … ".encode() + content[-half:]
