"""The libraries of the matrix: their modes, their ways of opening, and one interface to them all.

Everything is written with ``await``, and never suspends if the library is synchronous.
"""

import os
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Any, ClassVar

import django
import pg8000.dbapi
import psycopg
import pymysql
import sqlalchemy as sa
from django.db import connections, transaction
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from tests.integrations.once.servers import Server

from perdure.sdk.steps.once.database import resolve
from perdure.sdk.steps.once.opening import run_blocking
from perdure.sdk.steps.once.transactions import in_transaction

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.integrations.frameworks.django_settings")
django.setup()
pymysql.install_as_MySQLdb()  # mysqlclient has no wheels for Linux


class Library:
    """A library in one mode. Each ``open_…`` method is a value for the option ``once``."""

    def __init__(self, server: Server, driver: str, mode: str) -> None:
        self.server, self.driver, self.mode = server, driver, mode
        self.is_async = is_async(driver)
        self.db: Any = None  # what the running function has received

    async def start(self, stack: AsyncExitStack) -> None: ...

    async def execute(self, sql: str) -> Any:
        """Returns the first value of the result, if there is any."""
        cursor = await resolve(self.db.execute(sql))
        return (await resolve(cursor.fetchone()))[0] if cursor.description else None

    async def call(self, method: str) -> None:
        await resolve(getattr(self.db, method)())

    async def call_driver(self, verb: str) -> None:
        """Commits or rolls back behind the library's back."""
        raise NotImplementedError

    async def execute_elsewhere(self, sql: str) -> None:
        """Runs a statement on a second connection, through another step."""

        async def run_async(db: Any) -> None:
            await db.execute(sql)

        function = run_async if self.is_async else lambda db: db.execute(sql)
        await resolve(in_transaction(function, self.open_plain)())

    def savepoint(self) -> Any:
        raise NotImplementedError

    def open_plain(self) -> Any:
        raise NotImplementedError

    def context(self, enter: Callable[[AsyncExitStack], Any]) -> Any:
        """Returns a context manager of the library's kind, for what ``enter`` puts on a stack."""
        return _async_context(enter) if self.is_async else _Context(enter)


class Sqlite(Library):
    MODES: ClassVar = {
        "default": {},
        "no isolation": {"isolation_level": None},
        "exclusive": {"isolation_level": "EXCLUSIVE"},
        "autocommit": {"autocommit": True},  # these two need Python 3.12
        "no autocommit": {"autocommit": False},
    }

    def open_plain(self) -> Any:
        return sqlite3.connect(self.server.address, **self.MODES[self.mode])

    @contextmanager
    def open_begun(self) -> Iterator[Any]:
        with closing(self.open_plain()) as db:
            if not db.in_transaction:
                db.execute("begin")
            yield db

    @contextmanager
    def open_block(self) -> Iterator[Any]:
        with closing(self.open_plain()) as db, db:
            yield db

    async def call_driver(self, verb: str) -> None:
        self.db.executescript(verb)

    @contextmanager
    def savepoint(self) -> Iterator[None]:
        self.db.execute("savepoint mine")
        try:
            yield
        finally:
            self.db.execute("rollback to mine")


class Psycopg(Library):
    async def start(self, stack: AsyncExitStack) -> None:
        arguments: dict[str, Any] = {"host": self.server.address, "user": "test"}
        arguments |= {"dbname": "postgres", "prepare_threshold": None}
        arguments["autocommit"] = self.mode == "autocommit"
        if self.mode == "serializable":
            arguments["options"] = "-c default_transaction_isolation=serializable"
        if self.mode == "raw cursor":
            arguments["cursor_factory"] = (
                psycopg.AsyncRawCursor if self.is_async else psycopg.RawCursor
            )
        self._arguments = arguments
        kind = AsyncConnectionPool if self.is_async else ConnectionPool
        self._pool = await enter(stack, kind(kwargs=arguments, min_size=2, open=False))

    def open_plain(self) -> Any:
        return self._pool.connection()

    def open_connect(self) -> Any:
        kind = psycopg.AsyncConnection if self.is_async else psycopg.Connection
        return kind.connect(**self._arguments)

    def open_begun(self) -> Any:
        async def borrow(stack: AsyncExitStack) -> Any:
            db = await resolve(self._pool.getconn())
            stack.push_async_callback(lambda: resolve(self._pool.putconn(db)))
            await resolve(db.execute("select set_config('app.tenant', 'a', true)"))
            return db

        return self.context(borrow)

    def open_block(self) -> Any:
        async def begin(stack: AsyncExitStack) -> Any:
            db = await enter(stack, self._pool.connection())
            await enter(stack, db.transaction())
            return db

        return self.context(begin)

    def open_pipeline(self) -> Any:
        async def begin(stack: AsyncExitStack) -> Any:
            db = await enter(stack, self._pool.connection())
            await enter(stack, db.pipeline())
            return db

        return self.context(begin)

    async def execute(self, sql: str) -> Any:
        async with AsyncExitStack() as stack:
            if self.db.pgconn.pipeline_status:
                await enter(stack, self.db.pipeline())
            cursor = await resolve(self.db.execute(sql))
        return (await resolve(cursor.fetchone()))[0] if cursor.description else None

    async def call_driver(self, verb: str) -> None:
        kind = psycopg.AsyncCursor if self.is_async else psycopg.Cursor
        async with AsyncExitStack() as stack:
            if self.db.pgconn.pipeline_status:
                await enter(stack, self.db.pipeline())
            await resolve(kind(self.db).execute(verb))

    def savepoint(self) -> Any:
        return self.db.transaction()


class SqlAlchemy(Library):
    async def start(self, stack: AsyncExitStack) -> None:
        self.engine = self._create_engine(stack)
        self._other = self._create_engine(stack)
        self._maker = async_sessionmaker if self.is_async else sessionmaker
        self._sessions = self._maker(self.engine)

    def _create_engine(self, stack: AsyncExitStack) -> Any:
        address, options = self.server.address, dict[str, Any]()
        url = {
            "sqlite": f"sqlite+{self.driver}:///{address}",
            "postgresql": f"postgresql+{self.driver}://test@/postgres?host={address}",
            "mysql": f"mysql+{self.driver}://test@/shop?unix_socket={address}",
        }[self.server.dialect]
        if self.driver == "pg8000":  # as Google's Cloud SQL connector opens it
            socket = f"{address}/.s.PGSQL.5432"
            options["creator"] = partial(
                pg8000.dbapi.connect, "test", unix_sock=socket, database="postgres"
            )
        if self.mode == "driver autocommit":
            options["connect_args"] = {"autocommit": True}
        elif self.mode != "default":
            options["isolation_level"] = self.mode.upper()
        engine = (create_async_engine if self.is_async else sa.create_engine)(url, **options)
        stack.push_async_callback(lambda: resolve(engine.dispose()))
        return engine

    def open_plain(self) -> Any:
        return self._sessions()

    def open_block(self) -> Any:
        return self._sessions.begin()

    def open_connect(self) -> Any:
        return self.engine.connect()

    def open_engine_block(self) -> Any:
        return self.engine.begin()

    def open_binds(self) -> Any:
        return self._maker(binds={Library: self.engine})()

    def open_several_binds(self) -> Any:
        return self._maker(binds={Library: self.engine, Server: self._other})()

    def open_begun(self) -> Any:
        async def prepare(stack: AsyncExitStack) -> Any:
            db = await enter(stack, self._sessions())
            await resolve(db.execute(sa.text("select 1")))
            return db

        return self.context(prepare)

    def open_joined(self) -> Any:
        async def join(stack: AsyncExitStack) -> Any:
            connection = await enter(stack, self.engine.connect())
            await resolve(connection.begin())
            return await enter(stack, self._maker(connection)())

        return self.context(join)

    async def execute(self, sql: str) -> Any:
        bind = getattr(self.engine, "sync_engine", self.engine)
        is_unbound = getattr(getattr(self.db, "sync_session", self.db), "bind", True) is None
        options = {"bind_arguments": {"bind": bind}} if is_unbound else {}
        result = await resolve(self.db.execute(sa.text(sql), **options))
        return result.scalar() if getattr(result, "returns_rows", True) else None

    async def call_driver(self, verb: str) -> None:
        def call(db: Any) -> None:
            if not isinstance(db, sa.Connection):
                bind = db.bind or getattr(self.engine, "sync_engine", self.engine)
                db = db.connection(bind_arguments={"bind": bind})
            getattr(db.connection, verb)()

        await self.db.run_sync(call) if self.is_async else call(self.db)

    async def execute_elsewhere(self, sql: str) -> None:
        async with AsyncExitStack() as stack:
            other = await enter(stack, self._other.begin())
            await resolve(other.execute(sa.text(sql)))

    def savepoint(self) -> Any:
        return self.db.begin_nested()


class Django(Library):
    async def start(self, stack: AsyncExitStack) -> None:
        for alias in ("shop", "other"):
            stack.enter_context(django_alias(alias, self.server, self.mode))

    def open_plain(self) -> Any:
        return transaction.atomic("shop")

    def open_begun(self) -> Any:
        connections["shop"].cursor().execute("select 1")
        return transaction.atomic("shop")

    @contextmanager
    def open_nested(self) -> Iterator[Any]:
        with transaction.atomic("shop"):
            yield transaction.atomic("shop")

    async def execute(self, sql: str, alias: str = "shop") -> Any:
        with connections[alias].cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None

    async def call(self, method: str) -> None:
        getattr(connections["shop"], method)()

    async def call_driver(self, verb: str) -> None:
        getattr(connections["shop"].connection, verb)()

    async def execute_elsewhere(self, sql: str) -> None:
        await self.execute(sql, "other")

    def savepoint(self) -> Any:
        return transaction.atomic("shop")


@contextmanager
def django_alias(alias: str, server: Server, mode: str = "default") -> Iterator[None]:
    """Adds a database to Django's settings."""
    settings: dict[str, Any] = {"USER": "test", "HOST": server.address, "CONN_MAX_AGE": None}
    settings["ENGINE"] = f"django.db.backends.{server.dialect.replace('sqlite', 'sqlite3')}"
    settings["NAME"] = {"postgresql": "postgres", "mysql": "shop"}.get(server.dialect)
    settings["NAME"] = settings["NAME"] or server.address
    settings["AUTOCOMMIT"] = mode != "no autocommit"
    if mode == "serializable":
        level = mode if server.dialect == "mysql" else psycopg.IsolationLevel.SERIALIZABLE
        settings["OPTIONS"] = {"isolation_level": level}
    connections.settings[alias] = connections.configure_settings({"default": settings})["default"]
    connection = connections[alias]
    try:
        yield
    finally:
        connection.close()
        del connections[alias], connections.settings[alias]


def is_async(driver: str) -> bool:
    return "async" in driver or driver.startswith("aio")


async def enter(stack: AsyncExitStack, context: Any) -> Any:
    if hasattr(context.__class__, "__aenter__"):
        return await stack.enter_async_context(context)
    return stack.enter_context(context)


class _Context:
    def __init__(self, enter: Callable[[AsyncExitStack], Any]) -> None:
        self._enter, self._stack = enter, AsyncExitStack()

    def __enter__(self) -> Any:
        return run_blocking(self._enter(self._stack))

    def __exit__(self, *error: Any) -> Any:
        return run_blocking(self._stack.__aexit__(*error))


@asynccontextmanager
async def _async_context(enter: Callable[[AsyncExitStack], Any]) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        yield await enter(stack)
