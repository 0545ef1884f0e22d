"""Detects step failures that were caused by a shutdown.

Heroku and systemd send SIGTERM to every process, much as a terminal signals every process on
Ctrl-C. The worker starts its grace period, but a step's subprocess dies. The step may then raise
any kind of exception. A failure is therefore blamed on the shutdown if a stop signal arrived while
the step was running.
"""

import asyncio
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType

from perdure.core.limits import STEP_GRACE_MS
from perdure.sdk.errors import PauseForPeople, RetryLater
from perdure.sdk.runtime.live_steps import LiveStep, LiveSteps

STOP_SIGNALS = [each for each in signal.Signals if each.name in ("SIGTERM", "SIGINT", "SIGHUP")]
# Processes are signalled one at a time, so a step can fail before the worker gets its own signal.
# We wait for that signal: longer if a subprocess is known to have been signalled, and briefly if it
# only might have been.
SIGNAL_WAIT_MS = 2_000
SIGNAL_BRIEF_WAIT_MS = 250
_POLL_S = 0.05
_EXIT_CODES = [code for each in STOP_SIGNALS for code in (-each, 128 + each)]

signal_count = 0
"""The number of stop signals that this process has received."""
_initial_child_usage: object = None  # None while no signal is watched
_indirect_children = 0
_interrupted = set[LiveStep]()


def watch_signals() -> None:
    """Starts counting stop signals, such as SIGTERM, in the global ``signal_count``.

    This wraps the signal handlers that the program has already installed. Python's default handlers
    are left alone. Does nothing outside the main thread.
    """
    global _initial_child_usage
    for number in STOP_SIGNALS:
        handler = signal.getsignal(number)
        function = getattr(handler, "func", handler)
        # Python's own handlers end the program, and `asyncio.run` expects to find them unchanged.
        is_builtin = getattr(function, "__module__", "") in ("_signal", "asyncio.runners")
        if callable(handler) and function is not _on_signal and not is_builtin:
            with suppress(ValueError):  # this isn't the main thread
                signal.signal(number, partial(_on_signal, handler))
                if sys.platform != "win32":
                    signal.siginterrupt(number, False)  # as event loops do
                _initial_child_usage = _read_child_usage()


def count_indirect_child() -> None:
    """Records the exit of a subprocess that isn't a direct child of this process.

    The ``has_caused`` function needs to know whether any subprocess has exited. It relies on
    ``resource.getrusage``, but that call misses subprocesses reaped by another process.
    """
    global _indirect_children
    _indirect_children += 1


async def has_caused(error: BaseException, earlier_signals: int) -> bool:
    """Returns whether a step's error should be blamed on the worker's shutdown.

    The shutdown is blamed if a stop signal has arrived since the step's attempt started.
    ``earlier_signals`` is the value of the global ``signal_count`` at that start. ``RetryLater``
    and ``PauseForPeople`` errors are never blamed on a shutdown.

    A subprocess can be signalled before the worker, so this function may wait briefly for a signal.
    """
    if isinstance(error, RetryLater | PauseForPeople):
        return False
    if _reports_signal(error):
        return await wait_for_signal(earlier_signals, SIGNAL_WAIT_MS)
    has_subprocesses = _initial_child_usage not in (None, _read_child_usage())
    return await wait_for_signal(earlier_signals, SIGNAL_BRIEF_WAIT_MS if has_subprocesses else 0)


async def wait_for_signal(earlier_signals: int, timeout_ms: int) -> bool:
    """Waits for a new stop signal, and returns whether one arrived in time.

    ``earlier_signals`` is a previous value of the global ``signal_count``. Any signal since then
    counts as new.
    """
    await _poll(lambda: signal_count > earlier_signals, timeout_ms)
    return signal_count > earlier_signals


async def wait_for_other_steps(step: LiveStep, live: LiveSteps) -> None:
    """Gives the invocation's other steps time to finish after a shutdown has interrupted ``step``.

    The wait is limited to the grace period. Steps that were also interrupted, or are backing off,
    aren't waited for.
    """

    def are_done() -> bool:
        running = [each for each in [*live.steps.values()] if each.is_running]
        return all(each in _interrupted or each.is_awaiting_retry for each in running)

    _interrupted.add(step)
    try:
        await _poll(are_done, STEP_GRACE_MS)
    finally:
        _interrupted.discard(step)


async def _poll(condition: Callable[[], bool], timeout_ms: int) -> None:
    for _ in range(round(timeout_ms / 1000 / _POLL_S)):
        if condition():
            return
        await asyncio.sleep(_POLL_S)


def _on_signal(handler: Callable[..., object], number: int, frame: FrameType | None) -> None:
    global signal_count
    signal_count += 1
    handler(number, frame)


def _read_child_usage() -> object:
    """Returns a value that changes whenever a subprocess exits. Returns None on Windows."""
    if sys.platform == "win32":
        return None
    import resource

    return resource.getrusage(resource.RUSAGE_CHILDREN), _indirect_children


def _reports_signal(error: BaseException) -> bool:
    """Returns whether an error reports a subprocess killed by a stop signal.

    This checks the ``returncode`` attribute of the error, and of any chained or grouped errors.
    """
    pending, seen = [error], set[int]()
    while pending:
        error = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        code = vars(error).get("returncode")
        if isinstance(code, int) and code in _EXIT_CODES:
            return True
        pending += [each for each in (error.__cause__, error.__context__) if each is not None]
        if isinstance(error, BaseExceptionGroup):
            pending += error.exceptions
    return False
