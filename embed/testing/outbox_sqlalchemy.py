"""Detects which outbox rows a test commits through SQLAlchemy.

A second connection couldn't see an in-memory database, or into a transaction that wraps the test.
Instead, the sender's connection deletes its rows just before it commits. Rows that a savepoint has
rolled back are gone by then, and the others are delivered if the commit succeeds.
"""

from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from threading import Lock
from typing import Any
from unittest import mock

import sqlalchemy as sa
from sqlalchemy.orm import Session

from perdure.sdk.outbox.connections import find_sqlstate
from perdure.sdk.outbox.rows import Row
from perdure.sdk.outbox.sqlalchemy import SqlAlchemyConnection

_FAILED_TRANSACTION = "25P02"


class Commits:
    """Implements ``outbox_delivery.Commits`` for SQLAlchemy."""

    def __init__(self) -> None:
        # For each checked-out connection, its uncommitted rows by table and ID.
        self._pending: dict[Any, dict[tuple[str, int], Row]] = {}
        self._committed = deque[Row]()
        self._watched = set[Any]()  # dialects, and pairs of a session and its connection
        self._lock = Lock()
        self._patches = ExitStack()

    async def insert(
        self, connection: SqlAlchemyConnection, table: str, statement: str, row: Row
    ) -> None:
        opened = connection.connection
        if isinstance(opened.get_transaction(), sa.TwoPhaseTransaction):
            raise RuntimeError("the fixture can't deliver sends from a two-phase transaction")
        with self._lock:
            self._watch(opened, connection.session)
        ((id,),) = await connection.execute(f"{statement} returning id", *row)
        # SQLite reuses the IDs of rows that were rolled back.
        self._pending.setdefault(opened.connection, {})[table, id] = row

    def take(self) -> list[Row]:
        return [self._committed.popleft() for _ in range(len(self._committed))]

    def close(self) -> None:
        self._patches.close()

    def _watch(self, connection: Any, session: Session | None) -> None:
        if (dialect := connection.dialect) not in self._watched:
            self._watched.add(dialect)
            # No event reports whether a connection's commit has succeeded.
            for name, wrapper in ("do_commit", self._commit), ("do_rollback", self._roll_back):
                patch = mock.patch.object(dialect, name, partial(wrapper, getattr(dialect, name)))
                self._patches.enter_context(patch)
        if session is not None and (session, connection) not in self._watched:
            self._watched.add((session, connection))
            listener = partial(self._on_session_commit, connection.connection)
            sa.event.listen(session, "after_commit", listener)
            self._patches.callback(sa.event.remove, session, "after_commit", listener)

    def _commit(self, commit: Callable[[Any], None], pooled: Any) -> None:
        rows = self._delete(pooled)
        commit(pooled)
        self._committed.extend(rows)

    def _roll_back(self, roll_back: Callable[[Any], None], pooled: Any) -> None:
        self._pending.pop(pooled, None)
        roll_back(pooled)

    def _on_session_commit(self, pooled: Any, session: Session) -> None:
        """Treats a session's commit as final, even if the test has wrapped it in a transaction."""
        if not session.in_nested_transaction() and pooled.is_valid:
            self._committed.extend(self._delete(pooled))

    def _delete(self, pooled: Any) -> list[Row]:
        rows = []
        for (table, id), row in self._pending.pop(pooled, {}).items():
            with closing(pooled.cursor()) as cursor:
                try:
                    cursor.execute(f"delete from {table} where id = {id}")
                except Exception as error:  # bulkhead: each driver has its own classes
                    if find_sqlstate(error) == _FAILED_TRANSACTION:
                        return []  # PostgreSQL turns the commit into a rollback
                    raise
                if cursor.rowcount:
                    rows.append(row)
        return rows
