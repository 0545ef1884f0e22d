"""Outbox readers share connections to a real PostgreSQL without holding each other up."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from tests.integrations.postgres.database import Database
from tests.support.polling import until

from perdure.core.task_set import cancel_and_wait
from perdure.node.sources import postgres_pool
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.postgres_policies import RowSecurity
from perdure.node.sources.postgres_table import OutboxTable, RowId

pytestmark = pytest.mark.slow

TABLE = "perdure_outbox"


@asynccontextmanager
async def open_tables(database: Database, *names: str) -> AsyncIterator[list[OutboxTable]]:
    tables = [
        OutboxTable(name, database.properties | {"application_name": "pool"}, RowSecurity())
        for name in names
    ]
    try:
        await asyncio.gather(*(table.connect() for table in tables))
        yield tables
    finally:
        for table in tables:
            await table.close()


def sessions(database: Database, condition: str = "true") -> list[int]:
    with database.connect() as connection:
        query = f"select pid from pg_stat_activity where application_name = 'pool' and {condition}"
        return [pid for (pid,) in connection.execute(query)]


def test_locked_table_and_cancelled_queries_do_not_affect_other_readers(database: Database) -> None:
    async def main() -> None:
        async with open_tables(database, "other", *[TABLE] * 20) as (other, *tables):
            with connection.transaction():
                connection.execute(f"lock table {TABLE}")
                counts = [asyncio.create_task(table.count("A/run", [])) for table in tables]
                await until(lambda: len(sessions(database, "wait_event_type = 'Lock'")) == 2)
                assert await other.count("A/run", []) == 0
                assert len(sessions(database)) == 4
                await cancel_and_wait(*counts[:2])
            assert await asyncio.gather(*counts[2:]) == [0] * 18
        await until(lambda: not sessions(database))

    with database.connect() as connection:
        connection.execute(f"create table other (like {TABLE})")
        asyncio.run(main())


def test_unresponsive_connection_is_replaced(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with open_tables(database, TABLE) as (table,):
            ((pid,),) = await table._query("select pg_backend_pid()", ())
            os.kill(pid, signal.SIGSTOP)
            try:
                with monkeypatch.context() as patches:
                    patches.setattr(postgres_pool, "POSTGRES_REQUEST_MS", 50)
                    patches.setattr(postgres_pool, "POSTGRES_CANCEL_MS", 200)
                    with pytest.raises(SourceUnavailable, match="timed out"):
                        await table.count("A/run", [])
                assert await table.count("A/run", []) == 0
            finally:
                os.kill(pid, signal.SIGCONT)

    asyncio.run(main())


def test_deletion_does_not_wait_for_a_locked_row(database: Database) -> None:
    async def main() -> None:
        async with open_tables(database, TABLE) as (table,):
            rows = await table.fetch(await table.find_oldest(["B/run"], [], 9))
            ids = [RowId(row.id, row.created_us) for row in rows]
            with connection.transaction():
                connection.execute(f"select from {TABLE} where id = %s for update", (ids[0].id,))
                assert await table.delete(ids) == ids[:1]
            assert await table.count_by_handler([]) == {"B/run": 1}

    with database.connect() as connection:
        connection.execute(f"insert into {TABLE} (handler) values ('B/run'), ('B/run')")
        asyncio.run(main())


def test_queries_do_not_scan_another_handlers_backlog(database: Database) -> None:
    async def main() -> None:
        async with open_tables(database, "skewed") as (table,):
            table._query = explain
            await table.find_oldest(["A/run", "Z/run"], [1], 256)
            await table.count("Z/run", [])

    async def explain(statement: str, values: tuple[object, ...]) -> list[tuple[object, ...]]:
        query = f"explain (analyze, buffers, format json) {statement}"
        plan = connection.execute(query, values).fetchone()[0][0]["Plan"]
        assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 20
        return connection.execute(statement, values).fetchall()

    with database.connect() as connection:
        connection.execute(
            f"create table skewed (like {TABLE} including all); insert into skewed (handler) "
            "select 'Later/run' from generate_series(1, 20000); analyze skewed"
        )
        asyncio.run(main())


@pytest.mark.parametrize("grantee", ["public", "restricted"])
def test_rows_hidden_by_row_level_security_are_reported(database: Database, grantee) -> None:
    async def main() -> None:
        table = OutboxTable("Secured%", database.properties | {"user": "restricted"}, RowSecurity())
        try:
            with pytest.raises(SourceUnavailable, match=r"row-level security.*'restricted'"):
                await table.find_oldest(["Mail/send"], [], 1)
            db.execute(f'create policy reader on "Secured%" to {grantee} using (true)')
            assert await table.find_oldest(["Mail/send"], [], 1) == []
        finally:
            await table.close()
            db.execute('drop table "Secured%"; drop role restricted')

    with database.connect() as db:
        db.execute(
            """create table "Secured%" (id bigint, handler text);
            create role restricted login;
            grant all on "Secured%" to restricted;
            alter table "Secured%" enable row level security;
            create policy writers on "Secured%" for insert with check (true);
            create policy owner on "Secured%" to test using (true)"""
        )
        asyncio.run(main())
