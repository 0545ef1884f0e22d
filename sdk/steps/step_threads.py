"""Associates threads with steps, because threads don't inherit context variables.

A ``ThreadPoolExecutor`` job inherits the context of the submitting step. Other threads may serve
several steps through a queue, so they inherit nothing. We only record which step started each
thread. Threads that work for a handler are recorded too, in ``delegations``.

Each attempt also tracks its unfinished jobs, in ``ThreadPoolExecutor`` and in anyio's pool.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from functools import cache, partial
from queue import Queue
from typing import Any, cast
from weakref import ref

from perdure.sdk.mistakes import log_warning
from perdure.sdk.runtime.delegations import delegations, find_delegation, run_delegated
from perdure.sdk.runtime.labels import current_labels
from perdure.sdk.runtime.logs import invocation_id
from perdure.sdk.runtime.stdlib_patches import Job, job_observers, job_wrappers, thread_observers
from perdure.sdk.runtime.stream_address import step_pieces
from perdure.sdk.steps.current_step import find_starter, running_step, stand_in, starters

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
    job_observers.append(_track_job)
    thread_observers.extend((_note_starter, _watch_anyio_thread))


def _wrap_job(job: Job) -> Job:
    if running_step.get() or stand_in.get():
        return partial(_run_with, [each.get() for each in _INHERITED], job)
    delegation = find_delegation()
    return job if delegation is None else partial(run_delegated, delegation, job)


def _track_job(job: Future[Any]) -> None:
    if (step := running_step.get()) is not None and step._jobs is not None:
        step._jobs.track(job)


def _watch_anyio_thread(thread: Any) -> None:
    """Tracks the jobs of an anyio worker thread, which receives them through its own queue."""
    queue = getattr(thread, "queue", None) if type(thread).__module__.startswith("anyio.") else None
    if not isinstance(queue, Queue):
        return
    jobs, reference = deque[Future[None]](), ref(queue)  # a strong one would form a cycle

    def put_nowait(item: object) -> None:
        if item is not None:  # None tells the thread to exit
            jobs.append(job := Future[None]())
            _track_job(job)
        Queue.put_nowait(cast("Queue[object]", reference()), item)

    def task_done() -> None:
        Queue.task_done(cast("Queue[object]", reference()))
        if jobs:
            jobs.popleft().set_result(None)

    vars(queue).update(put_nowait=put_nowait, task_done=task_done)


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
