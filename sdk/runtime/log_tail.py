"""Buffers an attempt's latest log lines, to be sent to the server if the attempt fails."""

import threading
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from perdure.core.limits import FAILURE_LOG_BYTES_MAX


class LogLine(NamedTuple):
    """A formatted log record."""

    content: bytes
    is_from_handler: bool
    # The journal's latest completion ID at the time of logging.
    last_completion: int


class LogTail:
    """A thread-safe buffer of the most recent log lines.

    The oldest lines are dropped once it exceeds ``lines_max`` lines or ``FAILURE_LOG_BYTES_MAX``.
    """

    __slots__ = ("_lines", "_lines_max", "_lock", "_size")

    def __init__(self, lines_max: int) -> None:
        self._lines_max = lines_max
        self._lines = deque[LogLine]()
        self._size = 0
        self._lock = threading.RLock()  # reentrant, because signal handlers and finalizers may log

    def add(self, line: LogLine) -> None:
        with self._lock:
            self._lines.append(line)
            self._size += len(line.content) + 1
            while len(self._lines) > self._lines_max or self._size > FAILURE_LOG_BYTES_MAX:
                self._size -= len(self._lines.popleft().content) + 1

    def text(self) -> str:
        return b"\n".join(line.content for line in self._copy()).decode(errors="ignore")

    def for_step(self, completion: int, own: "LogTail | None") -> "LogTail":
        """Returns the log lines to report when a step fails.

        ``completion`` identifies the step, and ``own`` holds the lines of the step's current
        attempt. The result starts with the handler's lines and anything logged before the step was
        called, and ends with ``own``. Lines from concurrent steps and from this step's earlier
        attempts are omitted.
        """
        tail = LogTail(self._lines_max)
        for line in self._copy():
            if line.is_from_handler or line.last_completion < completion:
                tail.add(line)
        for line in own._copy() if own is not None else ():
            tail.add(line)
        return tail

    def _copy(self) -> Iterable[LogLine]:
        with self._lock:
            return [*self._lines]
