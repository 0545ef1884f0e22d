"""Commit callbacks that work with both ``atomic`` blocks and manual transactions.

Django's ``on_commit`` covers only ``atomic`` blocks. It rejects manual transaction management,
ignores manual savepoints, and runs callbacks after a commit that PostgreSQL turned into a rollback.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from itertools import groupby
from typing import Any, TypeVar

from asgiref.sync import AsyncToSync
from django.db import connections

from perdure.core.loggers import get_logger
from perdure.sdk.mistakes import log_warning

T = TypeVar("T")
_IN_TRANSACTION, _FAILED = 2, 3  # libpq's transaction statuses
_log = get_logger("perdure.django")


class Batched:
    """A commit callback that calls ``function`` with a list of ``items``.

    Consecutive callbacks with the same function are merged into one call with all their items.
    """

    def __init__(self, function: Callable[[list[Any]], object], *items: Any) -> None:
        self.function, self.items = function, items

    def __call__(self) -> None:
        items, self.items = self.items, ()  # in a test, callbacks stay registered after they run
        if items:
            self.function([*items])


def find_transactions(database: str, *, includes_others: bool) -> list[Any]:
    """Returns this thread's connections that are in a Django-managed transaction.

    Only the alias ``database`` is considered, unless ``includes_others`` is true. Other databases
    are skipped if they may never commit, because ``AUTOCOMMIT`` is off or their only transaction
    belongs to a ``TestCase``.
    """
    own = connections[database]
    found = [own] if own.in_atomic_block or _is_manual(own) else []
    for other in connections.all(initialized_only=True) if includes_others else ():
        # Nothing may ever commit in a TestCase, or on a database that has AUTOCOMMIT off.
        blocks = [each for each in other.atomic_blocks if not each._from_testcase]
        is_open = blocks if other.in_atomic_block else _is_manual(other)
        if other is not own and other.settings_dict["AUTOCOMMIT"] and is_open:
            found.append(other)
    return found


def has_raw_transaction(database: str) -> bool:
    """Returns whether a transaction was begun without Django, for example with SQL's ``BEGIN``."""
    connection = connections[database]
    if hasattr(connection, "is_borrowing"):  # a step shares the transaction of a test
        return False
    is_managed = connection.in_atomic_block or _is_manual(connection)
    return not is_managed and _status(connection) in (_IN_TRANSACTION, _FAILED)


def after_commit(transactions: Sequence[Any], callback: Callable[[], object]) -> None:
    """Calls ``callback`` once every connection in ``transactions`` has committed.

    If ``transactions`` is empty, the callback runs immediately.
    """
    waiting = {connection.alias for connection in transactions}

    if not transactions:
        callback()
    for connection in transactions:
        # With a single transaction, register the callback unwrapped, because a `once` step looks
        # for its own callbacks in Django's list.
        shared = partial(_count_commit, waiting, connection.alias, callback)
        _on_commit(connection, callback if len(transactions) == 1 else shared)


def find_callbacks(connection: Any) -> list[Callable[[], object]]:
    """Returns the callbacks that will run when the given connection commits."""
    callbacks = [entry[1] for entry in connection.run_on_commit]
    return [
        each.args[-1] if getattr(each, "func", None) is _count_commit else each
        for each in callbacks
    ]


def simulate_commit(connection: Any) -> None:
    """Runs the ``Batched`` callbacks that wait only for a test's transaction, which never commits.

    Callbacks from ``setUpTestData`` are skipped, because they don't belong to any single test.
    """
    blocks = connection.atomic_blocks
    if not blocks or connection.needs_rollback or not all(each._from_testcase for each in blocks):
        return
    for entry, callback in [
        *zip(connection.run_on_commit, find_callbacks(connection), strict=True)
    ]:
        savepoints, run, _ = entry
        if isinstance(callback, Batched) and all(
            id in savepoints for id in connection.savepoint_ids
        ):
            run()


def raise_after_callbacks(transactions: Sequence[Any], error: Exception) -> None:
    """Raises a commit callback's error once the remaining commit callbacks have run.

    Django would skip them if the callback raised the error itself. If none of the connections in
    ``transactions`` is running its callbacks, the error is raised immediately.
    """
    for connection in transactions:
        if (errors := getattr(connection, "perdure_errors", None)) is not None:
            errors.append(error)
            return
    raise error


def call_outside_loop(database: str, function: Callable[[], T]) -> T:
    """Calls a function that uses the database, switching threads if necessary.

    Django forbids database access on an event loop's thread. The function is called directly only
    if no loop is running, or if this thread already has an open connection. If the current
    coroutine was called through ``async_to_sync`` inside a transaction, the function runs in that
    transaction. This always blocks until the function returns.
    """
    if asyncio._get_running_loop() is None or connections[database].connection is not None:
        return function()  # inside an event loop, this requires DJANGO_ALLOW_ASYNC_UNSAFE
    work = partial(copy_context().run, function)
    if (caller := getattr(AsyncToSync.executors, "current", None)) is not None:
        transactions = None
        with suppress(RuntimeError):  # the coroutine has outlived its caller
            transactions = caller.submit(find_transactions, database, includes_others=True).result()
        if transactions:
            result: T = caller.submit(work).result()
            return result
    with ThreadPoolExecutor(1) as thread:
        try:
            return thread.submit(work).result()
        finally:
            thread.submit(connections.close_all)


class _EarlierSavepoints:
    """Tells Django which savepoint rollbacks should discard a commit callback.

    Django stores a set of savepoint IDs with each callback, and drops the callback on a rollback to
    any of them. That set omits manual savepoints. This replacement contains every savepoint created
    before the callback was registered.
    """

    def __init__(self, connection: Any) -> None:
        self._last: int = connection.savepoint_state
        self.is_manual = _is_manual(connection)

    def __contains__(self, savepoint_id: str) -> bool:
        number = savepoint_id.rpartition("_x")[2]
        return not number.isdecimal() or int(number) <= self._last


def _count_commit(waiting: set[str], alias: str, callback: Callable[[], object]) -> None:
    waiting.discard(alias)
    if not waiting:
        callback()


@contextmanager
def _collecting_errors(connection: Any) -> Iterator[None]:
    """Collects the errors passed to ``raise_after_callbacks`` within the block.

    On exit, the first error is raised and the rest are logged.
    """
    errors, outer = list[Exception](), getattr(connection, "perdure_errors", None)
    connection.perdure_errors = errors
    try:
        yield
        if errors:
            raise errors.pop(0)
    finally:
        connection.perdure_errors = outer
        for error in errors:
            _log.error("a callback failed after the commit", exc_info=error)


def _run_hooks(connection: Any, run_hooks: Callable[[], None]) -> None:
    connection.run_on_commit = _merge(connection.run_on_commit)
    with _collecting_errors(connection):
        run_hooks()


def _merge(entries: list[Any]) -> list[Any]:
    """Merges consecutive ``Batched`` callbacks in ``run_on_commit`` that share a function."""
    merged: list[Any] = []
    for function, run in groupby(
        entries, lambda entry: entry[1].function if isinstance(entry[1], Batched) else None
    ):
        if function is None:
            merged += run
        else:
            savepoints, callbacks, _ = zip(*run, strict=True)
            items = (item for callback in callbacks for item in callback.items)
            merged.append((savepoints[0], Batched(function, *items), False))
    return merged


def _on_commit(connection: Any, callback: Callable[[], object]) -> None:
    """Like Django's ``on_commit``, but also works in manual transactions.

    The callback goes in ``run_on_commit``, which Django clears on every kind of rollback. The first
    call for a connection also patches its methods, to detect manual and failed commits.
    """
    connection.ensure_connection()  # connecting clears the list, too
    if not hasattr(connection, "is_watched_by_perdure"):
        connection.is_watched_by_perdure = True
        connection.commit = partial(_commit, connection, connection.commit)
        connection.close = partial(_close, connection, connection.close)
        run_hooks = connection.run_and_clear_commit_hooks
        connection.run_and_clear_commit_hooks = partial(_run_hooks, connection, run_hooks)
    savepoints = _EarlierSavepoints(connection)
    connection.run_on_commit.append((savepoints, callback, False))
    if savepoints.is_manual:
        connection.run_commit_hooks_on_set_autocommit_on = True  # enabling autocommit commits


def _commit(connection: Any, commit: Callable[[], None]) -> None:
    if _status(connection) == _FAILED and not connection.in_atomic_block:
        _take_callbacks(connection)  # PostgreSQL will roll back, and report success
    try:
        commit()
    except BaseException:
        if not connection.in_atomic_block and _status(connection) != _IN_TRANSACTION:
            _take_callbacks(connection)
        raise
    with _collecting_errors(connection):
        for _, callback, _ in _merge(_take_callbacks(connection, only_manual=True)):
            callback()


def _close(connection: Any, close: Callable[[], None]) -> None:
    if unsent := _take_callbacks(connection, only_manual=True):
        log_warning(
            "uncommitted-tasks",
            "%d enqueued tasks were discarded: autocommit is off, and the connection to %r was "
            "closed without a commit",
            len(unsent),
            connection.alias,
            log=_log,
        )
    close()


def _take_callbacks(connection: Any, *, only_manual: bool = False) -> list[Any]:
    """Removes the callbacks that ``_on_commit`` added to ``run_on_commit``, and returns them.

    With ``only_manual``, it takes only those that were registered in a manual transaction.
    """
    taken, kept = [], []
    for entry in connection.run_on_commit:
        savepoints = entry[0]
        if isinstance(savepoints, _EarlierSavepoints) and (savepoints.is_manual or not only_manual):
            taken.append(entry)
        else:
            kept.append(entry)
    connection.run_on_commit = kept
    return taken


def _is_manual(connection: Any) -> bool:
    """Returns whether a connection uses manual transactions, which need an explicit commit."""
    if connection.in_atomic_block:
        return not connection.commit_on_exit
    if connection.connection is None:
        return not connection.settings_dict["AUTOCOMMIT"]
    return not connection.autocommit


def _status(connection: Any) -> int | None:
    """Returns the transaction status as a libpq code, or None if it isn't available.

    For SQLite, the result is ``_IN_TRANSACTION`` in a transaction and None otherwise.
    """
    driver = connection.connection
    if driver is not None and connection.vendor == "postgresql":
        return int(driver.info.transaction_status)
    if driver is not None and connection.vendor == "sqlite":
        with suppress(connection.Database.ProgrammingError):  # it is closed
            return _IN_TRANSACTION if driver.in_transaction else None
    return None
