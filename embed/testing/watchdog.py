"""Diagnostics for tests that seem to hang.

The watchdog reports what the handlers and steps are doing. It never interrupts the test, because no
time limit suits every step, and Python can't stop a thread.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_stack
from types import FrameType

from perdure.embed.testing.engine_in_test import EngineInTest
from perdure.embed.testing.services import ServicesInTest
from perdure.sdk.source_location import (
    describe_function,
    describe_line,
    find_waiting_line,
    is_users,
)
from perdure.sdk.steps.current_step import executing

TICK_S = 1.0
"""How often the watchdog checks whether the engine is running."""

# Ticks until the first report. Another report follows each time the running time doubles.
_REPORT_TICKS = 15
_HANDLERS_MAX = 5  # per report, so that it fits on a screen
_DEBUGGERS = ("bdb", "pdb", "pydevd", "_pydevd_bundle")


class Watchdog:
    """Reports what a test is doing when it seems to hang.

    Reports are written to the file descriptor ``terminal``. The watchdog has its own thread,
    because the hanging code may be blocking the engine's event loop.
    """

    def __init__(self, engine: EngineInTest, services: ServicesInTest, terminal: int) -> None:
        self._engine = engine
        self._services = services
        self._terminal = terminal
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Starts the watchdog's thread, unless it is already running."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._watch, name="perdure-watch", daemon=True)
            self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread is not None:
            self._thread.join()

    def _watch(self) -> None:
        ticks, due = 0, _REPORT_TICKS
        while not self._closed.wait(TICK_S) and not self._engine.loop.is_closed():
            if self._engine.loop.is_running() and not _is_debugging():
                ticks += 1
            if ticks >= due:
                # If the engine changes a collection that is being read, the next tick retries.
                with suppress(RuntimeError, OSError):
                    os.write(self._terminal, self._report(ticks * TICK_S).encode(errors="replace"))
                    due *= 2

    def _report(self, seconds: float) -> str:
        test = os.environ.get("PYTEST_CURRENT_TEST", "the test")
        lines = "".join(f"  {line}\n" for line in dict.fromkeys(self._describe_work()))
        return f"\nperdure: {test} is still running handlers after {seconds:g} s:\n{lines}"

    def _describe_work(self) -> Iterator[str]:
        for step in [*executing]:
            yield (
                f"step {step.name} ({describe_function(step.call.step.function)}) of "
                f"{step.handler_attempt.description} is in attempt {step.failed_attempts + 1}"
            )
        for name, count in self._engine.calls.most_common(_HANDLERS_MAX):
            service, _, handler_name = name.partition("/")
            if (handler := self._services.app.find(service, handler_name)) is not None:
                name += f" ({describe_function(handler.function)})"
            yield f"handler {name} has started or resumed {count} time{'s' * (count != 1)}"
        for task in asyncio.all_tasks(self._engine.loop):
            if (line := find_waiting_line([task])) != "the handler":
                yield f"a task is waiting at {line}"
        for stack in _read_stacks():
            if frames := [frame for frame in stack if is_users(frame.f_code.co_filename)]:
                yield f"a thread is at {', called from '.join(map(describe_line, frames[:3]))}"


def _read_stacks() -> list[list[FrameType]]:
    """Returns the frames of every thread, innermost first."""
    return [[frame for frame, _ in walk_stack(top)] for top in sys._current_frames().values()]


def _is_debugging() -> bool:
    """Returns whether a debugger has stopped one of the program's threads."""
    return any(
        any(str(frame.f_globals.get("__name__")).partition(".")[0] in _DEBUGGERS for frame in stack)
        and any(frame.f_code.co_name in ("interaction", "do_wait_suspend") for frame in stack)
        for stack in _read_stacks()
    )
