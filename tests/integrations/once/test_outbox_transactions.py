"""An outbox's sends commit and roll back with each library's transactions."""

import asyncio
from contextlib import suppress
from functools import partial

import psycopg
import psycopg_pool
import pytest
import sqlalchemy as sa
import zope.sqlalchemy
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext import asyncio as aio
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from tests.integrations.once.outbox_app import confirm, mail, received
from tests.integrations.postgres.database import table_of_document
from transaction import TransactionManager

from perdure import (
    Outbox,
    OutsideStep,
    Service,
    Unique,
    create_outbox_table,
    create_step_table,
    outbox_table,
    step,
)

SYNC = ["psycopg", "psycopg2", "pysqlite"]
ASYNC = ["psycopg_async", "asyncpg", "aiosqlite"]
outbox = Outbox()


@pytest.fixture
def connect(servers):
    server = servers["postgres"]
    connect = partial(psycopg.connect, host=server.address, user="test", dbname="postgres")
    create_outbox_table(connect)
    received.clear()
    yield connect
    server.query("drop table if exists perdure_outbox")


@pytest.fixture
def make_engine(connect, tmp_path):
    def make(driver, **options):
        url = f"postgresql+{driver}://test@/postgres?host={connect.keywords['host']}"
        if "sqlite" in driver:
            url = f"sqlite+{driver}:///{tmp_path}/shop.db"
        create = aio.create_async_engine if driver in ASYNC else sa.create_engine
        return create(url, poolclass=sa.NullPool, **options)

    create_outbox_table(make("pysqlite").begin)
    return make


@pytest.fixture
def deliver(durable):
    durable.serve(mail)

    def deliver():
        durable.advance()
        return sorted(received)

    return deliver


@pytest.mark.parametrize("driver", SYNC)
def test_only_committed_sends_are_delivered(make_engine, deliver, driver):
    engine = make_engine(driver)
    for db in Session(engine), scoped_session(sessionmaker(engine)), engine.connect():
        received.clear()
        outbox.send(db, confirm, -1)
        db.rollback()
        outbox.send(db, confirm, 1)
        with db.begin_nested() as savepoint:
            with db.begin_nested():
                outbox.send(db, confirm, -2)
            savepoint.rollback()
        with db.begin_nested():
            outbox.send(db, confirm, 2)
        assert deliver() == []
        db.commit()
        outbox.send(db, confirm, -3)
        db.close()
        assert deliver() == deliver() == [1, 2]


@pytest.mark.parametrize("driver", ASYNC)
def test_async_sessions_and_connections(make_engine, deliver, driver):
    async def send():
        engine = make_engine(driver)
        sessions = aio.async_sessionmaker(engine)
        await create_outbox_table(sessions)
        scoped = aio.async_scoped_session(sessions, asyncio.current_task)
        for number, db in enumerate([sessions(), scoped, await engine.connect()]):
            await outbox.send(db, confirm, number)
            async with db.begin_nested() as savepoint:
                await outbox.send(db, confirm, -1)
                await savepoint.rollback()
            await db.commit()
            await outbox.send(db, confirm, -2)
            await db.close()
        async with make_engine(driver, isolation_level="AUTOCOMMIT").begin() as db:
            with pytest.raises(RuntimeError, match="autocommit"):
                await outbox.send(db, confirm, -3)
        async with sessions() as db:
            with pytest.raises(RuntimeError, match="create_outbox_table"):
                await Outbox(table="missing").send(db, confirm, -4)

    asyncio.run(send())
    assert deliver() == [0, 1, 2]


def test_send_counts_as_a_write_for_zope_sqlalchemy(make_engine, deliver):
    sessions, manager = sessionmaker(make_engine("psycopg")), TransactionManager()
    zope.sqlalchemy.register(sessions, transaction_manager=manager)
    with manager:
        outbox.send(sessions(), confirm, 1)
    outbox.send(sessions(), confirm, 2)
    manager.abort()
    assert deliver() == [1]


def test_warning_about_a_missing_await_names_the_call(connect):
    async def forget():
        async with await psycopg.AsyncConnection.connect(**connect.keywords) as connection:
            for db in aio.AsyncSession(), connection:
                with pytest.warns(RuntimeWarning, match=r"'Outbox\.send' was never awaited"):
                    outbox.send(db, confirm, 1)
                with pytest.warns(RuntimeWarning, match="'create_outbox_table' was never awaited"):
                    create_outbox_table(db)

    asyncio.run(forget())


def test_psycopg_connections(connect, deliver):
    async def send():
        async with await psycopg.AsyncConnection.connect(**connect.keywords) as db:
            await outbox.send(db, confirm, -1)
            await db.rollback()
            await outbox.send(db, confirm, 2)

    with connect(autocommit=True, row_factory=psycopg.rows.dict_row) as db:
        with db.transaction():
            outbox.send(db, confirm, 1)
            with db.transaction(force_rollback=True):
                outbox.send(db, confirm, -2)
            assert deliver() == []
        with pytest.raises(RuntimeError, match="autocommit"):
            outbox.send(db, confirm, -3)
        with db.pipeline():
            db.execute("select")
            with pytest.raises(RuntimeError, match="autocommit"):
                outbox.send(db, confirm, -4)
    asyncio.run(send())
    assert deliver() == [1, 2]


@pytest.mark.parametrize("constraint", ["unique", "unique initially deferred"])
def test_failed_transaction_delivers_nothing(make_engine, deliver, constraint):
    with suppress(sa.exc.IntegrityError), make_engine("psycopg2").begin() as db:
        outbox.send(db, confirm, 1)
        db.exec_driver_sql(f"create temporary table pairs (n int {constraint})")
        with suppress(sa.exc.IntegrityError):
            db.exec_driver_sql("insert into pairs values (1), (1)")
    assert deliver() == []


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_session_commit_counts_inside_a_wrapping_transaction(make_engine, deliver, mode):
    with make_engine("psycopg").connect() as wrapper:
        wrapper.begin()
        with Session(wrapper, join_transaction_mode=mode) as db:
            outbox.send(db, confirm, 1)
            assert deliver() == []
            db.commit()
            outbox.send(db, confirm, -1)
            db.rollback()
            db.commit()
        assert deliver() == [1]


@pytest.mark.parametrize("library", ["sqlalchemy", "psycopg"])
def test_once_step_sends_once_despite_crashes(make_engine, connect, durable, library):
    opener = connect if library == "psycopg" else sessionmaker(make_engine("psycopg2"))
    create_step_table(opener)
    shop = Service("OutboxShop")

    @step(once=opener)
    def book(db) -> None:
        outbox.send(db, confirm, 1)

    @shop.handler
    async def buy() -> None:
        with pytest.raises(OutsideStep):
            outbox.send(None, confirm, -1)
        await book()

    durable.serve(shop, mail)
    for run in durable.crashes(buy):
        assert run.result is None
        durable.advance(minutes=1)
        assert [each.status for each in durable.client.list(handler=confirm)] == ["succeeded"]


@pytest.mark.parametrize("is_declared", [True, False])
@pytest.mark.parametrize("replace", [True, False])
def test_once_step_sends_its_own_successor(connect, durable, is_declared, replace):
    create_step_table(connect)
    shop, key = Service("OutboxShop"), Unique("acme", replace=replace)
    options = {} if is_declared else {"unique": key}

    @step(once=connect)
    def close_batch(db, left: int) -> None:
        if left:
            outbox.using(**options).send(db, close_accounts, left - 1)

    @shop.handler(unique=key if is_declared else None)
    async def close_accounts(left: int) -> None:
        await close_batch(left)
        await asyncio.sleep(60)

    durable.serve(shop)
    durable.client.using(**options).send(close_accounts, 2)
    durable.advance(minutes=5)
    assert [each.status for each in durable.client.list()] == ["succeeded"] * 3


@pytest.mark.parametrize("driver", SYNC)
@pytest.mark.usefixtures("durable")
def test_autocommit_and_missing_table_are_refused(make_engine, driver):
    autocommit = make_engine(driver, isolation_level="AUTOCOMMIT")
    with autocommit.begin() as db, pytest.raises(RuntimeError, match="autocommit"):
        outbox.send(db, confirm, 1)
    with make_engine(driver).connect() as db, pytest.raises(RuntimeError, match="doesn't exist"):
        Outbox(table="missing").send(db, confirm, 1)


def test_engines_and_pools_are_refused(make_engine):
    pool = psycopg_pool.ConnectionPool(open=False)
    for db in make_engine("psycopg"), make_engine("asyncpg"), sessionmaker(), pool:
        with pytest.raises(TypeError, match="holds your transaction"):
            outbox.send(db, confirm, 1)


def test_sqlite_needs_the_fixture(make_engine):
    with make_engine("pysqlite").begin() as db, pytest.raises(RuntimeError, match="PostgreSQL"):
        outbox.send(db, confirm, 1)


@pytest.mark.parametrize("way", ["helper", "autogenerate", "manual"])
def test_every_way_creates_the_same_table(make_engine, way):
    metadata = sa.MetaData()
    assert outbox_table(metadata) is outbox_table(metadata)
    with make_engine("psycopg").connect() as db:
        db.exec_driver_sql("create schema fresh; set search_path = fresh")
        context = MigrationContext.configure(db, opts={"compare_server_default": True})
        op = Operations(context)
        if way == "helper":
            create_outbox_table(op.get_bind())
        elif way == "manual":
            db.exec_driver_sql(table_of_document())
        else:
            code = render_python_code(produce_migrations(context, metadata).upgrade_ops)
            exec(f"if True:\n    {code}", {"op": op, "sa": sa})
        assert compare_metadata(context, metadata) == []
        Outbox(table="fresh.perdure_outbox").send(db, confirm, 7)
        rows = db.exec_driver_sql("select handler, key, input from perdure_outbox").all()
        assert rows == [("OutboxMail/confirm", None, 7)]
