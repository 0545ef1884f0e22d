"""The reader of an outbox: positions, repeats, locks and sizes, on a real PostgreSQL."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from tests.cluster.transport.fabric_harness import until
from tests.integrations.postgres.database import Database, table_of_document, trigger_of_document

from perdure.core.limits import SOURCE_BYTES_PER_BATCH, SOURCE_HELD_RECORDS_MAX
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import SourceBatch, SourceUnavailable
from perdure.node.sources.postgres import (
    SOURCE_PARTITION,
    Outbox,
    PostgresClient,
    decode_position,
    encode_position,
)
from perdure.node.sources.postgres_table import RowId

pytestmark = pytest.mark.slow


@pytest.fixture
def connection(database: Database) -> Iterator[Any]:
    with database.connect() as connection:
        yield connection
        connection.execute("truncate perdure_outbox")


def insert(connection: Any, *inputs: str) -> None:
    for text in inputs:
        statement = "insert into perdure_outbox (handler, input) values ('A/run', %s)"
        connection.execute(statement, (text,))


def run(
    database: Database,
    work: Callable[[PostgresClient], Awaitable[None]],
    table: str = "public.perdure_outbox",
    **properties: str,
) -> None:
    source = f"postgres://main/{table}"
    subscription = Subscription(
        source=source, sink="service://A/run", options={}, created=1, version=1, created_at_ms=0
    )
    client = PostgresClient(
        "sub_1", subscription, Connection(properties={**database.properties, **properties})
    )

    async def scenario() -> None:
        async with asyncio.timeout(30):
            await work(client)
            await client.close()

    asyncio.run(scenario())


def values(batch: SourceBatch) -> list[bytes | None]:
    return [record.value for record in batch.records]


def test_positions_have_rows() -> None:
    rows = [RowId(1, 1_700_000_000_000_001), RowId(22, 3)]
    assert decode_position(encode_position(rows)) == rows
    assert decode_position(encode_position([])) == []


def test_rows_that_were_handed_over_are_skipped(database: Database, connection: Any) -> None:
    """As after a reader that died when its rows were invocations already."""
    insert(connection, "1", "2")

    async def work(client: PostgresClient) -> None:
        first = await client.first_position(SOURCE_PARTITION)
        outbox = await client.open(SOURCE_PARTITION, first)
        batch = await outbox.read(10)
        assert values(batch) == [b"1", b"2"]
        outbox.close()
        again = await client.open(SOURCE_PARTITION, first)  # the batch was not applied
        assert await again.read(10) == batch
        again.close()
        insert(connection, "3")
        after = await client.open(SOURCE_PARTITION, batch.position)
        later = await after.read(10)
        assert values(later) == [b"3"]
        assert (_count(connection), after.lag()) == (3, 1)  # none has been acknowledged
        after.close()

    run(database, work)


def test_new_reader_deletes_delivered_rows_over_the_limit(
    database: Database, connection: Any
) -> None:
    connection.execute(
        "insert into perdure_outbox (handler) select 'A/run' from generate_series(1, %s)",
        (SOURCE_HELD_RECORDS_MAX + 5,),
    )

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        batch = await outbox.read(2 * SOURCE_HELD_RECORDS_MAX)
        outbox.close()
        (await client.open(SOURCE_PARTITION, batch.position)).close()

    run(database, work)
    assert _count(connection) == SOURCE_HELD_RECORDS_MAX


def test_only_a_reader_that_has_caught_up_pauses_between_batches(
    database: Database, connection: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.node.sources.postgres.POSTGRES_LISTED_PER_SECOND", 0.001)
    insert(connection, "1", "2", "3")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        assert [len((await outbox.read(2)).records) for _ in range(2)] == [2, 1]
        insert(connection, "4")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(outbox.read(2), 0.2)
        outbox.close()

    run(database, work)


def test_rows_are_deleted_when_they_are_applied(database: Database, connection: Any) -> None:
    insert(connection, "1", "2", "3")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        first, second = await outbox.read(2), await outbox.read(2)
        assert (values(first), values(second)) == ([b"1", b"2"], [b"3"])
        assert len(decode_position(second.position)) == 3
        outbox.on_applied(first.position)
        reading = asyncio.create_task(outbox.read(2))
        await until(lambda: _count(connection) == 1)
        assert not reading.done()
        insert(connection, "4")
        third = await reading
        assert values(third) == [b"4"]
        assert len(decode_position(third.position)) == 2  # without those that are deleted
        outbox.close()

    run(database, work)


def test_end_of_reading_leaves_no_row_that_has_called(database: Database, connection: Any) -> None:
    """A subscription that replaces a removed one would call for them again."""
    insert(connection, "1", "2")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        batch = await outbox.read(1)
        outbox.on_applied(batch.position)
        outbox.close()
        await client.close()
        assert _count(connection) == 1

    run(database, work)


def test_table_that_was_made_again_loses_no_row(database: Database, connection: Any) -> None:
    insert(connection, "1")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        position = (await outbox.read(1)).position
        outbox.close()
        connection.execute("drop table perdure_outbox")
        connection.execute(table_of_document())
        insert(connection, "2")
        again = await client.open(SOURCE_PARTITION, position)
        again.on_applied(position)
        assert values(await again.read(1)) == [b"2"]
        again.close()

    run(database, work)


def test_locked_rows_are_read_later(database: Database, connection: Any) -> None:
    insert(connection, "1", "2")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        with database.connect() as other:
            with other.transaction():
                other.execute("update perdure_outbox set input = '7' where input::text = '1'")
                assert values(await outbox.read(9)) == [b"2"]
            assert values(await outbox.read(9)) == [b"7"]
        outbox.close()

    run(database, work)


def test_large_rows_come_in_several_batches(database: Database, connection: Any) -> None:
    large = '"%s"' % ("x" * (SOURCE_BYTES_PER_BATCH // 2))
    insert(connection, large, large, large)

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        assert [len((await outbox.read(9)).records) for _ in range(3)] == [1, 1, 1]
        assert outbox.lag() is not None
        outbox.close()

    run(database, work)


def test_lost_connection_ends_reading(database: Database, connection: Any) -> None:
    async def work(client: PostgresClient) -> None:
        outbox: Outbox = await client.open(
            SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION)
        )
        reading = asyncio.create_task(outbox.read(9))
        await asyncio.sleep(0)
        connection.execute(
            "select pg_terminate_backend(pid) from pg_stat_activity "
            "where application_name = 'perdure'"
        )
        with pytest.raises(SourceUnavailable):
            await reading
        outbox.close()

    run(database, work)


@pytest.mark.parametrize(
    ("columns", "values_", "reason"),
    [
        ("headers", r"""'{"a": "\ud83d"}'""", "headers"),
        ("headers", """'{"a": 1e400}'""", "headers"),
        ("created_at", "'infinity'", "created_at"),
        ("created_at", "'-infinity'", "created_at"),
        ("created_at", "'0044-03-15 BC'", "created_at"),
        ("created_at", "'200000-01-01'", "created_at"),
    ],
)
def test_row_that_cant_be_read_hinders_no_other(
    database: Database, connection: Any, columns: str, values_: str, reason: str
) -> None:
    insert(connection, "1")
    statement = f"insert into perdure_outbox (handler, input, {columns}) values ('A/run', '2', "
    connection.execute(f"{statement}{values_})")
    insert(connection, "3")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        batch = await outbox.read(9)
        assert values(batch) == [b"1", b"2", b"3"]
        assert [reason in record.problem for record in batch.records] == [False, True, False]
        outbox.on_applied(batch.position)
        outbox.close()
        await client.close()
        assert _count(connection) == 0

    run(database, work)


def test_trigger_reports_new_rows(
    database: Database, connection: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.node.sources.postgres.POSTGRES_POLL_MS", 3_600_000)
    connection.execute(trigger_of_document())

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        reading = asyncio.create_task(outbox.read(9))
        await until(lambda: outbox.lag() is not None)  # it has looked for rows then
        insert(connection, "1")
        assert values(await reading) == [b"1"]
        outbox.close()

    run(database, work)
    connection.execute("drop function perdure_notify cascade")


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_databases_with_other_settings(database: Database, connection: Any, encoding: str) -> None:
    """The server sends texts as they are, or converted, and dates in its own form."""
    name = encoding.lower()
    connection.execute(
        f"create database {name} encoding '{encoding}' locale 'C' template template0"
    )
    connection.execute(f"alter database {name} set datestyle to 'German, DMY'")
    with database.connect(dbname=name, client_encoding="latin1") as other:
        other.execute(table_of_document())
        insert(other, '"plain"', '"caf\xe9"')

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        batch = await outbox.read(9)
        if encoding == "LATIN1":
            assert values(batch) == [b'"plain"', '"caf\xe9"'.encode()]
        else:  # nothing says which encoding it is
            assert values(batch) == [b'"plain"', b'"caf\xe9"']
            assert "UTF-8" in batch.records[1].problem
        outbox.on_applied(batch.position)
        outbox.close()

    run(database, work, dbname=name)


def test_no_statement_is_prepared(database: Database, connection: Any) -> None:
    """PgBouncer may run each statement in another session."""

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        for number in range(20):
            insert(connection, str(number))
            await outbox.read(1)
        assert await outbox.table._query("select name from pg_prepared_statements", ()) == []
        outbox.close()

    run(database, work)


def test_any_table_name_is_a_name(database: Database, connection: Any) -> None:
    name = """50% "off"; drop table x"""
    quoted = name.replace('"', '""')
    connection.execute(f'create table "{quoted}" (like perdure_outbox including all)')
    connection.execute(f"""insert into "{quoted}" (handler, input) values ('A/run', '1')""")

    async def work(client: PostgresClient) -> None:
        outbox = await client.open(SOURCE_PARTITION, await client.first_position(SOURCE_PARTITION))
        assert values(await outbox.read(9)) == [b"1"]
        outbox.close()

    run(database, work, name)


def _count(connection: Any) -> int:
    found: int = connection.execute("select count(*) from perdure_outbox").fetchone()[0]
    return found
