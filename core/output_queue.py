"""Non-blocking output for logs, so that a slow or dead reader can't affect the process.

A stuck log collector must not stall a process, and a closed pipe must not end it. Lines therefore
go through a bounded queue to a thread, and are dropped and counted if they can't be written. A
regular file has no reader to wait for, so it is written directly and loses nothing in a crash.
"""

import atexit
import io
import os
import select
import stat
import sys
import threading
from contextlib import suppress
from typing import Any

from perdure.core.executor import start_thread
from perdure.core.limits import MIB
from perdure.core.structured_logging import logger

log = logger("process")

# The buffer for a slow reader, which holds about 40,000 lines. Further lines are dropped.
OUTPUT_QUEUE_BYTES_MAX = 4 * MIB
# How long an exiting process waits for its output to be read.
OUTPUT_FLUSH_MS = 2_000


_ATOMIC_BYTES = 4096  # processes that share a pipe don't interleave writes up to this size
_BACKLOG_BYTES = 256 * 1024

_queues = list["OutputQueue"]()


class OutputQueue(io.RawIOBase):
    """A binary stream that writes to a file descriptor from a background thread.

    ``write`` never waits for the reader and never raises. Lines that can't be written are counted
    in ``dropped_lines``. Regular files bypass the thread and are written directly.
    """

    def __init__(self, descriptor: int, bytes_max: int = OUTPUT_QUEUE_BYTES_MAX) -> None:
        self.name = descriptor
        self.dropped_lines = 0
        self._reported_lines = 0
        self._descriptor = descriptor
        self._bytes_max = bytes_max
        self._is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._queued = bytearray()  # includes what the thread is writing
        self._changed = threading.Condition()
        self._has_thread = False
        _queues.append(self)

    def write(self, data: Any) -> int:
        """Queues ``data``, which should consist of whole lines. Drops it if the queue is full."""
        lines = bytes(data)
        if self._is_file:
            self._write_now(lines)
            return len(lines)
        with self._changed:
            if self._queued and len(self._queued) + len(lines) > self._bytes_max:
                self.dropped_lines += lines.count(b"\n")
                return len(lines)
            self._queued += lines
            self._changed.notify_all()
            if not self._has_thread:
                with suppress(RuntimeError):  # out of threads: the next write retries
                    start_thread("output", self._work)
                    self._has_thread = True
        return len(lines)

    def wait_written(self) -> None:
        """Blocks until the queue is empty, for at most ``OUTPUT_FLUSH_MS``."""
        with self._changed:
            self._changed.wait_for(lambda: not self._queued, OUTPUT_FLUSH_MS / 1000)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def _work(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queued)
                limit = _ATOMIC_BYTES if len(self._queued) < _BACKLOG_BYTES else _BACKLOG_BYTES
                end = self._queued.rfind(b"\n", 0, limit) + 1 or self._queued.find(b"\n") + 1
                lines = bytes(self._queued[: end or None])
            is_written = self._write_now(lines)
            with self._changed:
                del self._queued[: len(lines)]
                self._changed.notify_all()
                count = self.dropped_lines - self._reported_lines
            if count and is_written and len(self._queued) < self._bytes_max // 2:
                self._reported_lines += count
                log.warning("output.dropped", lines=count)

    def _write_now(self, lines: bytes) -> bool:
        while lines:
            try:
                lines = lines[os.write(self._descriptor, lines) :]
            except BlockingIOError:  # another process has made the descriptor non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                with self._changed:
                    self.dropped_lines += lines.count(b"\n")
                return False
        return True


def queue_stderr() -> None:
    """Sends everything that this process writes to ``sys.stderr`` through a queue.

    Call it before logging is configured, and don't fork afterwards.
    """
    stderr = sys.__stderr__
    if stderr is not None and stderr is sys.stderr:
        sys.stderr = io.TextIOWrapper(
            OutputQueue(stderr.fileno()),
            encoding=stderr.encoding,
            errors="backslashreplace",
            line_buffering=True,
        )


def count_dropped_lines() -> int:
    """Returns how many lines of output this process has lost to full queues or write errors."""
    return sum(queue.dropped_lines for queue in _queues)


@atexit.register
def flush_output() -> None:
    """Waits for queued output to be written, for up to ``OUTPUT_FLUSH_MS`` per queue.

    This runs automatically at exit. Call it explicitly before ``os._exit``, which skips ``atexit``.
    """
    for queue in _queues:
        queue.wait_written()
