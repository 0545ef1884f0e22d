"""Gives each attempt of a step its own Django database connections during Django tests.

A test's data is often visible only to the test's connection, for example because ``TestCase`` never
commits. In that case, the step's Django connection *borrows* the test's underlying driver
connection.

On a borrowed connection, a step's transaction is really a savepoint, and only one step can be in a
transaction at a time. Django still considers the step to be in autocommit mode, so ``on_commit``
and ``once`` behave as they do in production.
"""

import gc
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import cache, partial
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from perdure.sdk.steps.current_step import find_starter, running_step
from perdure.sdk.steps.django_tests import is_django_test, refuse
from perdure.sdk.steps.step_attempt import StepAttempt

WAIT_S = 20.0
"""How long a query waits for another step's transaction before it is treated as a deadlock."""
_SAVEPOINT = "perdure_step"

_opened = WeakSet[Any]()  # connections opened outside steps
_by_attempt = WeakKeyDictionary[StepAttempt, dict[tuple[int, str], Any]]()  # by thread and alias
_lock = threading.RLock()


def isolate_in_test(attempt: StepAttempt) -> None:
    """Gives a step's attempt its own database connections, if a Django test is running."""
    if is_django_test():
        install()
        attempt.on_close = release_connections


@cache
def install() -> None:
    """Patches ``django.db.connections`` so that steps get separate connections."""
    # The test has already connected, and Django can't list the connections of another thread.
    gc.unfreeze()  # frozen objects aren't listed
    _opened.update(each for each in gc.get_objects() if BaseDatabaseWrapper in type(each).__mro__)
    connection_created.connect(_note_connection)
    connections._connections = _Storage(connections._connections)


class _Storage:
    """A proxy for the thread-local storage behind ``django.db.connections``.

    Each attribute is the connection for one database alias. Inside a step, lookups return a
    connection that is private to the attempt and thread. Elsewhere, they go to Django's storage.
    """

    def __init__(self, local: Any) -> None:
        vars(self)["_local"] = local

    def __getattr__(self, alias: str) -> Any:
        attempt = _find_attempt()
        if attempt is None or alias not in connections.settings:
            return getattr(self._local, alias)
        with _lock:
            own, key = _connections_of(attempt), (threading.get_ident(), alias)
            if key not in own:
                own[key] = _create_connection(alias)
            return own[key]

    def __setattr__(self, alias: str, connection: Any) -> None:
        if (attempt := _find_attempt()) is None:
            setattr(self._local, alias, connection)
        else:
            _connections_of(attempt)[threading.get_ident(), alias] = connection

    def __delattr__(self, alias: str) -> None:
        if (attempt := _find_attempt()) is None:
            delattr(self._local, alias)
        else:
            _connections_of(attempt).pop((threading.get_ident(), alias), None)


class _StepConnection:
    """A mixin that adapts Django's ``DatabaseWrapper`` for steps under test.

    If the test isn't allowed to access the database, the step fails the test instead of being
    retried.
    """

    def ensure_connection(self: Any) -> None:
        _check_attempt()
        try:
            super().ensure_connection()  # type: ignore[misc]
        except (RuntimeError, AssertionError) as error:  # from pytest-django and from Django
            refuse(str(error))

    def close_if_unusable_or_obsolete(self: Any) -> None:
        if _is_left_running():
            self.release()
        else:
            super().close_if_unusable_or_obsolete()  # type: ignore[misc]

    def release(self: Any) -> None:
        """Closes the connection, bypassing Django's thread-ownership and async-safety checks."""
        self._close()
        self.connection = None


class _BorrowingConnection(_StepConnection):
    """A step's connection that can see the test's uncommitted data.

    ``lender`` is the test's own Django connection. Both use the same underlying driver connection,
    on which the step's transactions run as savepoints.
    """

    is_borrowing = True
    lender: Any
    savepoint_lock: Any  # `release_connections` may roll back while the step's thread is running
    has_savepoint = False

    def connect(self: Any) -> None:
        self.connection = self.lender.connection
        self.autocommit = self.settings_dict["AUTOCOMMIT"]
        self.in_atomic_block = self.needs_rollback = self.closed_in_transaction = False
        for stack in (self.savepoint_ids, self.atomic_blocks, self.run_on_commit):
            stack.clear()

    def create_cursor(self: Any, name: str | None = None) -> Any:
        return self.lender.create_cursor(name)

    def run_statement(self: Any, execute: Callable[..., Any], *arguments: Any) -> Any:
        if not self.has_savepoint:
            self._begin()
        with self.savepoint_lock:
            self._check_savepoint()
            if not self.autocommit:
                return execute(*arguments)
            try:
                result = execute(*arguments)
            except BaseException:
                self._rollback()  # otherwise PostgreSQL would abort the test's transaction
                raise
            self._commit()
            return result

    def _check_savepoint(self) -> None:
        """Prevents a step's function from committing after the attempt has ended.

        If the function has outlived the attempt, this rolls back the savepoint and raises an error.
        """
        if _is_left_running():
            self._rollback()
            _check_attempt()

    def _begin(self: Any) -> None:
        _wait_for_turn(self.lender)
        try:
            if _find_test_blocks(self.lender)[: len(self.test_blocks)] != self.test_blocks:
                refuse("a step can't use the database after the test that started it has ended")
            self._control("savepoint")
        except BaseException:
            self.lender.perdure_turn.release()
            raise
        self.has_savepoint = True

    def _commit(self: Any) -> None:
        with self.savepoint_lock:
            self._check_savepoint()
            if self.has_savepoint:
                try:
                    self._control("release savepoint")
                except Error:
                    self._rollback()
                    raise
                self.has_savepoint = False
                self.lender.perdure_turn.release()

    def _rollback(self: Any) -> None:
        with self.savepoint_lock:
            if self.has_savepoint:
                self.has_savepoint = False
                try:
                    self._control("rollback to savepoint")
                    self._control("release savepoint")
                finally:
                    self.lender.perdure_turn.release()

    def _control(self: Any, command: str) -> None:
        with self.wrap_database_errors, closing(self.connection.cursor()) as cursor:
            cursor.execute(f"{command} {_SAVEPOINT}")

    def _set_autocommit(self, autocommit: bool) -> None:
        if autocommit:
            self._commit()

    def _start_transaction_under_autocommit(self) -> None:
        if not self.has_savepoint:
            self._begin()

    def _close(self) -> None:
        self._rollback()

    def is_in_memory_db(self) -> bool:
        return False  # SQLite's wrapper would ignore `close`


class _BufferedCursor:
    """A cursor that fetches all rows during ``execute``.

    SQLite rejects savepoint statements while a write statement still has unread rows.
    """

    def __init__(self, create_cursor: Callable[..., Any], name: str | None = None) -> None:
        self._cursor = create_cursor(name)
        self._rows: Iterator[Any] = iter(())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def execute(self, *arguments: Any) -> "_BufferedCursor":
        self._cursor.execute(*arguments)
        self._rows = iter(self._cursor.fetchall())
        return self

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Any]:
        return [*islice(self._rows, size)]

    def fetchall(self) -> list[Any]:
        return [*self._rows]


def _find_attempt() -> StepAttempt | None:
    attempt: Any = running_step.get() or find_starter()
    if getattr(attempt, "on_close", None) is not release_connections:
        return None
    return attempt if attempt.is_left_running or not attempt.is_over else None


def _is_left_running() -> bool:
    attempt = _find_attempt()
    return attempt is not None and attempt.is_left_running


def _check_attempt() -> None:
    if _is_left_running():  # the test database may be gone
        refuse("a step that has crashed or been abandoned can't use the test's database")


def _connections_of(attempt: StepAttempt) -> dict[tuple[int, str], Any]:
    return _by_attempt.setdefault(attempt, {})


def release_connections(attempt: StepAttempt) -> None:
    """Closes an attempt's connections, so that the test database can be dropped.

    If the step's function is still running, the connections stay open. In that case, this only
    rolls back the step's savepoints on borrowed connections.
    """
    for connection in [*_by_attempt.get(attempt, {}).values()]:
        with suppress(Error):
            if attempt.is_left_running:  # its thread may be using them
                if isinstance(connection, _BorrowingConnection):
                    connection._rollback()
            elif isinstance(connection, _StepConnection):
                connection.release()


def _note_connection(connection: Any, **_: Any) -> None:
    if is_django_test() and not isinstance(connection, _StepConnection):
        with _lock:
            _opened.add(connection)


def _create_connection(alias: str) -> Any:
    connection = connections.create_connection(alias)
    lender = next((each for each in _opened if each.alias == alias and _must_lend(each)), None)
    mixin = _StepConnection if lender is None else _BorrowingConnection
    connection.__class__ = _mix(mixin, connection.__class__)
    if lender is not None:
        _prepare_lender(lender)
        connection.lender, connection.test_blocks = lender, _find_test_blocks(lender)
        connection.savepoint_lock = threading.RLock()
        connection.execute_wrappers.append(connection.run_statement)
    return connection


@cache
def _mix(mixin: type, wrapper: type) -> type:
    return type(wrapper.__name__, (mixin, wrapper), {})


def _must_lend(connection: Any) -> bool:
    """Returns whether steps must borrow the test's ``connection`` instead of opening their own.

    A separate connection wouldn't see the test's uncommitted rows. It could also run into locked
    tables if the test uses SQLite in memory.
    """
    if connection.connection is None:
        return False
    is_in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
    is_main = connection._thread_ident == threading.main_thread().ident
    return bool(_find_test_blocks(connection)) or (is_in_memory and is_main)


def _find_test_blocks(connection: Any) -> list[Any]:
    return [block for block in connection.atomic_blocks if block._from_testcase]


def _prepare_lender(lender: Any) -> None:
    """Patches the test's connection so that steps can safely share it.

    With an ``Embedded`` server, steps run concurrently with the test, on the same driver
    connection. The patch makes the test's own queries wait until no step is in a transaction.
    """
    if hasattr(lender, "perdure_turn"):
        return
    lender.perdure_turn = threading.Lock()
    lender.execute_wrappers.insert(0, partial(_call_in_turn, lender))
    lender._commit = partial(_call_in_turn, lender, lender._commit)
    lender._rollback = partial(_call_in_turn, lender, lender._rollback)
    if lender.vendor == "sqlite":
        lender.create_cursor = partial(_BufferedCursor, lender.create_cursor)


def _call_in_turn(lender: Any, function: Callable[..., Any], *arguments: Any) -> Any:
    if getattr(lender, "perdure_has_turn", False):  # re-entered by another execute wrapper
        return function(*arguments)
    _wait_for_turn(lender)
    lender.perdure_has_turn = True
    try:
        return function(*arguments)
    finally:
        lender.perdure_has_turn = False
        lender.perdure_turn.release()


def _wait_for_turn(lender: Any) -> None:
    if not lender.perdure_turn.acquire(timeout=WAIT_S):
        refuse(
            f"a query has waited {WAIT_S:g} s for a step's transaction, because they share the "
            "test's connection. To test concurrent transactions, use `TransactionTestCase` or "
            "`django_db(transaction=True)`, with a test database that isn't in memory"
        )
