"""Middleware: generators that run around every attempt of a handler or a step."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextvars import Context, copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from perdure.proto.frames import MessageType
from perdure.sdk.errors import TerminalError
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.source_location import describe_function

if TYPE_CHECKING:
    from perdure.sdk.steps.step_attempt import StepAttempt

Middleware = Callable[["Attempt"], Iterator[None]]
Outcome = Literal["succeeded", "failed", "cancelled", "suspended", "continued", "checked"]
M = TypeVar("M", bound=Middleware)

around_handlers: list[Middleware] = []
around_steps: list[Middleware] = []


class Attempt:
    """An attempt of a handler or step, as passed to middleware.

    Attributes:
        invocation_id: The ID of the invocation.
        service: The name of the service, object or workflow.
        handler: The name of the handler.
        key: The key of the object or workflow, or an empty string in a service.
        step: The name of the step, or an empty string in handler middleware.
        headers: The headers of the call that started the invocation, as in ``invocation()``.
        is_replay: Whether the invocation has already done some work, either in earlier attempts or
            before ``continue_as_new``. Always False in step middleware.
        outcome: None before the ``yield``. Afterwards it is ``"succeeded"``, ``"failed"``,
            ``"cancelled"``, ``"suspended"``, ``"continued"`` (after ``continue_as_new``) or
            ``"checked"`` (if the journal was only checked for compatibility).
        is_final: Whether this attempt of the handler completed the invocation.
    """

    outcome: Outcome | None = None
    is_final = False

    def __init__(self, invocation: HandlerAttempt, step: str = "") -> None:
        self.invocation_id = invocation.start.name
        self.service: str = invocation.handler.service_name
        self.handler: str = invocation.handler.name
        self.key = invocation.start.key
        self.step = step
        self.headers = invocation.journal.headers
        self.is_replay = not step and _has_started(invocation)


def handler_middleware(function: M) -> M:
    """Decorator that runs a generator around every handler attempt in this process.

    Use middleware for metrics, error reporting or authorization:

        @handler_middleware
        def count(attempt: Attempt) -> Iterator[None]:
            try:
                yield
            finally:
                if attempt.is_final:
                    completed.labels(attempt.service, attempt.outcome).inc()

    Middleware isn't recorded in the journal. It may read the clock and perform I/O, but can't call
    steps or handlers. An exception from the handler is raised at the ``yield``. A suspension
    doesn't raise anything.

    Args:
        function: A synchronous generator function that takes an ``Attempt`` and yields once.
    """
    _declare(function, around_handlers)
    return function


def step_middleware(function: M) -> M:
    """Decorator that runs a generator around every step attempt in this process.

    The generator runs in the step's own thread or task, and is skipped when a step's result is
    replayed. For a step with ``process=True``, the generator runs in the worker, not in the
    subprocess.

    Args:
        function: A synchronous generator function that takes an ``Attempt`` and yields once.
    """
    _declare(function, around_steps)
    return function


def enter_handler(attempt: HandlerAttempt) -> None:
    """Runs the handler middleware up to its ``yield``. The rest runs when the attempt ends."""
    stack = MiddlewareStack(Attempt(attempt))
    context = attempt.context
    assert context is not None, "the middleware has to finish in the same context"
    attempt.on_end = lambda task: context.run(_exit_handler, stack, attempt, task)
    try:
        with attempt.loop.hidden():
            stack.enter(around_handlers)
    except TerminalError as error:
        if not _has_started(attempt):
            raise
        raise RuntimeError(
            f"middleware can't reject an invocation that has already started: {error}. Skip the "
            "check if attempt.is_replay, or kill the invocation"
        ) from error


def wrap_step(
    attempt: HandlerAttempt, step: "StepAttempt", function: Callable[[], Any], *, is_async: bool
) -> Callable[[], Any]:
    """Returns a step's function, wrapped in the step middleware."""
    stack = MiddlewareStack(Attempt(attempt, step.name))
    if is_async:
        return partial(_run_async, stack, step, function)
    context = copy_context()
    return partial(context.run, _run_sync, stack, step, function, context)


class MiddlewareStack:
    """Tracks an attempt's middleware generators while they are suspended at their ``yield``."""

    def __init__(self, attempt: Attempt) -> None:
        self.attempt = attempt
        self._open: list[tuple[Middleware, Any]] = []

    def enter(self, functions: list[Middleware]) -> None:
        for function in functions:
            generator = function(self.attempt)
            if next(generator, self) is not self:  # it may return early to skip this attempt
                self._open.append((function, generator))

    def exit(self, error: BaseException | None, *, is_settled: bool) -> BaseException | None:
        """Finishes the middleware generators, innermost first.

        Returns the attempt's final error, or None if there is no error. A generator can't suppress
        ``error``, but can raise another exception as a replacement. If ``is_settled`` is true, the
        outcome can no longer change, so the new exception is only logged.
        """
        while self._open:
            function, generator = self._open.pop()
            if self.attempt.step:
                self.attempt.outcome = _outcome_of(error)
            trace = None if error is None else error.__traceback__
            try:
                _resume(function, generator, error)
            except BaseException as raised:  # bulkhead: the remaining middleware must finish too
                if raised is not error and not is_settled:
                    error, trace = raised, raised.__traceback__
                elif raised is not error:
                    text = "middleware at %s failed, but the outcome of %s is unaffected"
                    _log.exception(text, describe_function(function), self.attempt.invocation_id)
            # Restore the traceback. Otherwise it would point at the `yield`, and form a reference
            # cycle with this frame.
            if error is not None:
                BaseException.with_traceback(error, trace)
        return error


def _declare(function: Middleware, declared: list[Middleware]) -> None:
    if not inspect.isgeneratorfunction(function):
        raise TypeError(
            f"middleware must be a generator function, but {function!r} isn't one. Write a plain "
            "`def` with one `yield`, without `async` or @contextmanager"
        )
    declared.append(function)


def _has_started(attempt: HandlerAttempt) -> bool:
    """Returns whether the invocation has recorded any work, or has continued as new.

    Signals don't count, because they can arrive before the first attempt.
    """
    if (run := attempt.start.run) is not None and run.continued_lsn:
        return True
    first = attempt.journal.peek()
    return first is not None and first.kind != MessageType.OUTPUT_COMMAND


def _resume(
    function: Middleware, generator: Generator[None, None, None], error: BaseException | None
) -> None:
    """Runs a middleware generator from its ``yield`` to the end.

    If given, ``error`` is raised at the ``yield``. A second ``yield`` causes a ``RuntimeError``.
    ``contextlib.contextmanager`` isn't used, because it fails on exceptions that are frozen
    dataclasses.
    """
    try:
        next(generator) if error is None else generator.throw(error)
    except StopIteration:
        return
    generator.close()
    raise RuntimeError(f"middleware at {describe_function(function)} yields more than once")


def _outcome_of(error: BaseException | None) -> Outcome:
    if isinstance(error, asyncio.CancelledError):
        return "cancelled"
    return "succeeded" if error is None else "failed"


def _exit_handler(
    stack: MiddlewareStack, handler_attempt: HandlerAttempt, task: "asyncio.Task[bytes]"
) -> None:
    attempt, error = stack.attempt, handler_attempt.journal.mismatch or handler_attempt.fault
    if not handler_attempt.runs_steps:
        attempt.outcome, error = "checked", None
    elif handler_attempt.has_ended and handler_attempt.run.next_declaration is not None:
        attempt.outcome = "continued"
    elif handler_attempt.has_ended:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        attempt.outcome, attempt.is_final = _outcome_of(error), True
    else:
        attempt.outcome = "suspended" if error is None else "failed"
    with handler_attempt.loop.hidden():
        stack.exit(error, is_settled=True)


def _run_sync(
    stack: MiddlewareStack, step: "StepAttempt", function: Callable[[], Any], context: Context
) -> Any:
    value, error = None, None
    try:
        stack.enter(around_steps)
        value = function()
    except BaseException as raised:  # bulkhead: it is raised below
        error = raised
    if inspect.iscoroutine(value):  # from a plain wrapper around an async function
        return _continue_in(context, stack, step, value)
    step.may_have_succeeded |= error is None
    if error is not None or not step.accept_result():
        error = step.stop_error or error
    return _unwrap(value, stack.exit(error, is_settled=_has_committed(value)))


async def _run_async(
    stack: MiddlewareStack, step: "StepAttempt", function: Callable[[], Any]
) -> Any:
    async def enter_and_call() -> Any:
        stack.enter(around_steps)
        return await function()

    return _unwrap(*await _finish(stack, step, enter_and_call()))


async def _continue_in(
    context: Context, stack: MiddlewareStack, step: "StepAttempt", work: Awaitable[Any]
) -> Any:
    return _unwrap(*await asyncio.create_task(_finish(stack, step, work), context=context))


async def _finish(
    stack: MiddlewareStack, step: "StepAttempt", work: Awaitable[Any]
) -> tuple[Any, BaseException | None]:
    value, error = None, None
    try:
        value = await work
    except BaseException as raised:  # bulkhead: the caller raises it
        is_stopped = isinstance(raised, asyncio.CancelledError)
        error = (step.stop_error if is_stopped else None) or raised
    step.may_have_succeeded |= error is None
    return value, stack.exit(error, is_settled=_has_committed(value))


def _has_committed(value: Any) -> bool:
    from perdure.sdk.steps.once.transactions import Recorded  # clients don't need to load it

    return type(value) is Recorded


def _unwrap(value: Any, error: BaseException | None) -> Any:
    if error is not None:
        raise error
    return value
