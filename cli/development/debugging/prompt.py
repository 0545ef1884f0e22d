"""The terminal debugger of ``perdure debug``.

It extends ``pdb`` so that breakpoints work in all threads, and so that the user can switch between
the stacks of several tasks and exceptions once the replay has ended.
"""

import linecache
import os
import pdb
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import click

from perdure.cli.development.debugging.stacks import Stack
from perdure.cli.output import plain
from perdure.sdk.runtime.trials import is_in_trial

_HIDDEN = sys.stdlib_module_names | {"perdure", "__main__"}
_STEPPING = ("s", "step", "n", "next", "unt", "until", "r", "return", "run", "restart")


class ReplayDebugger(pdb.Pdb):
    """A debugger that steps through user code, skipping perdure and the standard library."""

    def __init__(self) -> None:
        super().__init__(skip=["perdure"], nosigint=True)
        self._stacks: Sequence[Stack] = ()  # empty until the replay has ended
        self._selected = 0
        self._step_request: str | None = None

    def add_breakpoint(self, location: str) -> None:
        """Sets a breakpoint at ``FILE:LINE``.

        Raises:
            click.BadParameter: There is no such line, or it has no code.
        """
        name, _, number = location.rpartition(":")
        if not (name and number.isdecimal()):
            problem = f"expected FILE:LINE, such as shop.py:42, not {location!r}"
        elif (file := _find_file(name)) is None:
            problem = f"{name} doesn't exist"
        elif linecache.getline(file, int(number)).strip()[:1] in ("", "#"):
            problem = f"line {number} of {name} has no code"
        else:
            self.set_break(self.canonic(file), int(number))
            return
        raise click.BadParameter(problem, param_hint="--break")

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enables breakpoints and ``breakpoint()`` for the duration of a ``with`` block.

        They also work in any threads that are started inside the block.
        """
        hook, trace, thread_trace = sys.breakpointhook, sys.gettrace(), threading.gettrace()
        if not os.environ.get("PYTHONBREAKPOINT"):
            sys.breakpointhook = self._on_breakpoint
        self._resume()
        try:
            yield
        finally:
            self.stop_watching()
            sys.breakpointhook = hook
            sys.settrace(trace)
            threading.settrace(thread_trace)

    def explore(self, stacks: Sequence[Stack]) -> str | None:
        """Opens a post-mortem prompt on the first stack, and blocks until the user leaves it.

        If the user left with the ``runstep`` command, returns its argument. Otherwise returns None.
        """
        self._stacks, self._selected, self._step_request = stacks, 0, None
        self.reset()
        self.interaction(None, stacks[0].to_traceback())
        self._stacks = ()
        self.stop_watching()
        return self._step_request

    def stop_watching(self) -> None:
        """Disables breakpoints, so that they don't trigger in the handler's cleanup code."""
        sys.settrace(None)
        sys.breakpointhook = lambda *_, **__: None
        self.quitting = True  # for other threads

    def _on_breakpoint(self, *_: object, **__: object) -> None:
        if not is_in_trial():
            self.set_trace(sys._getframe(1))

    def _resume(self) -> None:
        self.reset()
        self.botframe = sys._getframe()
        self.stopframe, self.stoplineno = self.botframe, -1  # stop only at breakpoints
        # Trace even if there are no breakpoints yet, because the user may set one for this thread
        # from another thread's prompt.
        threading.settrace(self.trace_dispatch)
        sys.settrace(self.trace_dispatch)

    # --- pdb's hooks ------------------------------------------------------------------------------

    def is_skipped_module(self, module_name: str | None) -> bool:
        package = (module_name or "").partition(".")[0]
        return package in _HIDDEN or package.startswith("namedtuple_")

    def trace_dispatch(self, frame: FrameType, event: str, arg: Any) -> Any:
        is_hidden = self.is_skipped_module(frame.f_globals.get("__name__"))
        if is_hidden and not self.get_file_breaks(frame.f_code.co_filename):
            return None
        if is_in_trial():  # stop only once a definition of the handler has been chosen
            return None
        return super().trace_dispatch(frame, event, arg)

    def get_stack(self, f: Any, t: Any) -> tuple[list[tuple[FrameType, int]], int]:
        stack, index = super().get_stack(f, t)
        if f is None:
            return stack, index
        callers = [
            (frame, line)
            for frame, line in stack[:index]
            if not self.is_skipped_module(frame.f_globals.get("__name__"))
            and frame.f_globals.get("__package__") != "click"
        ]
        return callers + stack[index:], len(callers)

    def set_quit(self) -> None:
        if not self._stacks:
            # Exit immediately. Raising BdbQuit would run the handler's `except` blocks and look
            # like a failure.
            leave(0)
        super().set_quit()

    # --- Commands ---------------------------------------------------------------------------------

    def do_stacks(self, argument: str) -> None:
        """stacks [number]

        List the exceptions and waiting tasks at the end of the replay, or switch to one of them.
        """
        numbers = [str(number) for number in range(1, len(self._stacks) + 1)]
        if not self._stacks:
            self.error("the replay is still running: use `continue` to reach its end")
        elif not argument:
            for index, stack in enumerate(self._stacks):
                marker = ">" if index == self._selected else " "
                self.message(f"{marker} {index + 1}  {plain(stack.summary)}")
        elif argument not in numbers:
            self.error(f"expected a number from 1 to {len(numbers)}")
        else:
            self._selected = int(argument) - 1
            self.setup(None, self._stacks[self._selected].to_traceback())
            self.message(plain(self._stacks[self._selected].title))
            self.print_stack_entry(self.stack[self.curindex])

    def do_runstep(self, argument: str) -> bool:
        """runstep [index]

        Run the failing step once on this machine, with its real side effects, and stop where it
        raises. Pass a journal index to choose another unfinished step. Nothing is recorded.
        """
        if not self._stacks:
            self.error("the replay is still running: use `continue` to reach its end")
            return False
        self._step_request = argument
        return True

    def onecmd(self, line: str) -> bool:
        command = self.parseline(line)[0]
        if self._stacks and command in _STEPPING:
            self.error(
                "the replay has ended here. To step through the code, run the command again with "
                f"--break FILE:LINE. To evaluate a variable, use `p {command}`"
            )
            return False
        return super().onecmd(line)


def leave(code: int) -> NoReturn:
    """Flushes output and exits the process immediately.

    Unlike ``sys.exit``, this works from a handler's thread, and doesn't wait for blocked threads.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _find_file(name: str) -> str | None:
    """Finds a source file in the current directory, or else among the imported modules."""
    files = [getattr(module, "__file__", None) for module in [*sys.modules.values()]]
    loaded = [file for file in files if isinstance(file, str)]
    if Path(name).is_file():  # it may have been imported through a symlink
        real = os.path.realpath(name)
        return next((file for file in loaded if os.path.realpath(file) == real), name)
    return next((file for file in reversed(loaded) if file.endswith(os.sep + name)), None)
