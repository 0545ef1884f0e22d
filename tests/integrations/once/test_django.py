"""What only Django can do in a ``once`` step: routers, threads, rollback flags and callbacks."""

import asyncio
import logging
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from io import StringIO
from secrets import token_hex
from typing import Any

import psycopg
import psycopg2
import pytest
from django.core.cache.backends.db import DatabaseCache
from django.db import connections, models, transaction
from django.test import override_settings
from psycopg.sql import SQL
from sqlalchemy import create_engine
from tests.integrations.once.libraries import django_alias
from tests.integrations.once.servers import Server, Servers

from perdure import PauseForPeople, create_step_table
from perdure.sdk.steps.once.transactions import Record, current_record, in_transaction

pytestmark = pytest.mark.slow

atomic = partial(transaction.atomic, "shop")


class Purchase(models.Model):
    class Meta:
        app_label = "once"


purchases = Purchase.objects.using("shop")


@pytest.fixture(autouse=True)
def server(servers: Servers) -> Iterator[Server]:
    server = servers["sqlite"]
    server.query("create table once_purchase (id integer primary key)")
    with django_alias("shop", server), django_alias("other", server):
        create_step_table(atomic)
        yield server
    server.query("drop table once_purchase")


def run(function: Callable[..., object], connect: Any = atomic) -> None:
    current_record.set(Record(token_hex(8), "book", lambda _: b"", lambda: None))
    in_transaction(function, connect)()


def test_router_may_send_reads_elsewhere_but_no_writes() -> None:
    class Router:
        def db_for_read(self, model: Any, **_: Any) -> str:
            return "other"

        db_for_write = db_for_read

    with override_settings(DATABASE_ROUTERS=[Router()]):
        run(Purchase.objects.count)
        with pytest.raises(PauseForPeople, match="writes to the database 'other'"):
            run(Purchase.objects.create)
        Purchase.objects.create()  # outside of a step
    assert purchases.count() == 1


def test_write_in_another_thread_is_refused() -> None:
    def write() -> None:
        with closing(connections["shop"]):
            purchases.create()

    with pytest.raises(PauseForPeople, match="on another connection"):
        run(lambda: asyncio.run(asyncio.to_thread(write)))
    assert purchases.count() == 0


def test_model_in_the_step_of_another_library_is_refused(server: Server) -> None:
    with pytest.raises(PauseForPeople, match="outside its transaction"):
        run(lambda _: purchases.create(), partial(sqlite3.connect, server.address))
    assert purchases.count() == 0


def test_rollback_flag_is_refused() -> None:
    with pytest.raises(PauseForPeople, match="rolled back"):
        run(lambda: (purchases.create(), transaction.set_rollback(True, "shop")))
    assert purchases.count() == 0


def test_inner_step_joins_the_transaction() -> None:
    inner = in_transaction(lambda: purchases.create(), atomic)
    with pytest.raises(ZeroDivisionError):
        run(lambda: (inner(), 1 / 0))
    run(inner)
    assert purchases.count() == 1


def test_callbacks_after_a_failing_one_still_run(caplog: pytest.LogCaptureFixture) -> None:
    counts = list[int]()

    def book() -> None:
        purchases.create()
        transaction.on_commit(lambda: 1 / 0, "shop")
        transaction.on_commit(lambda: counts.append(purchases.using("other").count()), "shop")

    run(book)
    assert counts == [1]
    assert "ZeroDivisionError" in caplog.text


def test_opener_keeps_its_connection() -> None:
    def prepare() -> Any:
        connections["shop"].cursor().execute("create temporary table tenant (name text)")
        return atomic()

    connections["shop"].close()
    connections["shop"].settings_dict["CONN_MAX_AGE"] = 0
    run(lambda: connections["shop"].cursor().execute("select * from tenant"), prepare)
    assert connections["shop"].connection is None


def test_concurrent_steps_wait_for_the_lock() -> None:
    def book(_: int) -> None:
        with closing(connections["shop"]):
            run(lambda: (purchases.count(), purchases.create()))

    connections["shop"].settings_dict["OPTIONS"]["timeout"] = 60
    with ThreadPoolExecutor(4) as threads:
        assert len([*threads.map(book, range(40))]) == purchases.count()


@pytest.fixture
def postgres(servers: Servers) -> Iterator[Server]:
    """A second database, with the alias ``side``."""
    server = servers["postgres"]
    server.query("create table side (cache_key text, value text, expires timestamptz)")
    with django_alias("side", server):
        yield server
    server.query("drop table side")


@pytest.mark.parametrize("kind", [str.encode, SQL])
def test_write_elsewhere_is_refused_in_any_form(postgres: Server, kind: Any) -> None:
    def execute(sql: str) -> None:
        connections["side"].cursor().execute(kind(sql))

    run(partial(execute, "select 1"))
    with pytest.raises(PauseForPeople, match="outside its transaction"):
        run(partial(execute, "insert into side values ('a')"))
    assert postgres.query("select * from side") == []


def test_cache_and_log_handler_may_write_elsewhere(postgres: Server) -> None:
    class Router:
        def db_for_read(self, model: Any, **_: Any) -> str:
            return "side"

        db_for_write = db_for_read

    class TableHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            connections["side"].cursor().execute("insert into side values (%s)", [record.msg])

    def book() -> None:
        purchases.create()
        DatabaseCache("side", {}).set("price", 3)
        log.warning("booked")

    log = logging.Logger("audit")
    log.addHandler(TableHandler())
    with override_settings(DATABASE_ROUTERS=[Router()]):
        run(book)
    assert (purchases.count(), len(postgres.query("select * from side"))) == (1, 2)


def test_block_that_is_left_open_is_refused() -> None:
    def book() -> None:
        atomic().__enter__()  # as in a generator that isn't exhausted
        purchases.create()

    with pytest.raises(PauseForPeople, match="`atomic` block open"):
        run(book)
    assert (connections["shop"].in_atomic_block, purchases.count()) == (False, 0)


@pytest.mark.parametrize("is_debugging", [False, True])
def test_copy_may_read_from_another_database_but_not_write(
    postgres: Server, is_debugging: bool
) -> None:
    def read() -> None:
        with (
            connections["side"].cursor().copy("copy (select count(*) from side) to stdout") as copy
        ):
            assert [*copy.rows()] == [("0",)]

    def write() -> None:
        with connections["side"].cursor().copy(statement='COPY "side"(value) FROM STDIN') as copy:
            copy.write_row(["a"])

    connections["side"].force_debug_cursor = is_debugging
    with pytest.raises(PauseForPeople, match="writes to the database 'side'"):
        run(write)
    run(read)
    create_step_table(partial(transaction.atomic, "side"))
    run(write, partial(transaction.atomic, "side"))
    assert postgres.query("select value from side") == [("a",)]


@pytest.mark.parametrize(
    ("driver", "load"),
    [
        (psycopg, lambda cursor: cursor.copy("copy side from stdin")),
        (psycopg2, lambda cursor: cursor.copy_expert("copy side from stdin", StringIO())),
        (psycopg2, lambda cursor: cursor.copy_from(StringIO(), "side")),
    ],
)
def test_copy_through_a_sqlalchemy_engine_is_refused(
    postgres: Server, driver: Any, load: Any
) -> None:
    connections["side"].ensure_connection()
    connect = partial(driver.connect, connections["side"].connection.info.dsn)
    engine = create_engine(f"postgresql+{driver.__name__}://", creator=connect)

    def write() -> None:
        with engine.begin() as connection:
            assert connection.exec_driver_sql("select 1").scalar() == 1
            load(connection.connection.cursor())

    with pytest.raises(PauseForPeople, match="outside its transaction"):
        run(write)
    with closing(engine.raw_connection()) as pooled:
        assert type(pooled.cursor()).__module__.startswith("psycopg")
    engine.dispose()


def test_script_for_another_database_is_refused() -> None:
    with pytest.raises(PauseForPeople, match="writes to the database 'other'"):
        run(lambda: connections["other"].cursor().executescript("delete from once_purchase"))
