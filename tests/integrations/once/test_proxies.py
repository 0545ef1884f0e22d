"""``once`` and outboxes accept sessions and connections that are wrapped in a proxy."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, ExitStack, closing, nullcontext
from contextvars import ContextVar
from functools import partial

import psycopg
import pytest
import sqlalchemy as sa
import wrapt
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from tests.integrations.once.libraries import enter
from tests.integrations.once.outbox_app import confirm, mail, received
from werkzeug.local import LocalProxy

from perdure import Outbox, Service, create_outbox_table, create_step_table, outbox_table, step
from perdure.sdk.steps.once.database import Refused, resolve
from perdure.sdk.steps.once.psycopg import PsycopgDatabase
from perdure.sdk.steps.once.sqlite import SqliteDatabase
from perdure.testing import Stuck


class Traced(wrapt.ObjectProxy):
    """Stays in place when it is entered, like the proxies that Datadog and Elastic APM build."""

    def __enter__(self):
        return Traced(self.__wrapped__.__enter__())

    async def __aenter__(self):
        return Traced(await self.__wrapped__.__aenter__())


PROXIES = {
    "none": lambda db: db,
    "traced": Traced,
    "local": lambda db: LocalProxy(lambda: db),
    "both": lambda db: LocalProxy(lambda: Traced(db)),
}


@pytest.fixture(params=PROXIES)
def wrap(request):
    return PROXIES[request.param]


@pytest.fixture
def openers(servers, tmp_path):
    server = servers["postgres"]
    address = f"://test@/postgres?host={server.address}"
    engine = sa.create_engine(f"postgresql+psycopg{address}", poolclass=sa.NullPool)
    async_engine = create_async_engine(engine.url, poolclass=sa.NullPool)
    create_outbox_table(engine.begin)
    received.clear()
    yield {
        "sqlite3": partial(sqlite3.connect, tmp_path / "shop.db", check_same_thread=False),
        "psycopg": partial(psycopg.connect, f"postgresql{address}"),
        "async psycopg": partial(psycopg.AsyncConnection.connect, f"postgresql{address}"),
        "connection": engine.connect,
        "session": partial(Session, engine),
        "async session": partial(AsyncSession, async_engine),
    }
    server.query("drop table if exists perdure_outbox, perdure_steps")


@pytest.mark.parametrize(
    "kind", ["psycopg", "async psycopg", "connection", "session", "async session"]
)
def test_outbox_follows_the_transaction(durable, openers, wrap, kind):
    async def send():
        async with AsyncExitStack() as stack:
            db = wrap(await enter(stack, await resolve(openers[kind]())))
            for order, end in enumerate([db.rollback, db.commit]):
                await resolve(Outbox().send(db, confirm, order))
                await resolve(end())

    durable.serve(mail)
    asyncio.run(send())
    durable.advance()
    assert received == [1]


@pytest.mark.parametrize("kind", ["sqlite3", "psycopg", "connection", "session"])
def test_step_receives_the_proxy_and_is_guarded(durable, openers, wrap, kind):
    shop = Service("Shop")

    @step(once=lambda: nullcontext(proxy))
    def run(db, sql: str) -> bool:
        db.execute(sa.text(sql) if kind in ("connection", "session") else sql)
        return db is proxy

    @shop.handler
    async def buy(sql: str) -> bool:
        return await run(sql)

    with closing(wrap(openers[kind]())) as proxy:
        create_step_table(lambda: nullcontext(proxy))
        assert durable.run(buy, "select 1").result is True
        with pytest.raises(Stuck, match="runs COMMIT"):
            _ = durable.run(buy, "commit").result


def test_proxy_does_not_make_an_async_session_look_synchronous(openers, servers, wrap):
    asyncio.run(create_step_table(lambda: wrap(openers["async session"]())))
    assert servers["postgres"].query("select 'perdure_steps'::regclass")


@pytest.mark.parametrize(
    ("kind", "adapter"), [("sqlite3", SqliteDatabase), ("psycopg", PsycopgDatabase)]
)
def test_steps_reserve_the_connection_rather_than_its_proxy(openers, kind, adapter):
    def reserve(proxy):
        database = adapter(proxy, "book", is_step=True)
        database.claim(database.connection)
        stack.callback(database.release)

    current = ContextVar("connection")
    local = LocalProxy(current)
    with ExitStack() as stack:
        for _ in range(2):
            current.set(stack.enter_context(closing(openers[kind]())))
            reserve(local)
        with pytest.raises(Refused, match="another step"):
            reserve(Traced(current.get()))


def test_sqlite_connection_is_closed_unless_it_belongs_to_a_context():
    db = sqlite3.connect(":memory:")
    create_step_table(lambda: LocalProxy(lambda: db))
    create_step_table(lambda: Traced(db))
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        db.cursor()


def test_outbox_rejects_an_engine(wrap):
    with pytest.raises(TypeError, match=r"got sqlalchemy.*Engine"):
        Outbox().send(wrap(sa.create_engine("sqlite://")), confirm, 1)


def test_outbox_ignores_schema_translation_and_other_binds(openers, servers, wrap):
    engine = openers["session"]().bind.execution_options(schema_translate_map={None: "tenant"})
    binds = {outbox_table(sa.MetaData()): sa.create_engine("sqlite://")}
    with Session(engine, binds=binds) as session, session.begin():
        Outbox().send(wrap(session), confirm, 1)
    assert servers["postgres"].query("select count(*) from public.perdure_outbox") == [(1,)]
