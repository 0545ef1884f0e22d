"""The adapter for psycopg 3 connections."""

from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import cache
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from perdure.sdk.steps.once.database import Database, Result, fill, resolve
from perdure.sdk.steps.once.guard import Guard
from perdure.sdk.steps.once.proxies import unwrap
from perdure.sdk.steps.once.statements import to_text

_ENDED = (TransactionStatus.IDLE, TransactionStatus.UNKNOWN)
_guards: dict[Any, Guard] = {}  # by connection


class PsycopgDatabase(Database):
    """Manages a ``once`` step's transaction on a psycopg ``Connection`` or ``AsyncConnection``."""

    dialect = "postgresql"

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self.arguments = (opened,)
        self.connection = unwrap(opened, "fileno")
        self._block = AsyncExitStack()

    async def begin(self) -> None:
        self.claim(self.connection)
        # If the opener has already run a statement, this creates just a savepoint.
        await _enter(self._block, self.connection.transaction())

    async def execute(self, statement: str, *values: Any) -> Result:
        connection = self.connection
        is_async = isinstance(connection, psycopg.AsyncConnection)
        # Use the default cursor class, because the user's may have a different placeholder style.
        kind = psycopg.AsyncCursor if is_async else psycopg.Cursor
        cursor = kind(connection, row_factory=tuple_row)
        async with AsyncExitStack() as stack:
            if connection.pgconn.pipeline_status:  # exiting a nested pipeline waits for results
                await _enter(stack, connection.pipeline())
            # PgBouncer may not support prepared statements.
            query = fill(statement, "%s", values)
            await resolve(cursor.execute(query, values or None, prepare=False))
        rows = await resolve(cursor.fetchall()) if cursor.description else []
        return Result(rows, cursor.rowcount)

    @contextmanager
    def watch(self, guard: Guard) -> Iterator[None]:
        connection, factory = self.connection, self.connection.cursor_factory
        _guards[connection], connection.cursor_factory = guard, _guarded(factory)
        try:
            yield
        finally:
            connection.cursor_factory = factory
            del _guards[connection]

    def is_open(self) -> bool:
        return self.connection.pgconn.transaction_status not in _ENDED

    async def commit(self) -> None:
        await self._block.aclose()
        await self._end_outer("commit")

    async def end(self) -> None:
        if self._claimed is not None:
            try:
                await self._block.__aexit__(psycopg.Rollback, psycopg.Rollback(), None)
            finally:
                await self._end_outer("rollback")

    async def _end_outer(self, verb: str) -> None:
        """Ends any transaction that the user's code began while opening the connection.

        ``verb`` is either ``"commit"`` or ``"rollback"``.
        """
        if self.connection.pgconn.transaction_status == TransactionStatus.IDLE:
            return
        try:
            await resolve(getattr(self.connection, verb)())
        except psycopg.ProgrammingError as error:
            if error.sqlstate is not None:
                raise
            if self.is_step:  # the opener is in a `transaction()` block, which may never commit
                await self.execute(verb)


def find_class(opened: Any, is_async: bool) -> type[Database] | None:
    kind = psycopg.AsyncConnection if is_async else psycopg.Connection
    return PsycopgDatabase if isinstance(opened, kind) else None


def enter(connection: Any) -> Any:
    return connection


async def _enter(stack: AsyncExitStack, context: Any) -> None:
    if hasattr(context, "__aenter__"):
        await stack.enter_async_context(context)
    else:
        stack.enter_context(context)


@cache
def _guarded(factory: Any) -> Any:
    """Returns a cursor subclass that checks each statement before executing it.

    ``execute`` and ``executemany`` pass the statement to the connection's ``Guard``, if any.
    """

    class GuardedCursor(factory):  # type: ignore[misc]
        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            _check(self.connection, query)
            return super().execute(query, *args, **kwargs)

        def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            _check(self.connection, query)
            return super().executemany(query, *args, **kwargs)

    return GuardedCursor


def _check(connection: Any, query: Any) -> None:
    if (guard := _guards.get(connection)) is not None:
        guard.check(to_text(query, connection))
