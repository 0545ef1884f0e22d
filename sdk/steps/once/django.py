"""The Django adapter, for steps that pass ``once=transaction.atomic`` and use models as usual.

Django tasks enqueued by a step are sent after the commit. The step's transaction also stores them
as an extra row of the ``perdure_steps`` table. If the process dies before sending the tasks, the
next attempt sends them from that row. Other ``on_commit`` callbacks can't be stored, so the next
attempt only logs that they may not have run.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.utils.module_loading import import_string

from perdure.core.private_names import require_names
from perdure.sdk.errors import text_of
from perdure.sdk.steps.django_names import TRANSACTIONS
from perdure.sdk.steps.once.cursors import checked_class
from perdure.sdk.steps.once.database import TABLE, Database, Refused, Result, fill
from perdure.sdk.steps.once.guard import current_guard, is_repeatable
from perdure.sdk.steps.once.sqlite import begin_writing
from perdure.sdk.steps.once.statements import to_text

MESSAGE_PREFIX = "message_"
"""The ID prefix that marks a ``PendingTask`` as a client's send or signal, not a Django task.

Unlike tasks, these messages must be delivered in order.
"""
_STORE_TASKS = f"insert into {TABLE} (id, name, result) values ({{}}, {{}}, {{}})"
_FIND_TASKS = f"select result from {TABLE} where id = {{}}"
_UPDATE_TASKS = f"update {TABLE} set result = {{}} where id = {{}}"
_DELETE_TASKS = f"delete from {TABLE} where id = {{}}"
_SEND_STORED = "perdure.django.backend.send_stored"  # named as a string: it is in a higher layer
_NESTED = (
    "it runs inside another `atomic` block, which would commit later or never. Make `once` return "
    "`transaction.atomic()` without entering it"
)
_LEFT_OPEN = (
    "its function leaves an `atomic` block open, for example in an unfinished generator. Exit the "
    "block before the function returns"
)
_ENQUEUES = (
    "it enqueues the task {}, which a rollback wouldn't undo. Enqueue it in the next step, or use "
    "`once=transaction.atomic`"
)
_SENDS = "a rollback wouldn't undo {}. Move it to the next step, or use `once=transaction.atomic`"
_log = logging.getLogger("perdure.handlers")


class PendingTask(msgspec.Struct, frozen=True):
    """An ``on_commit`` callback that sends a Django task or client message to the server.

    Unlike an ordinary callback, it can be stored in the step's transaction and survive a crash.
    """

    id: str
    # The serialized task, from which a later attempt can resend it.
    entry: str
    send: Callable[[], object]

    def __call__(self) -> None:
        self.send()


class _Pending(msgspec.Struct):
    """The work that remains after a step commits.

    This is stored as JSON in the ``perdure_steps`` table. ``tasks`` maps IDs to serialized tasks.
    ``callbacks`` names the other ``on_commit`` callbacks, which are logged as possibly lost after a
    crash.
    """

    tasks: dict[str, str]
    callbacks: list[str] = []


class DjangoDatabase(Database):
    """The adapter for Django's ORM. It uses the current thread's database connection."""

    can_nest = True

    def __init__(self, opened: Any, name: str, is_step: bool) -> None:
        super().__init__(opened, name, is_step)
        self.alias = opened.using or DEFAULT_DB_ALIAS
        self.connection = connections[self.alias]
        self.dialect = self.connection.vendor
        self._block = ExitStack()
        self._is_outermost = self._is_manual = self._has_pending_row = False
        self._depth: int | None = None  # the number of `atomic` blocks, including the step's own
        self._callbacks: list[Callable[[], object]] | None = None  # None until this attempt commits

    def begin(self) -> None:
        connection = self.connection
        blocks = connection.atomic_blocks
        if self.is_step and not all(getattr(each, "_from_testcase", False) for each in blocks):
            raise Refused(self.name, _NESTED)
        self._is_outermost = not connection.in_atomic_block
        # Without autocommit, `atomic` neither begins nor commits a transaction.
        self._is_manual = self._is_outermost and not connection.get_autocommit()
        self._block.enter_context(transaction.atomic(self.alias, savepoint=not self._is_manual))
        self._depth = len(connection.atomic_blocks)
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

    def flush(self, id: str, name: str) -> None:
        connection = self.connection
        if len(connection.atomic_blocks) != self._depth:
            raise Refused(self.name, _LEFT_OPEN)
        if not self._is_outermost:
            return
        # Django's documentation recommends `on_commit(partial(task.enqueue, ...))`.
        for entry in [each for each in connection.run_on_commit if _is_enqueue(each[1])]:
            connection.run_on_commit.remove(entry)
            entry[1]()
        callbacks = [each[1] for each in connection.run_on_commit]
        if callbacks := [each for each in callbacks if not hasattr(each, "has_no_effect")]:
            pending = _Pending(
                {each.id: each.entry for each in callbacks if isinstance(each, PendingTask)},
                [_describe(each) for each in callbacks if not isinstance(each, PendingTask)],
            )
            self.execute(_STORE_TASKS, f"{id}/tasks", name, msgspec.json.encode(pending))
            self._has_pending_row = True

    def commit(self) -> None:
        connection, callbacks = self.connection, []
        # Take over the callbacks, because Django would skip the rest as soon as one of them fails.
        if self._is_outermost:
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
        blocks = self.connection.atomic_blocks
        while self._depth is not None and len(blocks) > self._depth:  # the function left them open
            blocks[-1].__exit__(Error, Error(), None)
        self._block.__exit__(Error, Error(), None)
        if self._is_manual:
            self.connection.in_atomic_block = False  # Django leaves this set on a closed connection
            self.connection.rollback()

    def complete(self, id: str) -> list[str]:
        row, unsent, reasons = f"{id}/tasks", dict[str, str](), []
        for callback in self._callbacks if self._callbacks is not None else self._find_tasks(row):
            if isinstance(callback, PendingTask) and _must_wait(callback.id, unsent):
                unsent[callback.id] = callback.entry
                continue
            try:
                callback()
            except (Exception, SystemExit) as error:  # bulkhead: a committed step can't fail
                if isinstance(callback, PendingTask):
                    unsent[callback.id] = callback.entry
                    reasons.append(f"{callback.id} ({type(error).__name__}: {text_of(error)})")
                else:
                    message = "step %s has committed, but its on_commit callback %s failed"
                    _log.exception(message, self.name, _describe(callback))
        with suppress(Error):  # the server ignores duplicates, and pruning deletes the row
            if unsent:
                self._execute_alone(_UPDATE_TASKS, msgspec.json.encode(_Pending(unsent)), row)
            elif self._has_pending_row:
                self._execute_alone(_DELETE_TASKS, row)
        return reasons

    def _find_tasks(self, row: str) -> list[Callable[[], object]]:
        """Loads an earlier attempt's unsent tasks from the ``perdure_steps`` table.

        ``row`` is the ID of the row to read. Returns one callback per task, which sends the task.
        Other ``on_commit`` callbacks can't be recovered, so they are logged as possibly lost.
        """
        rows = self._execute_alone(_FIND_TASKS, row).rows
        if not rows:
            return []
        self._has_pending_row = True
        pending = msgspec.json.decode(rows[0][0], type=_Pending)
        if pending.callbacks:
            _log.error(
                "step %s was interrupted after its commit, so these on_commit callbacks may not "
                "have run: %s",
                *(self.name, ", ".join(pending.callbacks)),
            )
        return [
            PendingTask(id, entry, partial(import_string(_SEND_STORED), id, entry))
            for id, entry in pending.tasks.items()
        ]

    def _execute_alone(self, statement: str, *values: Any) -> Result:
        try:
            return self.execute(statement, *values)
        finally:
            if not self.connection.in_atomic_block and not self.connection.get_autocommit():
                self.connection.commit()


def find_class(opened: Any, is_async: bool) -> type[Database] | None:
    return DjangoDatabase if isinstance(opened, transaction.Atomic) and not is_async else None


@contextmanager
def enter(atomic: Any) -> Iterator[Any]:
    """Yields ``atomic`` without entering it, and closes broken or expired connections afterwards.

    After an error, the step queries the ``perdure_steps`` table to learn whether the transaction
    committed. That query needs a working connection.
    """
    try:
        yield atomic
    finally:
        _close_old_connections()


def check_enqueue(path: str) -> None:
    """Checks that the running ``once`` step, if there is one, may enqueue a Django task.

    Raises ``Refused`` if the step uses a database library other than Django's ORM. Only the Django
    adapter can store the task in the step's transaction.
    """
    _refuse_other_library(_ENQUEUES.format(path))


def check_message(description: str) -> None:
    """Checks that the running ``once`` step, if there is one, may send a client call or signal.

    Raises ``Refused`` if the step uses a database library other than Django's ORM. Only the Django
    adapter can hold the message back until the step's transaction commits.
    """
    _refuse_other_library(_SENDS.format(description))


def find_step_connection() -> Any:
    """Returns the Django connection of the running ``once`` step.

    Returns None outside a ``once`` step, or if the step uses another database library.
    """
    guard = current_guard()
    if guard is None or not isinstance(guard.database, DjangoDatabase):
        return None
    return guard.database.connection


def install_hooks() -> None:
    """Makes this thread's existing Django connections pass their SQL to the active ``Guard``.

    Connections that are opened later get the same hook through the ``connection_created`` signal.
    """
    for each in connections.all(initialized_only=True) if settings.configured else ():
        _watch(each)


def _refuse_other_library(reason: str) -> None:
    guard = current_guard()
    if guard is not None and not isinstance(guard.database, DjangoDatabase) and not is_repeatable():
        guard.refuse(reason)


def _must_wait(id: str, unsent: dict[str, str]) -> bool:
    """Returns whether a client message has to wait because an earlier one couldn't be sent.

    Messages, such as sends and signals, are delivered in order. Django tasks never have to wait.
    """
    return id.startswith(MESSAGE_PREFIX) and any(each.startswith(MESSAGE_PREFIX) for each in unsent)


def _watch(connection: Any, **_: Any) -> None:
    if _check not in connection.execute_wrappers:
        # Insert first, because Django's `execute_wrapper` pops the last entry.
        connection.execute_wrappers.insert(0, _check)
        connection.make_cursor = partial(_make_cursor, connection.make_cursor)
        connection.make_debug_cursor = partial(_make_cursor, connection.make_debug_cursor)


def _make_cursor(make: Callable[[Any], Any], driver_cursor: Any) -> Any:
    cursor = make(driver_cursor)
    if current_guard() is not None and isinstance(cursor, CursorWrapper):
        cursor.__class__ = checked_class(cursor.__class__, _check_sql)
    return cursor


def _check(execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    _check_sql(context["cursor"], sql)
    return execute(sql, params, many, context)


def _check_sql(cursor: Any, sql: Any) -> None:
    if (guard := current_guard()) is not None:
        connection = cursor.db
        text = to_text(sql, connection.connection)
        if connection is guard.database.connection:
            guard.check(text)
        else:
            place = f"the database {connection.alias!r} on another connection"
            guard.check_other(text, connection.vendor, place)


def _is_enqueue(callback: Any) -> bool:
    """Returns whether an ``on_commit`` callback is the ``enqueue`` method of a perdure task.

    The method may be wrapped in a ``partial``. Tasks that use another backend don't count.
    """
    method = callback.func if isinstance(callback, partial) else callback
    task: Any = getattr(method, "__self__", None)
    if getattr(method, "__name__", "") != "enqueue" or not hasattr(task, "get_backend"):
        return False
    return bool(getattr(task.get_backend(), "stores_tasks_with_step", False))


def _describe(callback: Any) -> str:
    function = callback.func if isinstance(callback, partial) else callback
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _close_old_connections() -> None:
    for each in connections.all(initialized_only=True):
        if not each.in_atomic_block:  # leave the transaction of a migration or test alone
            each.close_if_unusable_or_obsolete()


require_names("`once=transaction.atomic`", TRANSACTIONS)
connection_created.connect(_watch)
