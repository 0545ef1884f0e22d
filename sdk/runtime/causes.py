"""Classifies exceptions as terminal or retryable.

A terminal error ends the handler or step. Task groups and libraries often wrap the original error,
so grouped and chained exceptions are examined too.
"""

from asyncio import CancelledError, Task
from collections.abc import Iterator
from opcode import opmap
from typing import Any

from perdure.sdk import errors
from perdure.sdk.errors import OutsideStep, PauseForPeople, RetryLater, TerminalError, text_of
from perdure.sdk.runtime.asyncio_internals import TIMEOUT_PACKAGES, package_of
from perdure.sdk.runtime.rebuilt_errors import RebuiltError
from perdure.sdk.serialization.responses import is_about_recorded
from perdure.sdk.source_location import is_users

_RAISE = opmap["RAISE_VARARGS"]


def find_result(
    error: BaseException | None,
    final: type[BaseException] | tuple[type[BaseException], ...],
    *,
    is_replayed: bool,
) -> TerminalError | None:
    """Converts an exception to a ``TerminalError``, or returns None if the exception is retryable.

    ``final`` lists the exception classes that the user has declared terminal. An exception group is
    terminal if all of its errors are, not counting cancellations. The first error is then used.

    ``is_replayed`` is true for handlers. In a handler, errors caused by a recorded failure or a
    timer are also terminal, because they would recur in every replay. This doesn't apply to steps,
    which are executed again rather than replayed.
    """
    seen = set[int]()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, TerminalError):
            return error.step_failure if isinstance(error, RebuiltError) else error
        if isinstance(error, RetryLater | PauseForPeople):
            return None
        if isinstance(error, final) or (is_replayed and _recurs_on_replay(error)):
            made = TerminalError(name_error(error))
            made.__cause__ = error
            return made
        if isinstance(error, BaseExceptionGroup):
            parts = [each for each in error.exceptions if not isinstance(each, CancelledError)]
            found = [find_result(each, final, is_replayed=is_replayed) for each in parts]
            return found[0] if found and all(each is not None for each in found) else None
        error = error.__cause__ if is_replayed else None
    return None


def without_results(
    error: BaseException,
    final: type[BaseException] | tuple[type[BaseException], ...],
    *,
    is_replayed: bool,
) -> BaseException:
    """Returns a copy of an exception group without the terminal errors.

    ``error`` is returned unchanged if it isn't a group, or if all of its errors are terminal. See
    ``find_result`` for the other arguments.
    """

    def is_retryable(each: BaseException) -> bool:
        if isinstance(each, BaseExceptionGroup):
            return False  # so that ``subgroup`` descends into it
        return find_result(each, final, is_replayed=is_replayed) is None

    return (isinstance(error, BaseExceptionGroup) and error.subgroup(is_retryable)) or error


def find_fault(error: BaseException) -> BaseException:
    """Picks the error that represents an exception group in messages and retry decisions.

    This is the first error that is neither a ``TerminalError`` nor a cancellation. If there is no
    such error, the group's first one is used. An exception that isn't a group is returned
    unchanged.
    """
    found = [*_errors_in(error)]
    results = (TerminalError, CancelledError)
    return next((each for each in found if not isinstance(each, results)), found[0])


def find_root(error: BaseException) -> BaseException:
    """Returns an exception's root cause, by following its ``raise ... from`` chain.

    An ``OutsideStep`` error anywhere in the chain takes precedence. It is found even if a library
    raised another error without ``from``.
    """
    root, seen, is_cause = error, set[int](), True
    earlier: BaseException | None = error
    while earlier is not None and id(earlier) not in seen:
        seen.add(id(earlier))
        found = find_fault(earlier)
        if isinstance(found, OutsideStep):
            return found
        if is_cause and not isinstance(found, CancelledError):
            root = found
        is_cause = is_cause and found.__cause__ is not None
        earlier = found.__cause__ or (None if found.__suppress_context__ else found.__context__)
    return root


def name_error(error: BaseException) -> str:
    """Formats an error as its class name and message."""
    text = text_of(error)
    if not text and _is_timeout(error):
        text = "it took longer than allowed"
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def drop_tracebacks(error: BaseException) -> None:
    """Removes the tracebacks from a handled error, including chained and grouped errors.

    A traceback's frames often refer back to the error. This cycle would keep local variables, such
    as the attempt and its payloads, alive until the next garbage collection.
    """
    pending, seen = [error], set[int]()
    while pending:
        each = pending.pop()
        if id(each) not in seen:
            seen.add(id(each))
            BaseException.with_traceback(each, None)  # a frozen dataclass refuses assignment
            pending += [one for one in (each.__cause__, each.__context__) if one is not None]
            if isinstance(each, BaseExceptionGroup):
                pending += each.exceptions


def drop_failure(task: Task[Any]) -> None:
    """Breaks reference cycles by clearing the tracebacks of a failed task.

    The task must have finished. Nothing happens if it succeeded.
    """
    try:
        task.result()  # the only way to make the task drop its own reference to the traceback
    except BaseException as error:  # bulkhead: the caller doesn't need the error
        drop_tracebacks(error)


def _errors_in(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _errors_in(each)
    else:
        yield error


def _recurs_on_replay(error: BaseException) -> bool:
    return isinstance(error, errors.results) or _is_timeout(error) or is_about_recorded(error)


def _is_timeout(error: BaseException) -> bool:
    """Returns whether an error is a ``TimeoutError`` that every replay would raise again.

    That is the case if it comes from an event loop timer, or from a ``raise`` statement in user
    code. A socket in a handler's thread can raise ``TimeoutError`` too, but that error is
    transient.
    """
    trace = error.__traceback__ if isinstance(error, TimeoutError) else None
    if trace is None:
        return False
    while trace.tb_next is not None:
        trace = trace.tb_next
    if package_of(trace.tb_frame) in TIMEOUT_PACKAGES:
        return True
    code = trace.tb_frame.f_code
    return is_users(code.co_filename) and code.co_code[trace.tb_lasti] == _RAISE
