"""Associates threads with steps, because threads don't inherit context variables.

A ``ThreadPoolExecutor`` job inherits the context of the submitting step. Other threads may serve
several steps through a queue, so they inherit nothing. We only record which step started each
thread. Threads that work for a handler are recorded too, for ``unrecorded_steps``.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any
from weakref import ref

from perdure.sdk.mistakes import log_warning
from perdure.sdk.runtime.labels import current_labels
from perdure.sdk.runtime.logs import invocation_id
from perdure.sdk.runtime.stdlib_patches import Job, job_wrappers, thread_observers
from perdure.sdk.runtime.stream_address import step_pieces
from perdure.sdk.steps.current_step import find_starter, running_step, stand_in, starters
from perdure.sdk.steps.unrecorded_steps import delegations, find_delegation, run_delegated

# The program's own variables are left out: they may hold connections that belong to one thread.
_INHERITED: tuple[ContextVar[Any], ...] = (
    running_step,
    stand_in,
    step_pieces,
    invocation_id,
    current_labels,
)
# These packages share their threads between callers, such as steps and a web framework's views.
_POOL_PACKAGES = ("anyio.", "concurrent.futures.")
_OUTLIVED = (
    "a thread of step %s kept running after the step timed out or was cancelled, so its work may "
    "be repeated or miss its compensation. Put blocking calls directly in a `def` step, which "
    "perdure waits for"
)


@cache
def track_threads() -> None:
    """Starts linking threads to steps. This takes effect once ``install_patches`` has run."""
    job_wrappers.append(_wrap_job)
    thread_observers.append(_note_starter)


def _wrap_job(job: Job) -> Job:
    if running_step.get() or stand_in.get():
        return partial(_run_with, [each.get() for each in _INHERITED], job)
    delegation = find_delegation()
    return job if delegation is None else partial(run_delegated, delegation, job)


def _note_starter(thread: Any) -> None:
    owner = getattr(thread, "_target", None) or thread
    if str(getattr(owner, "__module__", "")).startswith(_POOL_PACKAGES):
        return
    if step := running_step.get() or stand_in.get() or find_starter():
        starters[thread] = ref(step)
    elif delegation := find_delegation():
        delegations[thread] = delegation


def _run_with(values: list[Any], function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    tokens = [each.set(value) for each, value in zip(_INHERITED, values, strict=True)]
    step = running_step.get()
    was_wanted = step is not None and not step._should_stop
    try:
        return function(*args, **kwargs)
    finally:
        if step and was_wanted and step._should_stop and step._is_over:
            log_warning("outliving-thread", _OUTLIVED, step.name)
        for token in tokens:
            token.var.reset(token)
