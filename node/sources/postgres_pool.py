"""The connections to a PostgreSQL database, which all of a node's subscriptions share.

One connection listens for notifications, and up to three more are opened on demand for queries.
Queries don't rely on session state, because a connection pooler may run each one in a different
session. This is the only module of the server that uses psycopg.
"""

import asyncio
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from perdure.core.task_set import TaskSet, cancel_and_wait
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.settings import revealed

if TYPE_CHECKING:  # an optional dependency, imported lazily
    from psycopg import AsyncConnection, Error

POSTGRES_REQUEST_MS = 10_000
# How long the database gets to confirm that it has cancelled a query.
POSTGRES_CANCEL_MS = 2_000
# Concurrent queries. One table can't use every connection, because it may be locked.
POSTGRES_QUERIES_MAX = 3
POSTGRES_QUERIES_PER_TABLE_MAX = 2
CHANNEL = "perdure_outbox"
"""The LISTEN/NOTIFY channel that announces new rows."""
_IS_READ_ONLY = "select current_setting('transaction_read_only')::boolean"
_READ_ONLY = "the server is read-only, but an outbox must be read from the primary"

# Connections are bound to an event loop, and each node has its own.
_Key = tuple[asyncio.AbstractEventLoop, tuple[tuple[str, str], ...]]
_pools: dict[_Key, "ConnectionPool"] = {}


class UnreadableValue(SourceUnavailable):
    """The database can't convert one of a row's values for the client."""


class MissingTable(SourceUnavailable):
    """The table doesn't exist."""


class _ReadOnly(SourceUnavailable):
    """The server doesn't accept writes."""


def read_secrets(properties: dict[str, str]) -> dict[str, str]:
    """Resolves ``env:`` and ``file:`` references, or raises ``SourceUnavailable``."""
    try:
        return revealed(properties)
    except ValueError as error:
        raise SourceUnavailable(f"invalid client settings: {error}") from error


class ConnectionPool:
    """Connections with the same properties, which stay open until their last user leaves."""

    def __init__(self, key: _Key) -> None:
        self._key = key
        self._users: list[asyncio.Event] = []
        self._idle: list[AsyncConnection[Any]] = []
        # Connections that were in use when this last increased aren't reused.
        self._generation = 0
        self._slots = asyncio.Semaphore(POSTGRES_QUERIES_MAX)
        self._table_slots = defaultdict[str, asyncio.Semaphore](
            lambda: asyncio.Semaphore(POSTGRES_QUERIES_PER_TABLE_MAX)
        )
        self._listener = TaskSet()  # at most one task
        # Set once the listener has connected, or has failed for the reason in ``_problem``.
        self._has_tried = asyncio.Event()
        self._problem = ""

    @staticmethod
    def join(properties: dict[str, str], news: asyncio.Event) -> "ConnectionPool":
        """Returns this node's pool for a database. It sets ``news`` on every notification."""
        key = asyncio.get_running_loop(), tuple(sorted(properties.items()))
        if key not in _pools:
            _pools[key] = ConnectionPool(key)
        _pools[key]._users.append(news)
        return _pools[key]

    async def leave(self, news: asyncio.Event) -> None:
        """Undoes ``join``. The caller must have no queries in progress."""
        self._users.remove(news)
        if not self._users:
            del _pools[self._key]
            await self._close_idle()
            await self._listener.aclose()

    async def listen(self) -> None:
        """Starts listening for notifications, unless the pool already does.

        Raises:
            SourceUnavailable: The database is unreachable or rejects the connection.
        """
        if not self._listener:
            self._has_tried.clear()
            self._listener.start(self._listen(), "source.postgres.listen")
        await self._has_tried.wait()
        self.check_listening()

    def check_listening(self) -> None:
        """Raises ``SourceUnavailable`` if notifications no longer arrive."""
        if self._problem:
            raise SourceUnavailable(self._problem)

    async def check_writable(self, table: str) -> None:
        """Disconnects and raises ``SourceUnavailable`` if the server has become read-only."""
        if await self.query(table, _IS_READ_ONLY, ()) == [(True,)]:
            await self._disconnect()
            raise _ReadOnly(_READ_ONLY)

    async def query(
        self, table: str, statement: str, values: tuple[object, ...]
    ) -> list[tuple[Any, ...]]:
        """Runs a statement on ``table`` as soon as a connection is free, and returns its rows.

        Raises:
            SourceUnavailable: The statement failed or timed out.
        """
        from psycopg.pq import TransactionStatus

        async with self._table_slots[table], self._slots:
            connection = self._idle.pop() if self._idle else await self._connect()
            generation = self._generation
            try:
                return await _execute_in_time(connection, statement, values)
            except _ReadOnly:
                await self._disconnect()
                raise
            finally:
                is_idle = connection.info.transaction_status == TransactionStatus.IDLE
                if is_idle and generation == self._generation:
                    self._idle.append(connection)
                else:
                    await connection.close()

    async def _connect(self) -> "AsyncConnection[Any]":
        """Connects to the first server that accepts writes, with the current password."""
        from psycopg import Error
        from psycopg.conninfo import conninfo_attempts_async

        properties = read_secrets(dict(self._key[1]))
        # libpq would rely on the server's greeting, of which PgBouncer sends an outdated copy.
        if properties.get("target_session_attrs") in ("read-write", "primary"):
            properties["target_session_attrs"] = "any"
        reasons: list[str] = []
        try:
            for attempt in await conninfo_attempts_async({**properties}):
                try:
                    return await _connect_writable(attempt)
                except SourceUnavailable as error:
                    reasons.append(str(error))
        except (Error, UnicodeError) as error:  # the latter is for a malformed host name
            reasons.append(_text(error) if isinstance(error, Error) else str(error))
        raise SourceUnavailable(f"the database can't be reached: {'; '.join(reasons)}")

    async def _disconnect(self) -> None:
        """Gives up all connections, so that their replacements look for the primary again."""
        self._generation += 1
        if self._has_tried.is_set() and not self._problem:  # otherwise, it isn't connected
            self._problem = _READ_ONLY
            self._listener.cancel()
        await self._close_idle()

    async def _listen(self) -> None:
        """Wakes the users on each notification, until the connection is lost."""
        from psycopg import Error

        problem, connection = "the connection to the database was lost", None
        try:
            connection = await self._connect()
            await _execute(connection, f"listen {CHANNEL}", ())
            self._problem = ""
            self._has_tried.set()
            with suppress(Error):
                async for _ in connection.notifies():
                    self._wake_users()
        except SourceUnavailable as error:
            problem = str(error)
        finally:
            self._problem = problem
            self._has_tried.set()
            self._wake_users()
            if connection is not None:
                await connection.close()
            await self._close_idle()  # they have probably been lost too

    def _wake_users(self) -> None:
        for news in self._users:
            news.set()

    async def _close_idle(self) -> None:
        while self._idle:
            await self._idle.pop().close()


async def _connect_writable(properties: dict[str, Any]) -> "AsyncConnection[Any]":
    """Connects to a single server. Raises ``SourceUnavailable`` unless it accepts writes."""
    from psycopg import AsyncConnection, Error

    try:
        connection = await AsyncConnection.connect(
            autocommit=True,
            prepare_threshold=None,
            client_encoding="utf8",
            connect_timeout=POSTGRES_REQUEST_MS // 1000,
            **properties,
        )
    except Error as error:
        raise SourceUnavailable(_text(error)) from error
    address = ":".join(filter(None, (connection.info.host, properties.get("port"))))
    try:
        if await _execute_in_time(connection, _IS_READ_ONLY, ()) == [(True,)]:
            raise _ReadOnly(_READ_ONLY)
    except SourceUnavailable as error:
        await connection.close()
        raise SourceUnavailable(f"{address}: {error}") from error
    return connection


async def _execute_in_time(
    connection: "AsyncConnection[Any]", statement: str, values: tuple[object, ...]
) -> list[tuple[Any, ...]]:
    """Runs a statement with a timeout, and closes the connection if it can't be reused."""
    from psycopg.pq import TransactionStatus

    query = asyncio.create_task(_execute(connection, statement, values))
    is_reusable = False
    try:
        await asyncio.wait((query,), timeout=POSTGRES_REQUEST_MS / 1000)
        if not query.done():
            raise SourceUnavailable("the database query timed out")
        is_reusable = connection.info.transaction_status == TransactionStatus.IDLE
        return query.result()
    finally:
        if not is_reusable:
            await _discard(connection, query)


async def _discard(connection: "AsyncConnection[Any]", query: asyncio.Task[Any]) -> None:
    """Cancels a query and closes its connection, where a late cancellation could hit another."""
    try:
        query.cancel()
        await asyncio.wait((query,), timeout=POSTGRES_CANCEL_MS / 1000)
    finally:
        await cancel_and_wait(query)  # psycopg would keep waiting for an unresponsive database
        await connection.close()


async def _execute(
    connection: "AsyncConnection[Any]", statement: str, values: tuple[object, ...]
) -> list[tuple[Any, ...]]:
    from psycopg import DataError, Error
    from psycopg.errors import ReadOnlySqlTransaction, UndefinedTable

    try:
        cursor = await connection.execute(statement.encode(), values)
        return await cursor.fetchall() if cursor.description is not None else []
    except Error as error:
        if isinstance(error, DataError):
            raise UnreadableValue(_text(error)) from error
        if isinstance(error, ReadOnlySqlTransaction):
            raise _ReadOnly(_READ_ONLY) from error
        kind = MissingTable if isinstance(error, UndefinedTable) else SourceUnavailable
        raise kind(f"the database query failed: {_text(error)}") from error


def _text(error: "Error") -> str:
    """Returns a database error's message on one line, without the quoted SQL statement."""
    text = error.diag.message_primary or str(error)
    return " ".join(text.split()) or type(error).__name__
