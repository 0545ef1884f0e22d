"""The adapter for Django. The option is ``transaction.atomic``, and the step uses models as usual.

Tasks that a step enqueues are stored in a second row of its transaction. If the process dies before
it has sent them, the next attempt finds them there.
"""

import json
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.backends.signals import connection_created
from django.utils.module_loading import import_string

from perdure.sdk.api.once.database import TABLE, Database, Refused, Result, fill
from perdure.sdk.api.once.guard import current_guard
from perdure.sdk.api.once.sqlite import begin_writing

_STORE_TASKS = f"insert into {TABLE} (id, name, result) values ({{}}, {{}}, {{}})"
_FIND_TASKS = f"select result from {TABLE} where id = {{}}"
_DELETE_TASKS = f"delete from {TABLE} where id = {{}}"
_SEND_STORED = "perdure.django.backend.send_stored"  # that module is in a higher layer
_NESTED = (
    "it runs inside another `atomic` block, which would commit later or never. Make `once` return "
    "`transaction.atomic()` without entering it"
)
_log = logging.getLogger("perdure.handlers")


class PendingTask(msgspec.Struct, frozen=True):
    """An ``on_commit`` callback that sends a task. ``entry`` is enough to send it again."""

    id: str
    entry: str
    send: Callable[[], object]

    def __call__(self) -> None:
        self.send()


class DjangoDatabase(Database):
    """This thread's connection to one of the databases."""

    can_nest = True

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self.alias = opened.using or DEFAULT_DB_ALIAS
        self.connection = connections[self.alias]
        self.dialect = self.connection.vendor
        self._block = ExitStack()
        self._is_outermost = self._is_manual = False
        self._callbacks: list[Callable[[], object]] | None = None  # None: no commit in this attempt

    def begin(self) -> None:
        connection = self.connection
        blocks = connection.atomic_blocks
        if self.is_step and not all(getattr(each, "_from_testcase", False) for each in blocks):
            raise Refused(self.name, _NESTED)
        self._is_outermost = not connection.in_atomic_block
        # Without autocommit, `atomic` neither begins nor commits a transaction.
        self._is_manual = self._is_outermost and not connection.get_autocommit()
        self._block.enter_context(transaction.atomic(self.alias, savepoint=not self._is_manual))
        if self.dialect == "sqlite":
            begin_writing(self, connection.connection)

    def execute(self, statement: str, *values: Any) -> Result:
        with self.connection.cursor() as cursor:
            cursor.execute(fill(statement, "%s", values), values or None)
            return Result([*cursor.fetchall()] if cursor.description else [], cursor.rowcount)

    def is_open(self) -> bool:
        connection = self.connection
        if connection.needs_rollback or connection.closed_in_transaction:
            return False
        return self.dialect != "sqlite" or bool(connection.connection.in_transaction)

    def flush(self, id: str) -> None:
        callbacks = (each[1] for each in self.connection.run_on_commit)
        tasks = {each.id: each.entry for each in callbacks if isinstance(each, PendingTask)}
        if tasks and self._is_outermost:
            self.execute(_STORE_TASKS, f"{id}/tasks", self.name, json.dumps(tasks).encode())

    def commit(self) -> None:
        connection, callbacks = self.connection, []
        if self._is_outermost:  # Django would skip the callbacks that follow a failing one
            callbacks = [each[1] for each in connection.run_on_commit]
            if self.is_step or self._is_manual:
                connection.run_on_commit = []
        self._block.close()
        if self._is_manual:
            connection.commit()
            self._is_manual = False
            for callback in () if self.is_step else callbacks:
                callback()
        self._callbacks = callbacks

    def end(self) -> None:
        self._block.__exit__(Error, Error(), None)
        if self._is_manual:
            self.connection.in_atomic_block = False  # Django leaves it set if it was closed
            self.connection.rollback()

    def complete(self, id: str) -> list[str]:
        callbacks = self._callbacks if self._callbacks is not None else self._find_tasks(id)
        failed = [each for each in callbacks if not self._run_callback(each)]
        unsent = [each.id for each in failed if isinstance(each, PendingTask)]
        if not unsent and any(isinstance(each, PendingTask) for each in callbacks):
            with suppress(Error):  # sending them again is harmless, and pruning deletes the row
                self._execute_alone(_DELETE_TASKS, f"{id}/tasks")
        return unsent

    def _find_tasks(self, id: str) -> list[Callable[[], object]]:
        rows = self._execute_alone(_FIND_TASKS, f"{id}/tasks").rows
        tasks = json.loads(bytes(rows[0][0])) if rows else {}
        return [
            PendingTask(task, entry, partial(import_string(_SEND_STORED), task, entry))
            for task, entry in tasks.items()
        ]

    def _execute_alone(self, statement: str, *values: Any) -> Result:
        try:
            return self.execute(statement, *values)
        finally:
            if not self.connection.in_atomic_block and not self.connection.get_autocommit():
                self.connection.commit()

    def _run_callback(self, callback: Callable[[], object]) -> bool:
        try:
            callback()
        except (Exception, SystemExit):  # bulkhead: the step has committed, so it can't fail
            is_task = isinstance(callback, PendingTask)
            work = f"sending task {getattr(callback, 'id', '')}" if is_task else repr(callback)
            _log.exception("step %s has committed, but %s failed afterwards", self.name, work)
            return False
        return True


def find_class(opened: Any, is_async: bool) -> type[Database] | None:
    return DjangoDatabase if isinstance(opened, transaction.Atomic) and not is_async else None


@contextmanager
def enter(atomic: Any) -> Iterator[Any]:
    """Closes broken connections afterwards, so that the lookup of the row can reconnect."""
    try:
        yield atomic
    finally:
        _close_old_connections()


def find_step_connection() -> Any:
    """Returns the connection of the running ``once`` step, or None if it isn't one of Django's."""
    guard = current_guard()
    if guard is None or not isinstance(guard.database, DjangoDatabase):
        return None
    return guard.database.connection


def install_hooks() -> None:
    """Shows the statements of this thread's connections, and of all new ones, to guards."""
    for each in connections.all(initialized_only=True) if settings.configured else ():
        _watch(each)


def _watch(connection: Any, **_: Any) -> None:
    if _check not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _check)  # `execute_wrapper` removes the last one


def _check(execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    if (guard := current_guard()) is not None:
        connection = context["connection"]
        if connection is guard.database.connection:
            guard.check(str(sql))
        else:
            place = f"the database {connection.alias!r} on another connection"
            guard.check_other(str(sql), connection.vendor, place)
    return execute(sql, params, many, context)


def _close_old_connections() -> None:
    for each in connections.all(initialized_only=True):
        if not each.in_atomic_block:  # of a migration or test
            each.close_if_unusable_or_obsolete()


connection_created.connect(_watch)
