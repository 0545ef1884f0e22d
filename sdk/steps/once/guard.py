"""Protects a ``once`` step's transaction by checking each SQL statement in advance.

Checking at the end of the step would be too late, because a ``COMMIT`` or a write to another
database can't be rolled back. The guard is meant to catch mistakes, and is not a sandbox.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from traceback import walk_stack
from typing import NoReturn

from perdure.sdk.steps.once import statements
from perdure.sdk.steps.once.database import Database, Refused

CONTROLS = (
    "its function {}. perdure begins the transaction, and commits it when the function returns. "
    "Remove that call, and use a savepoint for a nested transaction"
)
ELSEWHERE = (
    "it writes to {}, which is outside its transaction. Make `once` open the database that the "
    "function writes to, or move that write to a step of its own"
)
_IMPLICIT = "it runs {}, which commits implicitly in MySQL and MariaDB. Move that to a plain step"
_ENDED = (
    "its transaction was rolled back, closed or aborted by an error, but the function continued. "
    "Raise an exception to roll back, and use a savepoint around a statement whose error you catch"
)
_FIND_ENGINE = (
    "select engine from information_schema.tables join information_schema.engines using (engine) "
    "where table_schema = {} and table_name = {{}} and transactions <> 'YES'"
)
# The libraries enforce some rules themselves, but have no exception classes for them.
_CONTROL_MESSAGES = (
    "Explicit commit() forbidden",
    "Explicit rollback() forbidden",
    "can't change 'autocommit' now",
    "A transaction is already begun",
    "has already initialized a SQLAlchemy Transaction",
    "This is forbidden when an 'atomic' block is active",
    "A durable atomic block cannot be nested",
)
_ENDED_MESSAGES = (
    "current transaction is aborted",
    "Can't operate on closed transaction",
    "transaction has been rolled back due to a previous exception",
    "This Connection is closed",
    "Cannot operate on a closed database",
    "Cannot open a new connection in an atomic block",
)
_ABORTED = "25P02"  # matched by SQLSTATE, because PostgreSQL may translate the message
# Log handlers and Django's cache often use a second database, and may safely repeat a write.
_REPEATABLE_MODULES = ("logging", "django.core.cache.backends.db")

_current: ContextVar["Guard | None"] = ContextVar("once_guard", default=None)


class TransactionLost(Refused):
    """Raised when the transaction ends while the step's function is still running.

    The cause may be transient, such as a database deadlock, so the step is retried a few times
    before the invocation is paused.
    """


class Guard:
    """Rejects SQL statements that would end or bypass a step's transaction.

    The guard remembers a rejection, so the transaction is rolled back even if the step catches the
    error.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.is_active = False
        self._refusal: Refused | None = None
        self._checked_tables = set[tuple[str | None, str]]()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Checks all SQL run in the block, then verifies that the transaction is still open."""
        _install_hooks()
        token, self.is_active = _current.set(self), True
        try:
            with self.database.watch(self):
                yield
                self.check_open()
        except Exception as error:  # bulkhead: re-raised, or replaced with a clearer error
            refusal = self._refusal or self._explain(error)
            if refusal is None or refusal is error:
                raise
            raise refusal from error
        finally:
            self.is_active = False  # tasks started by the function still see this guard
            _current.reset(token)
        if self._refusal is not None:
            raise self._refusal

    def check(self, sql: str) -> None:
        """Raises ``Refused`` if ``sql`` isn't safe to run in the step's transaction."""
        self.check_open()
        dialect = self.database.dialect
        for statement in statements.split(sql, dialect):
            if keyword := statements.find_control(statement, ""):
                self.refuse(CONTROLS.format(f"runs {keyword}"))
            if keyword := statements.find_control(statement, dialect):
                self.refuse(_IMPLICIT.format(keyword))
            if dialect == "mysql" and (target := statements.find_target(statement)):
                self._check_engine(*target)

    def check_other(self, sql: str, dialect: str, place: str) -> None:
        """Checks SQL that runs on a connection other than the step's own.

        Raises ``Refused`` if the SQL writes data. Writes by log handlers and Django's cache are
        exempt. ``place`` describes the other connection for the error message.
        """
        if any(map(statements.is_write, statements.split(sql, dialect))) and not is_repeatable():
            self.check_open()
            self.refuse(ELSEWHERE.format(place))

    def check_open(self) -> None:
        if not self.database.is_open():
            self.refuse_lost()

    def refuse(self, reason: str) -> NoReturn:
        self._refusal = self._refusal or Refused(self.database.name, reason)
        raise self._refusal

    def refuse_lost(self) -> NoReturn:
        self._refusal = self._refusal or TransactionLost(self.database.name, _ENDED)
        raise self._refusal

    def _check_engine(self, schema: str | None, table: str) -> None:
        if (schema, table) in self._checked_tables:
            return
        self._checked_tables.add((schema, table))
        query = _FIND_ENGINE.format("{}" if schema else "database()")
        for (engine,) in self.database.execute(query, *filter(None, (schema, table))).rows:
            self.refuse(
                f"the table {table} uses {engine}, which has no transactions. Convert it with "
                f"`alter table {table} engine = InnoDB`"
            )

    def _explain(self, error: Exception) -> Refused | None:
        """Translates a database library's error into a clearer ``Refused`` error.

        This covers two mistakes in a step: controlling the transaction directly, and using a
        transaction that has ended. Returns None for any other error.
        """
        original = getattr(error, "orig", None) or error.__cause__ or error
        text = " ".join(str(each) for each in error.args[:1] if isinstance(each, str))
        if any(each in text for each in _CONTROL_MESSAGES):
            reason = CONTROLS.format("begins, commits or rolls back a transaction")
            return Refused(self.database.name, reason)
        state = getattr(original, "sqlstate", None) or getattr(original, "pgcode", None)
        is_aborted = state == _ABORTED or f"'{_ABORTED}'" in text
        is_rollback = (type(error).__module__, type(error).__name__) == ("psycopg", "Rollback")
        if is_aborted or is_rollback or any(each in text for each in _ENDED_MESSAGES):
            return TransactionLost(self.database.name, _ENDED)
        return None


def current_guard() -> Guard | None:
    """Returns the guard of the current ``once`` step, or None outside such a step."""
    guard = _current.get()
    return guard if guard is not None and guard.is_active else None


def is_repeatable() -> bool:
    """Returns whether the current statement comes from a log handler or Django's cache.

    Their writes are safe to repeat, so they are allowed outside the step's transaction.
    """
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe()))
    return any(each in _REPEATABLE_MODULES for each in modules)


def _install_hooks() -> None:
    """Installs the guard's hooks in SQLAlchemy and Django, if those libraries are imported.

    A step may open its transaction with one library and write through another. The hooks let the
    guard catch such writes.
    """
    if "sqlalchemy.engine" in sys.modules:
        import_module("perdure.sdk.steps.once.sqlalchemy")
    if "django.db" in sys.modules:
        import_module("perdure.sdk.steps.once.django").install_hooks()
