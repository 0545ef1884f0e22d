"""Sagas, which compensate for completed work when a handler fails or is cancelled."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any, ParamSpec, Self

from perdure.sdk.errors import TerminalError
from perdure.sdk.runtime.causes import find_result
from perdure.sdk.runtime.handler_attempt import current, is_in_handler, running_invocation
from perdure.sdk.runtime.runs import find_continuation
from perdure.sdk.runtime.threads import HandlerThread

P = ParamSpec("P")


class Saga:
    """A context manager that runs compensations in reverse order if its block fails permanently.

        async with Saga() as saga:
            saga.undo(cancel_flight, trip)
            await book_flight(trip)
            saga.undo(cancel_hotel, trip)
            await book_hotel(trip)

    Compensations run when the block is cancelled or raises a terminal error, such as
    ``TerminalError`` or ``StepFailed``, and the error is then re-raised. A retryable error doesn't
    trigger them, because the handler will resume where it left off. They do run if the handler is
    cancelled while waiting for that retry.

    A cancellation that arrives during the compensations is delivered after them. Only a second
    explicit cancellation, a kill or an ``asyncio.timeout`` around the block interrupts them.
    """

    def __init__(self) -> None:
        self._undo: list[partial[Any]] = []
        self._first_command = (
            running_invocation().journal.last_command + 1 if is_in_handler() else 0
        )

    def undo(self, function: Callable[P, Any], *args: P.args, **kwargs: P.kwargs) -> None:
        """Registers a compensation for the action that follows.

        Register it before the action, because an action can take effect even though it appears to
        fail. For the same reason, the compensation must be harmless if the action never happened.

        Args:
            function: The step or handler that reverses the action.
            args: Its positional arguments.
            kwargs: Its keyword arguments.
        """
        self._undo.append(partial(function, *args, **kwargs))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        with self._compensating(error) as compensations:
            for undo in compensations:
                if is_in_handler() and _is_blocking(undo.func):
                    result = await HandlerThread(current(), undo).run()
                else:
                    result = undo()
                if inspect.isawaitable(result):
                    await result

    @contextmanager
    def _compensating(self, error: BaseException | None) -> Iterator[Iterator[partial[Any]]]:
        """Provides the compensations to run, most recently registered first.

        The iterator is empty unless the saga has failed permanently or been cancelled. While the
        caller runs the compensations, the invocation is shielded from cancellation.

        If ``error`` is retryable but a cancellation was pending, this raises ``CancelledError``
        after the compensations.
        """
        # The garbage collector may close an abandoned handler while another invocation is running.
        is_closed = isinstance(error, GeneratorExit)
        if error is None or is_closed or not self._undo or find_continuation(error):
            yield iter(())
            return
        is_final = _is_final(error)
        if not is_final and not _is_cancelled():
            yield iter(())
            return
        with _shielded(self._first_command):
            yield self._pop_compensations()
        if not is_final:
            current().cancel()
            raise asyncio.CancelledError from error

    def _pop_compensations(self) -> Iterator[partial[Any]]:
        while self._undo:
            yield self._undo.pop()


@contextmanager
def _shielded(first_command: int) -> Iterator[None]:
    if not is_in_handler():
        yield
        return
    invocation = running_invocation()
    # A rerun must not retain the commands that are about to be compensated.
    invocation.run.undone += ((first_command, invocation.journal.last_command + 1),)
    invocation.cancellation.raise_shield()
    try:
        yield
    finally:
        if invocation.cancellation.lower_shield():
            invocation.journal.put_back_cancel()


def _is_blocking(function: Callable[..., Any]) -> bool:
    """Returns whether a function is, or decorates, a step or handler from ``perdure.sync``."""
    inner = inspect.unwrap(function, stop=lambda each: hasattr(type(each), "_is_blocking"))
    return hasattr(type(inner), "_is_blocking")


def _is_final(error: BaseException) -> bool:
    if isinstance(error, TerminalError | asyncio.CancelledError):
        return True
    if not is_in_handler():
        return find_result(error, (), is_replayed=False) is not None
    handler = running_invocation().handler
    if handler is None or find_result(error, handler.final, is_replayed=True) is None:
        return False
    # Earlier releases didn't compensate here. The journal shows whether the handler has already
    # continued past this point.
    return current().record_if_new("saga", lambda: b"true") is not None


def _is_cancelled() -> bool:
    """Consumes the invocation's pending cancellation, and returns whether there was one.

    Cancellations are normally delivered at an ``await``. A handler that keeps failing before its
    next ``await`` would never receive one, so the saga has to check explicitly.
    """
    return is_in_handler() and current().take_cancel()
