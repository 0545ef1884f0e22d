"""Settings of a node's process, and the errors that end it: refused starts, uncaught exceptions."""

import asyncio
import errno
import gc
import os
import resource
import sys
from collections.abc import Callable
from enum import EnumMeta
from pathlib import Path
from typing import Any

from perdure.core import structured_logging
from perdure.core.errors import DataDirectoryUnwritable, DiskFull, PerdureError
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import GC_THRESHOLDS, MIB, SERVER_CONNECTIONS_MAX
from perdure.core.task_supervisor import Supervisor
from perdure.storage.disk import make_private

log = structured_logging.logger("node")

# How long a thread may keep the interpreter lock while others wait for it. A flush encodes rows for
# milliseconds, and the event loop needs the lock after every wait: several times in a step.
THREAD_SWITCH_MS = 0.1
# Files and sockets that a node asks the system for: clients of three listeners, and as many again
# for everything else.
OPEN_FILES_WANTED = 4 * SERVER_CONNECTIONS_MAX


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_KEPT_BYTES_MAX = 128 * MIB
_SEPARATE_BYTES_MIN = 32 * MIB  # the most that glibc accepts; it returns larger buffers at once
_TRIM_SECONDS = 10.0
_GROWTH_BYTES_MIN = 32 * MIB
_MEMORY = "/proc/self/statm"


def set_up_process() -> None:
    """Applies all settings. Call this before threads are started and files are opened."""
    set_up_heap()
    set_up_enums()
    sys.setswitchinterval(THREAD_SWITCH_MS / 1000)
    allow_open_files()


def set_up_heap() -> bool:
    """Makes all threads share one heap, which keeps freed memory.

    Returns False if the C library has no such options.

    By default each thread has its own heap, and memory that one thread frees can't be used by
    another. If threads use large buffers in turn, the process keeps the largest buffer of each
    thread. Sharing costs nothing, because Python's threads rarely allocate at the same moment.

    A large value passes through many buffers. By default the C library returns each to the system
    and gets it back for the next one. That takes almost half of the CPU time of a large response.
    """
    if sys.platform != "linux":
        return False
    import ctypes  # an embedded node doesn't get here

    library = ctypes.CDLL(None)
    options = (
        (_M_ARENA_MAX, 1),
        (_M_MMAP_THRESHOLD, _SEPARATE_BYTES_MIN),
        (_M_TRIM_THRESHOLD, _KEPT_BYTES_MAX),
    )
    try:
        accepted = [library.mallopt(option, value) for option, value in options]
    except AttributeError:
        return False  # this C library has one heap anyway
    return all(accepted)


def set_up_enums() -> None:
    """Makes members of enums as fast as other attributes, as they are from Python 3.12 on.

    In 3.11 their metaclass has a function for attributes that don't exist. It isn't needed, but all
    accesses take a detour because of it, which is ten times as long. An invocation has 35 of them.
    """
    if "__getattr__" in vars(EnumMeta):
        delattr(EnumMeta, "__getattr__")


class HeapTrimmer:
    """Periodically returns freed memory to the system."""

    def __init__(self) -> None:
        self._trim: Callable[[int], int] | None = None
        if os.access(_MEMORY, os.R_OK):  # only Linux has it
            import ctypes  # an embedded node doesn't get here

            self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._start_bytes = _anonymous_bytes() if self._trim is not None else 0

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Checks the process again and again, for as long as the loop runs."""

        def check() -> None:
            self.trim_if_grown()
            loop.call_later(_TRIM_SECONDS, check)

        if self._trim is not None:
            loop.call_later(_TRIM_SECONDS, check)

    def trim_if_grown(self) -> None:
        """Returns free memory while the process is much larger than it was at the start."""
        if self._trim is not None and _anonymous_bytes() > self._start_bytes + _GROWTH_BYTES_MIN:
            self._trim(0)


def _anonymous_bytes() -> int:
    """Returns the memory of the process without pages of files."""
    with open(_MEMORY, encoding="ascii") as file:
        _, resident, shared, *_ = map(int, file.read().split())
    return (resident - shared) * resource.getpagesize()


def allow_open_files() -> int:
    """Raises the soft limit of open files and sockets, and returns the limit that now holds.

    Shells and service managers start programs with a soft limit of 1,024, for programs that use
    select(2). A node that reaches its limit can't create the next file of its log and stops.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES_WANTED
    if hard != resource.RLIM_INFINITY:
        target = min(target, hard)
    while soft != resource.RLIM_INFINITY and soft < target:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            break
        except (ValueError, OSError):  # macOS has a lower limit than getrlimit returns
            target //= 2
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def protect_data(folder: Path) -> None:
    """Makes a data directory private that an earlier release or an administrator has opened."""
    try:
        make_private(folder)
    except OSError as error:
        log.warning("data.readable", folder=str(folder), reason=error.strerror)


def tune_garbage_collection() -> None:
    """Makes collections cheap and rare. Call this before the start, and when it has ended.

    What exists by then is never searched again: a start leaves almost no garbage. Invocations leave
    no reference cycles, and with Python's default thresholds the search for some takes 10 % of the
    CPU.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def explain_start_failure(error: OSError, base_dir: Path) -> PerdureError | None:
    """Returns an error with advice for the operator, or None if ``error`` is a bug in perdure."""
    match error.errno:
        case errno.ENOSPC | errno.EDQUOT:
            return DiskFull(
                f"the node can't start, because the disk of {base_dir} is full ({error}): free "
                "some space, then start it again. Nothing is lost"
            )
        case errno.EACCES | errno.EPERM | errno.EROFS if error.filename is not None:
            return DataDirectoryUnwritable(
                f"{error.filename}: {error.strerror}. Make the user that runs perdure (uid "
                f"{os.geteuid()}) the owner of {base_dir} and everything below it"
            )
        case _:
            return None


def on_unhandled_exception(
    supervisor: Supervisor, loop: asyncio.AbstractEventLoop, context: dict[str, Any]
) -> None:
    """Handles exceptions in event loop callbacks.

    The failure of one connection is logged. Any other failure ends the process.
    """
    failure = context.get("exception")
    if failure is None:
        log.warning("loop.warning", message=context.get("message"))
    elif "transport" in context and not isinstance(failure, InvariantViolation):
        log.error("http.connection.failed", cause=failure)
    else:
        supervisor.fail(failure)
