"""The adapter for ``sqlite3`` connections."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

from perdure.sdk.steps.once.database import Database, Refused, Result, fill
from perdure.sdk.steps.once.guard import CONTROLS, Guard
from perdure.sdk.steps.once.proxies import unwrap

_LEGACY_CONTROL = -1  # sqlite3.LEGACY_TRANSACTION_CONTROL, from Python 3.12 on


class SqliteDatabase(Database):
    """Manages a ``once`` step's transaction on a ``sqlite3.Connection``.

    The connection may be in any transaction mode.
    """

    dialect = "sqlite"

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self.arguments = (opened,)
        self.connection = unwrap(opened, "set_authorizer")
        self._modes: dict[str, Any] = {}

    def begin(self) -> None:
        connection = self.connection
        self.claim(connection)
        # In this mode, a write after a rollback begins a transaction instead of committing.
        for name, value in (("autocommit", _LEGACY_CONTROL), ("isolation_level", "IMMEDIATE")):
            if hasattr(connection, name):
                self._modes[name] = getattr(connection, name)
                setattr(connection, name, value)
        begin_writing(self, connection)

    def execute(self, statement: str, *values: Any) -> Result:
        cursor = self.connection.cursor()
        cursor.row_factory = None
        rows = cursor.execute(fill(statement, "?", values), values).fetchall()
        return Result(rows, cursor.rowcount)

    @contextmanager
    def watch(self, guard: Guard) -> Iterator[None]:
        self.connection.set_authorizer(partial(_authorize, guard))
        try:
            yield
        finally:
            with suppress(sqlite3.ProgrammingError):  # the function has closed the connection
                self.connection.set_authorizer(None)

    def is_open(self) -> bool:
        return bool(self.connection.in_transaction)

    def commit(self) -> None:
        self.connection.commit()

    def end(self) -> None:
        if self._claimed is not None:
            self.connection.rollback()
            for name, value in reversed(self._modes.items()):
                setattr(self.connection, name, value)


def find_class(opened: Any, is_async: bool) -> type[Database] | None:
    return SqliteDatabase if isinstance(opened, sqlite3.Connection) and not is_async else None


def enter(connection: Any) -> Any:
    # The connection behind Werkzeug's `LocalProxy` belongs to its context, which will reuse it.
    return connection if hasattr(connection, "_get_current_object") else closing(connection)


def begin_writing(database: Database, connection: Any) -> None:
    """Begins a SQLite write transaction, unless the connection is already in a transaction.

    This works with any library's adapter. The write lock is acquired immediately, because a
    transaction that reads first may fail at its first write.

    Raises:
        Refused: A step's database has ``journal_mode = off``, so it can't roll back.
    """
    if not connection.in_transaction:
        database.execute("begin immediate")
    if database.is_step and database.execute("pragma journal_mode").rows[0][0] in ("off", b"off"):
        raise Refused(
            database.name, "SQLite can't roll back with `journal_mode = off`. Choose another mode"
        )


def _authorize(guard: Guard, action: int, keyword: str | None, *_: object) -> int:
    try:
        guard.check_open()
        if action == sqlite3.SQLITE_TRANSACTION and keyword != "ROLLBACK":
            guard.refuse(
                CONTROLS.format(
                    f"runs {keyword}, either directly or through `with connection` or "
                    "`executescript`"
                )
            )
    except Refused:
        return sqlite3.SQLITE_DENY
    return sqlite3.SQLITE_OK
