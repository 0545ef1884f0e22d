"""The interfaces between an outbox and a database library."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol


class SyncDatabase(Protocol):
    """A synchronous session or connection. Engines and pools don't match."""

    def commit(self) -> None: ...


class AsyncDatabase(Protocol):
    """An asynchronous session or connection."""

    def commit(self) -> Awaitable[None]: ...


class Connection(Protocol):
    """Runs statements in the caller's transaction. Only an async driver ever suspends."""

    dialect: str

    async def is_autocommit(self) -> bool:
        """Returns whether a statement would be committed immediately."""

    async def execute(self, statement: str, *values: Any) -> list[Any]:
        """Runs a statement with ``{}`` placeholders for ``values``, and returns its rows."""


Work = Callable[[Connection], Coroutine[Any, Any, None]]


def find_sqlstate(error: BaseException) -> str | None:
    """Returns the PostgreSQL error code of a driver's exception, if it has one."""
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def wrong_connection(db: object) -> TypeError:
    return TypeError(
        "an outbox needs the SQLAlchemy session or connection, or the psycopg 3 connection, that "
        f"holds your transaction, but got {db.__class__.__module__}.{db.__class__.__qualname__}"
    )
