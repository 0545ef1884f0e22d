"""Process-wide tuning for a node, and handling of startup failures and uncaught exceptions."""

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

# The GIL switch interval. A flush encodes rows for milliseconds at a time, while the event loop has
# to reacquire the GIL after every wait, which happens several times per step.
THREAD_SWITCH_MS = 0.1
# The file descriptor limit to request: enough for the connections of three listeners, plus one more
# share for everything else.
OPEN_FILES_WANTED = 4 * SERVER_CONNECTIONS_MAX


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_KEPT_BYTES_MAX = 128 * MIB
_SEPARATE_BYTES_MIN = 32 * MIB  # glibc's maximum; larger buffers are unmapped when freed
_TRIM_SECONDS = 10.0
# A full collection skips the objects frozen at startup, and usually takes about 10 ms.
_COLLECT_SECONDS = 60.0
_GROWTH_BYTES_MIN = 32 * MIB
_MEMORY = "/proc/self/statm"


def set_up_process() -> None:
    """Tunes malloc, enums, thread switching and the file descriptor limit for this process.

    Call this before starting threads or opening files.
    """
    set_up_heap()
    set_up_enums()
    sys.setswitchinterval(THREAD_SWITCH_MS / 1000)
    allow_open_files()


def set_up_heap() -> bool:
    """Configures malloc to use one arena and retain freed memory. Returns False if unsupported.

    By default, each thread has its own arena and can't reuse memory freed by another, so the
    process ends up retaining every thread's largest buffer. A shared arena costs nothing, because
    Python threads rarely allocate concurrently.

    A large value passes through many buffers. By default, malloc returns each one to the operating
    system and then requests it again, which takes almost half the CPU time of a large response.
    """
    if sys.platform != "linux":
        return False
    import ctypes  # Imported lazily, because embedded nodes don't need it.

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
    """Makes enum member access on Python 3.11 as fast as it is on 3.12 and later.

    In 3.11, the metaclass defines an unnecessary ``__getattr__``, which forces every access onto a
    path that is ten times slower. Each invocation makes 35 such accesses.
    """
    if "__getattr__" in vars(EnumMeta):
        delattr(EnumMeta, "__getattr__")


class HeapTrimmer:
    """Periodically collects garbage, and returns freed memory to the system."""

    def __init__(self) -> None:
        self._trim: Callable[[int], int] | None = None
        if os.access(_MEMORY, os.R_OK):  # Linux only
            import ctypes  # Imported lazily, because embedded nodes don't need it.

            self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._start_bytes = _anonymous_bytes() if self._trim is not None else 0

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Calls ``collect`` and ``trim_if_grown`` periodically for as long as the loop runs."""
        _repeat(loop, _COLLECT_SECONDS, self.collect)
        if self._trim is not None:
            _repeat(loop, _TRIM_SECONDS, self.trim_if_grown)

    def collect(self) -> None:
        """Frees unreachable reference cycles of any age, and releases free heap memory.

        Closed connections and ended leadership terms leave such cycles. Python schedules its own
        collections by counting objects, not bytes, and a TLS connection holds 300 KB in a few dozen
        objects. With ``GC_THRESHOLDS``, a long-lived one could stay in memory for weeks.
        """
        gc.collect()
        if self._trim is not None:
            self._trim(0)

    def trim_if_grown(self) -> None:
        """Releases free heap memory if the process has grown substantially since startup."""
        if self._trim is not None and _anonymous_bytes() > self._start_bytes + _GROWTH_BYTES_MIN:
            self._trim(0)


def _repeat(loop: asyncio.AbstractEventLoop, seconds: float, action: Callable[[], None]) -> None:
    def run() -> None:
        action()
        loop.call_later(seconds, run)

    loop.call_later(seconds, run)


def _anonymous_bytes() -> int:
    """Returns the process's resident memory, excluding file-backed pages."""
    with open(_MEMORY, encoding="ascii") as file:
        _, resident, shared, *_ = map(int, file.read().split())
    return (resident - shared) * resource.getpagesize()


def allow_open_files() -> int:
    """Raises the soft limit on file descriptors, and returns the resulting limit.

    Shells and service managers default to 1,024 for compatibility with select(2). A node that hits
    the limit can't create its next log file, and stops.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES_WANTED
    if hard != resource.RLIM_INFINITY:
        target = min(target, hard)
    while soft != resource.RLIM_INFINITY and soft < target:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            break
        except (ValueError, OSError):  # On macOS, the real limit is lower than getrlimit reports.
            target //= 2
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def protect_data(folder: Path) -> None:
    """Restricts the data directory's permissions to its owner, or logs a warning if that fails.

    An older release or an operator may have left the directory readable by other users.
    """
    try:
        make_private(folder)
    except OSError as error:
        log.warning("data.readable", folder=str(folder), reason=error.strerror)


def tune_garbage_collection() -> None:
    """Makes garbage collection cheap and infrequent. Call this both before and after startup.

    Existing objects are exempted from collection, because startup leaves almost no garbage. The
    collector also runs less often, because invocations leave no reference cycles. With Python's
    defaults, searching for cycles takes 10% of the CPU time.
    """
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def explain_start_failure(error: OSError, base_dir: Path) -> PerdureError | None:
    """Translates an ``OSError`` at startup into an error that tells the operator what to do.

    Handles a full or failing disk and an unwritable data directory. Returns None for any other
    error, which is treated as a bug.
    """
    match error.errno:
        case errno.ENOSPC | errno.EDQUOT:
            return DiskFull(
                f"the node can't start because the disk holding {base_dir} is full ({error}): free "
                "some space, then start it again. Nothing is lost"
            )
        case errno.EACCES | errno.EPERM | errno.EROFS if error.filename is not None:
            return DataDirectoryUnwritable(
                f"{error.filename}: {error.strerror}. Make the user that runs perdure (uid "
                f"{os.geteuid()}) the owner of {base_dir} and everything below it"
            )
        case errno.EIO:
            return DataDirectoryUnwritable(
                f"the node can't start because the disk holding {base_dir} failed ({error}): check "
                "the disk, then start it again"
            )
        case _:
            return None


def stop_after_failed_write(supervisor: Supervisor, error: OSError) -> None:
    """Stops the node with an error that tells the operator which write failed, and why."""
    failure = DataDirectoryUnwritable(
        f"the node stops because a write to its data directory failed ({error}): check the disk "
        "and the directory's permissions, then restart the node"
    )
    failure.__cause__ = error
    supervisor.fail(failure)


def on_unhandled_exception(
    supervisor: Supervisor, loop: asyncio.AbstractEventLoop, context: dict[str, Any]
) -> None:
    """Handles uncaught exceptions in event loop callbacks.

    An exception in a single connection is only logged, unless it is an ``InvariantViolation``. Any
    other exception shuts down the process.
    """
    failure = context.get("exception")
    if failure is None:
        log.warning("loop.warning", message=context.get("message"))
    elif "transport" in context and not isinstance(failure, InvariantViolation):
        log.error("http.connection.failed", cause=failure)
    else:
        supervisor.fail(failure)
