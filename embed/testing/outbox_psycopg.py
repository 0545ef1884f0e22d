"""Detects which outbox rows a test commits through psycopg.

psycopg has no commit hooks, so the rows are read through a second connection, as a server would.
"""

from collections import deque
from typing import Any, NamedTuple

import psycopg

from perdure.sdk.outbox.psycopg import PsycopgConnection
from perdure.sdk.outbox.rows import Row


class _Inserted(NamedTuple):
    address: str
    id: int
    # Unlike the table's name, this doesn't depend on the search path.
    table_oid: int
    transaction: int
    row: Row


class Commits:
    """Implements ``outbox_delivery.Commits`` for psycopg."""

    def __init__(self) -> None:
        self._pending = deque[_Inserted]()
        self._readers: dict[str, psycopg.Connection[Any]] = {}

    async def insert(
        self, connection: PsycopgConnection, table: str, statement: str, row: Row
    ) -> None:
        statement += " returning id, tableoid, txid_current()"
        ((id, table_oid, transaction),) = await connection.execute(statement, *row)
        sender = connection.connection.info
        address = psycopg.conninfo.make_conninfo(sender.dsn, password=sender.password or None)
        self._pending.append(_Inserted(address, id, table_oid, transaction, row))

    def take(self) -> list[Row]:
        rows = []
        for inserted in [*self._pending]:
            if (address := inserted.address) not in self._readers:
                self._readers[address] = psycopg.connect(address, autocommit=True)
            reader = self._readers[address]
            ((has_ended, table),) = reader.execute(
                "select txid_visible_in_snapshot(%s, txid_current_snapshot()), "
                "(select oid::regclass::text from pg_class where oid = %s)",
                (inserted.transaction, inserted.table_oid),
            )
            if has_ended:
                self._pending.remove(inserted)
                if (
                    table
                    and reader.execute(f"delete from {table} where id = {inserted.id}").rowcount
                ):
                    rows.append(inserted.row)
        return rows

    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()
