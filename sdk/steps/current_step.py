"""The API that lets a running step check for cancellation and report progress."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any
from uuid import uuid4  # noqa: TID251 - only for steps called outside a handler
from weakref import WeakKeyDictionary, ref

from perdure.core.limits import STEP_PROGRESS_BYTES_MAX
from perdure.sdk.errors import NeedsCorrection, OutsideStep, PauseForPeople
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.runtime.stdlib_patches import install_patches
from perdure.sdk.serialization.untyped import encode_message
from perdure.sdk.steps.pool_jobs import PoolJobs

lock = threading.Lock()
"""Prevents cancellation from racing with a step that is starting, going to sleep or committing.

The lock is only ever held briefly.
"""


class CurrentStep:
    """The current attempt of a step, as returned by ``current_step()``.

    Attributes:
        invocation_id: The ID of the invocation that called the step.
        name: The name of the step.
        attempt: The number of this attempt, starting at 1.
        is_last_attempt: Whether the step will fail permanently if this attempt fails now. With
            ``Retry(total=...)``, this assumes the policy's own delay rather than a ``RetryLater``.
    """

    invocation_id = ""
    name = ""
    attempt = 1
    is_last_attempt = False
    _should_stop = False
    _has_seen_stop = False  # if true, whatever the function returns may be incomplete
    _is_over = False
    _is_repeatable = False  # true for a recorded step without ``at_most_once``
    _awaited_invocations = 0
    _key = ""
    _input_digest = b""  # of its invocation
    _last_progress: bytes | None = None
    _wake: threading.Event | None = None
    _jobs: PoolJobs | None = None  # only tracked in the process that runs the handler

    @property
    def is_cancelled(self) -> bool:
        """Whether the step should stop because it was cancelled, killed or timed out."""
        if self._should_stop:
            self._has_seen_stop = True
        return self._has_seen_stop

    @is_cancelled.setter
    def is_cancelled(self, value: bool) -> None:
        self._should_stop = self._has_seen_stop = value

    @property
    def idempotency_key(self) -> str:
        """An idempotency key to pass to external services. The key is the same on every retry."""
        self._key = self._key or str(uuid4())
        return self._key

    @property
    def last_progress(self) -> Any:
        """The last value that an earlier attempt passed to ``progress``, or None."""
        return None if self._last_progress is None else json.loads(self._last_progress)

    def progress(self, value: Any) -> None:
        """Reports progress, which is shown to operators and passed to the next attempt.

        You can call this as often as you like. Only the latest value is sent, at most once a
        second.

        Args:
            value: A JSON-serializable value of up to 1 KiB, such as a position to resume from.

        Raises:
            ValueError: The value is too large.
        """
        content = encode_message(value)
        if len(content) > STEP_PROGRESS_BYTES_MAX:
            raise ValueError(
                f"the progress value is {len(content):,} bytes, which exceeds the limit of "
                f"{STEP_PROGRESS_BYTES_MAX:,}. Report a position or a reference instead"
            )
        self._on_progress(content)

    def raise_if_cancelled(self) -> None:
        """Raises ``asyncio.CancelledError`` if the step should stop."""
        if self.is_cancelled:
            raise asyncio.CancelledError

    def sleep(self, seconds: Duration) -> None:
        """Like ``time.sleep``, but raises ``asyncio.CancelledError`` if the step should stop.

        Args:
            seconds: How long to sleep.
        """
        with lock:
            self.raise_if_cancelled()
            wake = self._wake = self._wake or threading.Event()
        wake.wait(to_seconds("seconds", seconds))
        self.raise_if_cancelled()

    def _on_progress(self, content: bytes) -> None:
        """Receives each encoded progress value, for subclasses to report.

        The default implementation discards the value, because the base class represents a step
        called outside a handler.
        """

    def _settle(self, result: object | None) -> bool:
        """Fixes the attempt's outcome, so that the function can announce it before it ends.

        The function must then return ``result``, or raise if that is None. It is no longer
        interrupted. Returns False if a timeout or cancellation has already overruled the outcome.
        """
        return not self._should_stop

    @property
    def _must_wait_for_jobs(self) -> bool:
        """Whether the step is stopping, and later work has to wait for its thread pool jobs."""
        return False

    def _cancel(self) -> None:
        self._should_stop = True
        if self._wake is not None:
            self._wake.set()


running_step: ContextVar[CurrentStep | None] = ContextVar("running_step", default=None)
stand_in: ContextVar[CurrentStep | None] = ContextVar("stand_in", default=None)
"""The placeholder that ``current_step()`` returns when a step is called outside a handler."""
settled_results: ContextVar[list[Any]] = ContextVar("settled_results")
"""Collects what steps have passed to ``_settle``, for a handler that has stopped awaiting them."""
starters: "WeakKeyDictionary[threading.Thread, ref[CurrentStep]]" = WeakKeyDictionary()  # noqa: TID251 - only a type
"""The step that started each thread. See ``step_threads``."""
executing = set[Any]()
"""The steps whose functions are running in this process."""
stubbed_in_parent = set[str]()
"""The qualified names of the steps and resources stubbed by a test. Only set in step processes."""


def current_step() -> CurrentStep:
    """Returns the current attempt of the running step.

    Use the result to report progress and check for cancellation:

        @step(timeout=3600)
        def export(pages: int) -> None:
            this = current_step()
            for page in range(this.last_progress or 0, pages):
                this.raise_if_cancelled()
                export_page(page)
                this.progress(page + 1)

    You can also call a step outside a handler, for example in a unit test. The step is then never
    cancelled, and its progress is discarded.

    ``current_step()`` works in jobs that the step submits to a ``ThreadPoolExecutor``. For any
    other thread, call ``current_step()`` in the step and pass the result to the thread.

    Raises:
        OutsideStep: The caller is a handler, or a thread whose step is unknown.
    """
    if is_in_handler():
        raise OutsideStep("current_step() works only inside a step, not in the handler itself")
    if (step := running_step.get()) is not None:
        return step
    starter = find_starter()
    if starter is None or type(starter) is CurrentStep:  # no real step has started this thread
        if (step := stand_in.get() or starter) is not None:
            return step
        if not executing or threading.current_thread() is threading.main_thread():
            return CurrentStep()
    raise OutsideStep(
        "current_step() can't tell which step this thread belongs to. Call `this = current_step()` "
        "in the step and pass `this` to the thread, or run the thread's function with "
        "`contextvars.copy_context().run`"
    )


def find_starter() -> CurrentStep | None:
    """Returns the step that started the current thread.

    Returns None if there is no such step, or if it has finished without being cancelled.
    """
    reference = starters.get(threading.current_thread())
    step = reference() if reference is not None else None
    return step if step is not None and (step._should_stop or not step._is_over) else None


def qualified_name(target: object) -> str:
    """Returns the dotted name that identifies a step or resource across processes."""
    return f"{target.__module__}.{getattr(target, '__qualname__', '')}"


def check_not_stubbed(target: object) -> None:
    """Raises ``PauseForPeople`` if a test has stubbed ``target`` in the parent process.

    A step with ``process=True`` runs in a subprocess, where stubs don't apply. Without this check,
    the subprocess would silently use the real step or resource.
    """
    if stubbed_in_parent and (name := qualified_name(target)) in stubbed_in_parent:
        raise PauseForPeople(
            f"{name} is stubbed, but stubs don't reach the process of a step with process=True. "
            f"Stub step {current_step().name} instead, or run it outside `real_processes()`"
        )


def check_not_repeatable(name: str) -> None:
    """Pauses the invocation if a step that may be repeated calls the at-most-once step ``name``."""
    outer = running_step.get() or find_starter()
    if outer is not None and outer._is_repeatable:
        raise NeedsCorrection(
            f"step {name} has at_most_once=True, but is called inside step {outer.name}, which may "
            "run again. Call it from the handler instead"
        )


class DirectCall:
    """A context manager that makes ``current_step()`` work in a step called outside a handler.

    It is written as a class because ``contextlib.contextmanager`` assigns to ``__traceback__``,
    which fails on immutable exceptions such as frozen dataclasses.
    """

    def __enter__(self) -> None:
        install_patches()
        self._token = stand_in.set(stand_in.get() or CurrentStep())

    def __exit__(self, *_: object) -> None:
        with suppress(ValueError):  # the garbage collector closes coroutines in any context
            stand_in.reset(self._token)


@contextmanager
def awaiting_invocation() -> Iterator[None]:
    """Marks the running step as waiting for another invocation.

    The mark lasts until the ``with`` block ends. Outside a step, this does nothing.

    A waiting step still occupies a slot. If waiting steps fill all the slots, the worker's status
    reports a possible deadlock.
    """
    step = running_step.get()
    if step is None:
        yield
        return
    with lock:
        step._awaited_invocations += 1
    try:
        yield
    finally:
        with lock:
            step._awaited_invocations -= 1
