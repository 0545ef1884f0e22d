"""Stops a synchronous handler from using a pending result as if it were the value.

Synchronous code never uses ``await``, so ``if is_duplicate():`` looks correct even when the step
returns a future, which is always truthy.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from functools import wraps
from opcode import opmap
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from perdure.sdk.errors import AttemptOver
from perdure.sdk.runtime.asyncio_internals import add_mixin, gather_of, package_of
from perdure.sdk.source_location import find_user_code, is_users

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

# Other libraries' errors quote this name, from which ``describe_error`` derives the fix.
PENDING_CLASS_NAME = "PendingResult"
# Code in these packages knows that it is handling a future, so it is never reported.
_EXEMPT_PACKAGES = ("anyio", "asyncio", "logging")
_OPERATORS = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor".split()  # noqa: SIM905
_UNSUPPORTED = (
    *("len", "getitem", "setitem", "delitem", "lt", "le", "gt", "ge", "neg", "pos", "abs"),
    *("invert", "int", "float", "round", *_OPERATORS, *(f"r{name}" for name in _OPERATORS)),
)


def is_in_sync_handler() -> bool:
    """Returns whether the caller runs in the thread of a synchronous handler."""
    return getattr(asyncio._get_running_loop(), "is_paused", False)


class PendingHandle:
    """A mixin that gives helpful errors when a handle is mistaken for its result.

    ``sync.Pending`` is one such handle. The mixin only adds advice to errors that Python would
    raise anyway. Truth tests, ``==`` and printing still work, because the user asked for a handle
    explicitly.
    """

    _subject = "a step or call"
    _advice = "Wait for it with `sync.wait(...)`, or use its equivalent from `perdure.sync`"

    def _explain(self) -> str:
        return (
            f"{find_user_code()} uses the pending result of {self._subject} as a value in a "
            f"synchronous handler. {self._advice}"
        )

    if not TYPE_CHECKING:  # type checkers must keep reporting these mistakes

        def __bool__(self) -> bool:
            return True  # otherwise Python would fall back on ``__len__``

        def __getattr__(self, name: str) -> NoReturn:
            if is_in_sync_handler() and not name.startswith("_"):
                raise AttributeError(self._explain())
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")


class PendingResult(PendingHandle):
    """A mixin that raises ``TypeError`` if a synchronous handler uses an awaitable as a value.

    Unlike ``PendingHandle``, it also rejects truth tests, comparisons and string formatting. These
    still work in async code.
    """

    def _refuse(self) -> None:
        """Raises ``TypeError`` if a synchronous handler is using this object as a value.

        Replays skip the check, so that journals from older releases still work. A handler that
        caught the error would therefore behave differently when replayed. To prevent such a
        mismatch, this method also fails the attempt.
        """
        package = package_of(sys._getframe(2))
        if not is_in_sync_handler() or package in _EXEMPT_PACKAGES:
            return
        attempt = cast("Any", asyncio._get_running_loop()).attempt
        if attempt.journal.peek() is None:
            error = TypeError(self._explain())
            with suppress(AttemptOver):
                attempt.abort(error)
            raise error

    def _is_unawaited(self) -> bool:
        return False

    def _copy_for_step(self) -> Any:
        self._refuse()
        return self

    if not TYPE_CHECKING:  # type checkers must keep reporting these mistakes

        def __bool__(self) -> bool:
            self._refuse()
            return True

        def __eq__(self, other: object) -> bool:
            # Containers compare their items too, so an implicit comparison may be legitimate.
            caller = sys._getframe(1)
            is_explicit = caller.f_code.co_code[caller.f_lasti] == opmap["COMPARE_OP"]
            if isinstance(other, PendingResult):
                is_mistake = is_explicit and self._is_unawaited() and other._is_unawaited()
            elif other is None or isinstance(other, Awaitable):
                is_mistake = False
            else:
                is_mistake = is_explicit or type(other) is not int or other != hash(self)
            if is_mistake and other is not self:
                self._refuse()
            return NotImplemented

        def __hash__(self) -> int:
            return super().__hash__()

        def __iter__(self) -> Any:
            self._refuse()
            if not isinstance(self, asyncio.Future):
                raise TypeError(f"{type(self).__name__!r} object is not iterable")
            return self.__await__()

        def __str__(self) -> str:
            self._refuse()
            return super().__repr__()

        def __format__(self, spec: str) -> str:
            self._refuse()
            return format(super().__repr__(), spec)

        def __repr__(self) -> str:
            if is_users(sys._getframe(1).f_code.co_filename):  # not a debugger or error tracker
                self._refuse()
            return super().__repr__()


def _unsupported(self: PendingHandle, *_: object) -> NoReturn:
    if is_in_sync_handler():
        raise TypeError(self._explain())
    raise TypeError(f"{find_user_code()} uses {self._subject} as a value. Is an `await` missing?")


for _name in _UNSUPPORTED:
    setattr(PendingHandle, f"__{_name}__", _unsupported)


class PendingFuture(PendingResult, asyncio.Future[Any]):
    """A future that raises a helpful error if a synchronous handler calls ``result()`` too early.

    This class is used as a mixin.
    """

    def result(self) -> Any:
        if is_in_sync_handler() and not self.done():
            raise asyncio.InvalidStateError(
                f"{find_user_code()} calls `result()` before {self._subject} has completed, but "
                f"this method doesn't wait. {self._advice}"
            )
        return super().result()


def guard_gather(creator: FrameType) -> None:
    """Stops a synchronous handler from using an ``asyncio.gather`` future as if it were a value.

    ``creator`` is the stack frame that is constructing a future. If that future doesn't come from
    ``gather``, this does nothing.
    """
    if (future := gather_of(creator)) is not None:
        add_mixin(future, PendingFuture, PENDING_CLASS_NAME)
        pending = cast("PendingFuture", future)
        pending._subject = "`asyncio.gather`"
        pending._advice = "Write `sync.wait(asyncio.gather(...))`"


class _PendingCoroutine(PendingResult, Coroutine[Any, Any, Any]):
    def __init__(self, coroutine: Coroutine[Any, Any, Any], subject: str) -> None:
        self._coroutine = coroutine
        self._subject = subject

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


def guard_coroutine(coroutine: Coroutine[Any, Any, Any], subject: str) -> Coroutine[Any, Any, Any]:
    """Wraps a coroutine so that using it as a value raises an error in a synchronous handler.

    Anywhere else, the coroutine is returned unchanged.
    """
    return _PendingCoroutine(coroutine, subject) if is_in_sync_handler() else coroutine


def guarded(function: F) -> F:
    """Decorates an async function so that sync handlers can't mistake its coroutine for a value.

    See ``guard_coroutine``.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return guard_coroutine(function(*args, **kwargs), function.__qualname__)

    return cast("F", call)
