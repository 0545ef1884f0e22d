"""Runs a single step of a replayed invocation locally, so that its failure can be debugged.

The step runs once, and its result isn't recorded. Retries and timeouts don't apply, and stream
messages are discarded. Middleware runs only if it ran in the replay. Even a ``process=True`` step
runs in this process, where a debugger can reach it.
"""

import asyncio
import inspect
import threading
from contextvars import Context
from functools import partial
from typing import Any, NoReturn, cast

from perdure.core.entropy import SystemEntropy
from perdure.core.executor import start_thread
from perdure.sdk.api.middleware import Attempt, MiddlewareStack, around_steps
from perdure.sdk.api.resources import close_resources
from perdure.sdk.api.steps import Step
from perdure.sdk.api.streams import StreamWriter, stand_in_writer
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.slots import size_default_executor
from perdure.sdk.serialization.copies import copy_call
from perdure.sdk.serialization.untyped import encode_message
from perdure.sdk.serving.inspection.recorder import ReplayedCommand
from perdure.sdk.steps.current_step import CurrentStep, stand_in
from perdure.sdk.steps.once.transactions import Record, current_record

_running = set[CurrentStep]()


class _RolledBack(BaseException):
    """Aborts the transaction of a ``once`` step just before the commit."""


class _DiscardingWriter(StreamWriter):
    def __init__(self) -> None:
        self._is_closed = True

    async def __aexit__(self, *_: object) -> None: ...

    async def send(self, message: Any) -> None:
        encode_message(message)  # reject unserializable messages, as production does

    async def flush(self) -> None: ...


def run_locally(attempt: HandlerAttempt, command: ReplayedCommand, context: Context) -> Any:
    """Runs a step in this process with its replayed arguments.

    Returns the step's result, or raises its exception. ``context`` holds the handler's context
    variables.

    The idempotency key is the same as in production, so external services can recognize the retry.
    A ``once`` step's transaction is rolled back. Otherwise the writes would be applied twice,
    because production will still run the step.
    """
    start, current = attempt.start, CurrentStep()
    current.invocation_id, current.name = start.name, command.name
    current._key = start.step_key(command.completion, command.digest)
    results: list[Any] = []
    errors: list[BaseException] = []
    has_ended = threading.Event()

    def run() -> None:
        stand_in.set(current)
        stand_in_writer.set(_DiscardingWriter)
        middleware, error = MiddlewareStack(Attempt(attempt, command.name)), None
        try:
            middleware.enter(around_steps if attempt.runs_middleware else [])
            results.append(_call(command))
        except BaseException as raised:  # bulkhead: re-raised in the calling thread
            error = raised
        if (error := middleware.exit(error, is_settled=False)) is not None:
            errors.append(error)
        has_ended.set()

    _running.add(current)
    try:
        # The caller's thread has a running event loop, so the step can't start its own there.
        start_thread("perdure-step", partial(context.copy().run, run))
        has_ended.wait()
    finally:
        _running.discard(current)
    if errors:
        raise errors[0]
    return results[0]


def is_running() -> bool:
    """Returns whether ``run_locally`` is in progress."""
    return bool(_running)


def _call(command: ReplayedCommand) -> Any:
    step = cast("Step[Any, Any]", command.target)
    results: list[Any] = []

    def encode(result: Any) -> bytes:
        """Serializes the step's result, and saves the original in the enclosing ``results`` list.

        As in production, serialization fails if the result doesn't match the step's return type.
        """
        assert step._codec is not None, "the step was called"
        content: bytes = step._codec.record(result)[0]
        results.append(result)
        return content

    if step.is_once:
        # Use a random row ID. With the real one, this run would block production's retries or
        # return their stored result.
        row = f"debug/{SystemEntropy().bits(64):x}"
        current_record.set(Record(row, step.name, encode, _roll_back, may_be_committed=False))
    call = partial(step.function, *command.args, **command.kwargs)
    try:
        result = copy_call(call, has_values=step.has_values, scope=step.scope)()
        encode(asyncio.run(_finish(result)) if inspect.isawaitable(result) else result)
    except _RolledBack:
        pass
    return results[0]


async def _finish(work: Any) -> Any:
    size_default_executor(asyncio.get_running_loop())
    try:
        return await work
    finally:
        await close_resources()


def _roll_back() -> NoReturn:
    raise _RolledBack
