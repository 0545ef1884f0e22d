"""The adapter for SQLAlchemy sessions and connections."""

from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.orm import Session

from perdure.sdk.steps.once.cursors import checked_class
from perdure.sdk.steps.once.database import TABLE, Database, Refused, Result
from perdure.sdk.steps.once.guard import CONTROLS, current_guard
from perdure.sdk.steps.once.sqlalchemy_sessions import execute, find_bind, unscoped
from perdure.sdk.steps.once.sqlite import begin_writing
from perdure.sdk.steps.once.statements import to_text

_AUTOCOMMIT = (
    "its connection is in autocommit mode, so it has no transaction. Give `once` an engine with "
    'another isolation level, such as `engine.execution_options(isolation_level="SERIALIZABLE")`'
)
_SEVERAL_BINDS = (
    "its session isn't bound to a default database. Pass the engine that the step writes to as "
    "the session's `bind`"
)


class SqlAlchemyDatabase(Database):
    """Manages a ``once`` step's transaction on a SQLAlchemy ``Session`` or ``Connection``."""

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self.arguments = (opened,)
        self._opened = unscoped(opened)
        self._owner = self._opened  # the synchronous session or connection
        self._transaction: Any = None
        self._driver: Any = None
        self._is_committing = False

    def begin(self) -> None:
        owner = self._owner
        if not owner.in_transaction():
            owner.begin()
        self.connection = owner
        if isinstance(owner, Session):
            self.connection = owner.connection(bind_arguments={"bind": self._find_bind()})
        pooled = self.connection.connection
        self._transaction = self.connection.get_transaction()
        self.claim(pooled.dbapi_connection)
        self._driver = pooled.driver_connection
        name = self.connection.dialect.name
        self.dialect = "mysql" if name == "mariadb" else name
        if self.is_step and self._is_autocommit(pooled.dbapi_connection):
            raise Refused(self.name, _AUTOCOMMIT)
        if self.is_step and self.dialect == "sqlite":
            begin_writing(self, self._driver)

    def execute(self, statement: str, *values: Any) -> Result:
        return execute(self.connection, statement, values)

    def is_open(self) -> bool:
        if not self._transaction.is_active or self.connection.invalidated:
            return False
        return self.dialect != "sqlite" or bool(self._driver.in_transaction)

    def needs_connection(self) -> bool:
        return bool(self._transaction.is_active)

    def flush(self, id: str, name: str) -> None:
        if isinstance(self._owner, Session):
            self._owner.flush()

    def commit(self) -> None:
        self._is_committing = True
        self._owner.commit()
        if self._has_outer_transaction():
            self.connection.commit()
        self._is_committing = False

    def end(self) -> None:
        if self._claimed is not None:
            if self._is_committing and not (self.connection.closed or self.connection.invalidated):
                # SQLAlchemy assumes that a failed commit has ended the transaction.
                self.connection.connection.rollback()
            self._owner.rollback()
            if self._has_outer_transaction():
                self.connection.rollback()

    def _has_outer_transaction(self) -> bool:
        """Returns whether the transaction on the step's underlying connection is still open.

        If a session has joined an existing transaction, committing the session leaves that
        transaction open. The result is always False if the step wasn't called by a handler.
        """
        return self.is_step and bool(self._transaction.is_active)

    def _find_bind(self) -> Any:
        if (bind := find_bind(self._owner, TABLE)) is None:
            raise Refused(self.name, _SEVERAL_BINDS)
        return bind

    def _is_autocommit(self, connection: Any) -> bool:
        if self.dialect == "sqlite":
            # An explicit BEGIN works in every mode, so test whether the driver's rollback ends it.
            if self._driver.in_transaction:
                return False
            self.execute("begin")
            self.connection.dialect.do_rollback(self.connection.connection)
            if not self._driver.in_transaction:
                return False
            self.execute("rollback")
            return True
        if hasattr(self._driver, "get_autocommit"):
            return bool(self._driver.get_autocommit())
        return getattr(connection, "autocommit", False) in (True, 1)


class AsyncSqlAlchemyDatabase(SqlAlchemyDatabase):
    """Manages a ``once`` step's transaction on an ``AsyncSession`` or ``AsyncConnection``."""

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self._owner = getattr(self._opened, "sync_session", None) or self._opened.sync_connection

    async def run(self, method: Callable[..., Any], *arguments: Any) -> Any:
        return await self._opened.run_sync(lambda _: method(*arguments))


def find_class(opened: Any, is_async: bool) -> type[Database] | None:
    opened = unscoped(opened)
    if is_async:
        return AsyncSqlAlchemyDatabase if hasattr(opened, "run_sync") else None
    return SqlAlchemyDatabase if isinstance(opened, Session | sa.Connection) else None


def enter(session: Any) -> Any:
    return session


def define_table(metadata: Any, index: str, schema: str | None) -> Any:
    """Defines the ``perdure_steps`` table in ``metadata``, and returns the table.

    The definition matches the one used by ``create_step_table``. An existing definition is reused.
    """
    from sqlalchemy.dialects.mysql import LONGBLOB  # importing a dialect is slow

    schema = schema or metadata.schema
    if (known := metadata.tables.get(f"{schema}.{TABLE}" if schema else TABLE)) is not None:
        return known
    binary = sa.LargeBinary().with_variant(LONGBLOB(), "mysql", "mariadb")
    now = sa.text("current_timestamp")
    return sa.Table(
        TABLE,
        metadata,
        sa.Column("id", sa.String(200), primary_key=True),
        sa.Column("name", sa.Text, nullable=False),
        sa.Column("result", binary),
        sa.Column("created_at", sa.TIMESTAMP, nullable=False, server_default=now),
        sa.Index(index, "created_at"),
        schema=schema,
        mysql_engine="InnoDB",
        mariadb_engine="InnoDB",
    )


def _on_statement(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
    guard = current_guard()
    if guard is None:
        return
    if connection is guard.database.connection:
        guard.check(statement)
    else:
        dialect = connection.dialect.name.replace("mariadb", "mysql")
        place = f"another connection (database {connection.engine.url.database!r})"
        guard.check_other(statement, dialect, place)


def _on_commit(connection: Any, *_: Any) -> None:
    guard = current_guard()
    if guard is not None and connection is guard.database.connection:
        # After an error here, SQLAlchemy returns the connection to its pool without a rollback.
        connection.connection.rollback()
        guard.refuse(CONTROLS.format("calls `commit()`"))


def _on_checkout(_connection: Any, record: Any, _proxy: Any) -> None:
    """Watches another psycopg or psycopg2 connection for COPY, which bypasses SQLAlchemy."""
    driver = record.driver_connection
    if current_guard() is not None and hasattr(driver, "cursor_factory"):
        record.info[__name__] = driver.cursor_factory
        base = driver.cursor_factory or driver.cursor().__class__  # psycopg2's default is None
        driver.cursor_factory = checked_class(base, _on_driver_statement)


def _on_checkin(connection: Any, record: Any) -> None:
    if connection is not None and __name__ in record.info:
        record.driver_connection.cursor_factory = record.info.pop(__name__)


def _on_driver_statement(cursor: Any, sql: Any) -> None:
    if (guard := current_guard()) is not None:
        place = f"another connection (database {cursor.connection.info.dbname!r})"
        guard.check_other(to_text(sql, cursor.connection), "postgresql", place)


# These apply to all engines, because a step may write through any of them.
event.listen(sa.engine.Engine, "before_cursor_execute", _on_statement)
event.listen(sa.engine.Engine, "commit", _on_commit)
event.listen(sa.pool.Pool, "checkout", _on_checkout)
event.listen(sa.pool.Pool, "checkin", _on_checkin)
