"""Integration with editors' debuggers. VS Code, PyCharm and most others are built on pydevd.

This uses pydevd's private post-mortem API, because ``debugpy.breakpoint()`` can only stop in a
running frame, and the frames of interest have raised or are suspended.
"""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from perdure.cli.development.debugging.stacks import Stack


class ReplayStopped(Exception):
    """The exception that the editor displays as the reason for stopping. It is never raised."""


def find_editor() -> Any:
    """Returns the pydevd debugger that is attached to this process, or None."""
    pydevd = sys.modules.get("pydevd")
    return None if pydevd is None else pydevd.get_global_debugger()


def stop_in_editor(debugger: Any, stack: Stack) -> None:
    """Presents a stack as an uncaught exception, and blocks until the user continues."""
    trace = stack.to_traceback()
    error = ReplayStopped(stack.title).with_traceback(trace)
    frames = {id(frame): frame for frame, _ in stack.frames}
    thread = threading.current_thread()
    # This is private API, which has another name in PyCharm's fork.
    stop = getattr(debugger, "do_stop_on_unhandled_exception", None)
    stop = stop or debugger.stop_on_unhandled_exception
    with _without_tracing(sys.modules["pydevd"], thread):
        stop(thread, stack.frames[-1][0], frames, (ReplayStopped, error, trace))


@contextmanager
def _without_tracing(pydevd: Any, thread: object) -> Iterator[None]:
    """Suspends tracing, so that the debugger doesn't stop again in this module's own frames."""
    state = pydevd.set_additional_thread_info(thread)
    uses_monitoring = getattr(pydevd, "PYDEVD_USE_SYS_MONITORING", False)  # since Python 3.12
    if uses_monitoring:
        pydevd.pydevd_sys_monitoring.stop_monitoring()
    state.is_tracing += 1
    try:
        yield
    finally:
        state.is_tracing -= 1
        if uses_monitoring:
            pydevd.pydevd_sys_monitoring.start_monitoring()
