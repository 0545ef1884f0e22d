"""Opens the connection for a ``once`` step, and selects the matching adapter.

Synchronous and async libraries share the same coroutines. With a synchronous library, the
coroutines never suspend, so the ``run_blocking`` function can run them without an event loop.
"""

import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from importlib import import_module
from typing import Any, NamedTuple, NoReturn, TypeVar

from perdure.sdk.steps.once.database import Database, Refused
from perdure.sdk.steps.once.guard import ELSEWHERE, current_guard
from perdure.sdk.steps.once.proxies import find_library

T = TypeVar("T")
Connect = Callable[[], Any]
"""The type of a step's ``once`` option: a function that opens a session or connection."""

_ADAPTERS = {
    "sqlalchemy": "perdure.sdk.steps.once.sqlalchemy",
    "psycopg": "perdure.sdk.steps.once.psycopg",
    "sqlite3": "perdure.sdk.steps.once.sqlite",
    "django": "perdure.sdk.steps.once.django",
}
_SUPPORTED = (
    f"only {', '.join(_ADAPTERS)} are supported. Return a session or connection, or "
    "`transaction.atomic()` without entering it. Use other drivers through SQLAlchemy"
)
_NEEDS_SYNC = "a synchronous function needs a synchronous session or connection"
_NEEDS_ASYNC = "an async function needs an async session or connection"
_log = logging.getLogger("perdure.handlers")


class WrongConnection(Refused, TypeError):
    """Raised when the ``once`` function doesn't return a connection that the step can use."""


class Opener(NamedTuple):
    """Opens database connections by calling the function given as a step's ``once`` option."""

    connect: Connect
    # The name of the step.
    name: str
    is_async: bool
    # True if a handler called the step. See ``Database``.
    is_step: bool = False

    async def use(self, work: Callable[[Database], Awaitable[T]]) -> T:
        """Opens a connection and returns the result of ``work(adapter)``.

        The user's context manager closes the connection afterwards, but can't suppress an error
        from ``work`` or replace a ``Refused`` error. If ``work`` succeeded and a handler called the
        step, an error during closing is only logged.
        """
        results, errors = list[T](), list[BaseException]()
        try:
            async with AsyncExitStack() as stack:
                database = await self._open(stack)
                try:
                    results.append(await work(database))
                except BaseException as error:  # bulkhead: re-raised below
                    errors.append(error)
                    raise
        except Exception as error:  # bulkhead: closing runs the user's code
            if results and self.is_step:
                _log.error("step %s couldn't close its connection", self.name, exc_info=error)
            elif not (errors and isinstance(errors[0], Refused)):
                errors.clear()  # breaks a reference cycle through the traceback
                raise
        if errors:
            raise errors.pop()
        return results[0]

    async def _open(self, stack: AsyncExitStack) -> Database:
        made = self.connect()
        if self.is_async:
            if not _is_async_context(made) and inspect.isawaitable(made):
                made = await made
            if not _is_async_context(made):
                self._refuse(made, _SUPPORTED if _find_adapter(made) is None else _NEEDS_ASYNC)
            opened = await stack.enter_async_context(made)
        else:
            if not _is_sync_context(made):
                is_async = _is_async_context(made) or inspect.isawaitable(made)
                self._refuse(made, _NEEDS_SYNC if is_async else _SUPPORTED)
            adapter = _find_adapter(made)
            opened = stack.enter_context(made if adapter is None else adapter.enter(made))
        adapter = _find_adapter(opened)
        kind = adapter.find_class(opened, self.is_async) if adapter is not None else None
        if kind is None:
            if adapter is not None and adapter.find_class(opened, not self.is_async):
                self._refuse(opened, _NEEDS_ASYNC if self.is_async else _NEEDS_SYNC)
            self._refuse(opened, _SUPPORTED)
        database: Database = kind(opened, self.name, self.is_step)
        outer = current_guard()
        if outer is not None and not (outer.database.can_nest and database.can_nest):
            outer.refuse(ELSEWHERE.format(f"the connection of step {self.name}"))
        return database

    def _refuse(self, made: Any, reason: str) -> NoReturn:
        if inspect.iscoroutine(made):
            made.close()
        raise WrongConnection(self.name, f"its `once` function returned {made!r}, but {reason}")


async def transact(database: Database, work: Callable[[], Awaitable[T]], *, commit: bool) -> T:
    """Runs ``work`` in a transaction and returns the result.

    Commits if ``work`` succeeds and ``commit`` is true, and otherwise rolls back. Either way, the
    step's reservation of the connection is released.
    """
    try:
        await database.run(database.begin)
        if "django.test.utils" in sys.modules:
            await import_module("perdure.sdk.steps.django_tests").check_once_database(database)
        result = await work()
        if commit:
            await database.run(database.commit)
    except BaseException:  # bulkhead: re-raised after the rollback
        with suppress(Exception):  # a broken connection rolls back automatically
            await database.run(database.end)
        raise
    else:
        await database.run(database.end)
        return result
    finally:
        database.release()


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine without an event loop, and returns the result.

    Raises ``TypeError`` if the coroutine suspends.
    """
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    work.close()
    raise TypeError(_NEEDS_SYNC)


def run_like(connect: Connect, name: str, work: Callable[[Opener], Coroutine[Any, Any, T]]) -> Any:
    """Calls ``work`` with an ``Opener``, synchronously or asynchronously to match ``connect``.

    If ``connect`` opens a synchronous connection, this blocks and returns the result. Otherwise it
    returns a coroutine for the caller to await.
    """
    first = [connect()]
    is_async = not _is_sync_context(first[0]) and (
        _is_async_context(first[0]) or inspect.isawaitable(first[0])
    )
    running = work(Opener(lambda: first.pop() if first else connect(), name, is_async))
    return running if is_async else run_blocking(running)


def _find_adapter(made: Any) -> Any:
    """Returns the adapter module for the database library that created ``made``.

    Returns None if that library isn't supported.
    """
    library = find_library(made, _ADAPTERS)
    return import_module(_ADAPTERS[library]) if library is not None else None


def _is_sync_context(made: Any) -> bool:
    # A proxy may define both kinds of methods, whatever it wraps.
    return hasattr(made.__class__, "__enter__")


def _is_async_context(made: Any) -> bool:
    return hasattr(made.__class__, "__aenter__")
