"""Compensation: undoes what a handler has done if it ends with a failure or is cancelled."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, ParamSpec, Self

from perdure.sdk.errors import TerminalError
from perdure.sdk.runtime.causes import find_result
from perdure.sdk.runtime.invocation import current, is_in_handler, running_invocation
from perdure.sdk.runtime.runs import find_continuation

P = ParamSpec("P")


class Saga:
    """Runs what was registered with ``undo``, the last first, if the block fails for good.

        async with Saga() as saga:
            saga.undo(cancel_flight, trip)  # first: the booking may work without an answer
            await book_flight(trip)
            await book_hotel(trip)

    For good means a cancellation, or an error that ends the handler if it doesn't catch it, such as
    a ``TerminalError``. After other errors the handler is tried again, and goes on. If it is
    cancelled instead, the block undoes all, too.
    """

    def __init__(self) -> None:
        self._undo: list[Callable[[], Any]] = []
        self._first_command = (
            running_invocation().journal.last_command + 1 if is_in_handler() else 0
        )

    def undo(self, function: Callable[P, Any], *args: P.args, **kwargs: P.kwargs) -> None:
        """Registers a step or handler that undoes what comes next, if that was done at all."""
        self._undo.append(partial(function, *args, **kwargs))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for undo in self.take(error):
            result = undo()
            if inspect.isawaitable(result):
                await result

    def take(self, error: BaseException | None) -> Iterator[Callable[[], Any]]:
        """Yields what has to be undone after an error, the last first."""
        if error is None or not self._undo or find_continuation(error):
            return
        is_final = _is_final(error)
        if not is_final and not _is_cancelled():
            return
        if is_in_handler():  # a rerun must not retain what is undone now
            invocation = running_invocation()
            invocation.undone += ((self._first_command, invocation.journal.last_command + 1),)
        while self._undo:
            yield self._undo.pop()
        if not is_final:
            current().cancel()
            raise asyncio.CancelledError from error


def _is_final(error: BaseException) -> bool:
    if isinstance(error, TerminalError | asyncio.CancelledError):
        return True
    if not is_in_handler():
        return find_result(error, (), is_replayed=False) is not None
    handler = running_invocation().handler
    if handler is None or find_result(error, handler.final, is_replayed=True) is None:
        return False
    # Earlier versions undid nothing here. If the handler has gone on since, its journal shows it.
    return current().record_if_new("saga", lambda: b"true") is not None


def _is_cancelled() -> bool:
    """Returns whether the handler was cancelled after it had failed like this, and tries again.

    It would never get to where it hears that.
    """
    return is_in_handler() and current().journal.take_cancel()
