"""Rejects steps, calls and other durable operations that are typed at a debugger's prompt.

Without this guard, a step called at a breakpoint would be matched against the journal and derail
the replay. A step called outside the handler would run as a plain function, with its side effects.

The guard monkeypatches the SDK, so it adds no overhead to workers. It recognizes calls from the
prompt by looking for debugger frames on the stack, because editors provide no hook for that.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from types import FrameType
from typing import Any

from perdure.embed.check import local_steps
from perdure.sdk.api.calls import CallOptions
from perdure.sdk.api.steps import Step
from perdure.sdk.api.sync import SyncStep
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.threads import HandlerThread

_STEP = (
    "steps don't run in `perdure debug`, because they have side effects. To run the failing step "
    "on this machine, use the `runstep` command or --run-step"
)
_CALL = "calls and sends don't work at the prompt: `perdure debug` sends nothing to the server"
_OTHER = "durable operations don't work at the prompt, because the journal has no entry for them"
_GUARDED: tuple[tuple[type, str, str], ...] = (
    (Step, "__call__", _STEP),
    (SyncStep, "__call__", _STEP),
    (CallOptions, "_request", _CALL),
    (Journal, "next_completion", _OTHER),
    (Journal, "next_signal", _OTHER),
    (Journal, "add", _OTHER),
)
_DEBUGGERS = ("bdb", "pdb", "_pydevd_bundle")
# The replay's entry points. The stack search stops here, because any debugger frames further out
# belong to an editor that launched the command.
_REPLAY = (
    HandlerAttempt.drive.__code__,
    HandlerAttempt._unwind.__code__,
    HandlerThread._main.__code__,
)


class NotReplayed(RuntimeError):
    """Raised when a step, call or other durable operation is run from the debugger prompt."""


@contextmanager
def rejecting_prompt_calls() -> Iterator[None]:
    """Makes durable operations raise ``NotReplayed`` when called from a debugger prompt."""
    with ExitStack() as stack:
        for owner, name, reason in _GUARDED:
            method = vars(owner)[name]
            stack.callback(setattr, owner, name, method)
            setattr(owner, name, _guard(method, reason))
        yield


def _guard(method: Callable[..., Any], reason: str) -> Callable[..., Any]:
    @wraps(method)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        if not _is_allowed(sys._getframe(1), is_step=reason is _STEP):
            raise NotReplayed(reason)
        return method(*args, **kwargs)

    return guarded


def _is_allowed(frame: FrameType | None, *, is_step: bool) -> bool:
    while frame is not None:
        if frame.f_code in _REPLAY:
            return True
        if str(frame.f_globals.get("__name__")).partition(".")[0] in _DEBUGGERS:
            return False
        frame = frame.f_back
    # A step that runs locally may call other steps, in any thread.
    return not is_step or local_steps.is_running()
