"""The matrix of ``once``: library, mode, way of opening, what the function does, and crash point.

Every cell ends with exactly one row, or with none and the refusal that ``expected_refusal`` gives.
A test covers one way to connect, and runs all functions and crash points on it.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from itertools import count, product
from typing import Any, NamedTuple

import pytest
from tests.integrations.once.libraries import (
    Django,
    Library,
    Psycopg,
    SqlAlchemy,
    Sqlite,
    enter,
    is_async,
)
from tests.integrations.once.servers import Server, Servers

from perdure import PauseForPeople, create_step_table
from perdure.sdk.steps.once.database import resolve
from perdure.sdk.steps.once.opening import run_blocking
from perdure.sdk.steps.once.transactions import Record, current_record, in_transaction

pytestmark = pytest.mark.long

CONTROLS = "perdure begins the transaction, and commits it"
LOST = "rolled back, closed or aborted"
_numbers = count()


class Setup(NamedTuple):
    library: type[Library]
    server: str
    driver: str
    mode: str
    opener: str

    def __str__(self) -> str:
        return "-".join((self.library.__name__, *self[1:])).replace(" ", "_")


def setups() -> Iterator[Setup]:
    levels = ("default", "serializable", "autocommit")
    is_recent = sys.version_info >= (3, 12)  # sqlite3 has the parameter `autocommit`
    sqlite_modes = [*Sqlite.MODES][: 5 if is_recent else 3]
    for library, server, drivers, modes in (
        (Sqlite, "sqlite", "sqlite3", sqlite_modes),
        (Psycopg, "postgres", "sync async", levels),
        (Psycopg, "postgres", "sync", ["raw cursor"]),
        (Psycopg, "pgbouncer", "sync", ["default", "autocommit"]),
        (SqlAlchemy, "sqlite", "pysqlite aiosqlite", ["default", "autocommit"]),
        (SqlAlchemy, "sqlite", "pysqlite aiosqlite", ["driver autocommit"] if is_recent else []),
        (SqlAlchemy, "postgres", "psycopg", [*levels, "driver autocommit"]),
        (SqlAlchemy, "postgres", "psycopg_async psycopg2 pg8000 asyncpg", levels[::2]),
        (SqlAlchemy, "pgbouncer", "psycopg2", ["default"]),
        (SqlAlchemy, "mariadb", "pymysql", [*levels, "read uncommitted", "driver autocommit"]),
        (SqlAlchemy, "mariadb", "asyncmy", levels[::2]),
        (Django, "sqlite", "sqlite3", ["default", "no autocommit"]),
        (Django, "postgres", "psycopg", ["default", "no autocommit", "serializable"]),
        (Django, "pgbouncer", "psycopg", ["default", "no autocommit"]),
        (Django, "mariadb", "pymysql", ["default", "no autocommit", "serializable"]),
    ):
        openers = [name[5:] for name in vars(library) if name.startswith("open_")]
        for driver, mode, opener in product(drivers.split(), modes, openers):
            yield Setup(library, server, driver, mode, opener)


# --- What the function does. It inserts one order, unless it is refused. --------------------------


async def inserts(db: Library, insert: str) -> None:
    await db.execute(insert)


async def uses_savepoint(db: Library, insert: str) -> None:
    await db.execute(insert)
    with suppress(Exception):
        async with AsyncExitStack() as stack:
            await enter(stack, db.savepoint())
            await db.execute(insert)
            await db.execute("select * from missing")


async def catches_error(db: Library, insert: str) -> None:
    await db.execute(insert)
    with suppress(Exception):
        await db.execute("select * from missing")


async def changes_schema(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.execute("drop table if exists missing")


async def calls_commit(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.call("commit")


async def hides_commit_statement(db: Library, insert: str) -> None:
    await db.execute(insert)
    with suppress(Exception):
        await db.execute("/* done */ COMMIT")


async def calls_rollback(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.call("rollback")
    await db.execute(insert)


async def runs_rollback_statement(db: Library, insert: str) -> None:
    await db.execute("rollback")
    await db.execute(insert)


async def closes(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.call("close")


async def writes_elsewhere(db: Library, insert: str) -> None:
    await db.execute_elsewhere(insert)


async def writes_to_myisam(db: Library, insert: str) -> None:
    await db.execute(insert.replace("orders", "myisam_orders"))


async def rolls_back_in_driver(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.call_driver("rollback")
    await db.execute(insert)


async def commits_in_driver(db: Library, insert: str) -> None:
    await db.execute(insert)
    await db.call_driver("commit")


Function = Callable[[Library, str], Awaitable[None]]
REFUSALS: dict[Function, str | None] = {
    inserts: None,
    uses_savepoint: None,
    catches_error: None,
    changes_schema: None,
    calls_commit: CONTROLS,
    hides_commit_statement: CONTROLS,
    calls_rollback: LOST,
    runs_rollback_statement: CONTROLS,
    closes: LOST,
    writes_elsewhere: "outside its transaction",
    writes_to_myisam: "uses MyISAM",
    rolls_back_in_driver: LOST,
    commits_in_driver: None,
}


def refusal_of_setup(setup: Setup) -> str | None:
    if setup.opener == "several_binds":
        return "isn't bound to a default database"
    if setup.opener == "nested":
        return "inside another `atomic` block"
    is_harmless = (setup.server, setup.mode) == ("sqlite", "autocommit")
    if setup.library is SqlAlchemy and "autocommit" in setup.mode and not is_harmless:
        return "autocommit mode"
    return None


def expected_refusal(setup: Setup, dialect: str, function: Function) -> str | None:
    if refusal := refusal_of_setup(setup):
        return refusal
    if function is catches_error and dialect == "postgresql":
        return LOST
    if function is changes_schema and dialect == "mysql":
        return "commits implicitly"
    if function is calls_rollback and setup.library in (Psycopg, Django):
        return CONTROLS
    if setup.library is Sqlite and function is runs_rollback_statement:
        return LOST
    if setup.library is Sqlite and function in (rolls_back_in_driver, commits_in_driver):
        return CONTROLS  # `executescript` begins with a commit
    if setup.opener == "joined" and function in (calls_commit, closes):
        return None  # neither affects the transaction of the connection
    return REFUSALS[function]


# --- Crash points ---------------------------------------------------------------------------------


class Crash(BaseException):
    """Ends an attempt without giving it a chance to recover, as the death of its process does."""


CRASHES = ("none", "crash in function", "error in function", "lost connection", "after commit")


class Cell:
    """Runs a step until it has a result or a refusal. The first attempt meets the crash point."""

    def __init__(self, db: Library, setup: Setup, function: Function, crash: str) -> None:
        self._db, self._function, self._crash = db, function, crash
        self._connect = getattr(db, f"open_{setup.opener}")
        self._session = 0
        self.number = next(_numbers)
        self.has_returned = False  # the function has reached its end

    async def run(self) -> str | None:
        """Returns the refusal, if there is one."""
        errors = list[BaseException]()
        for _ in range(3):
            try:
                recorded = await self._attempt()
                self._raise_at("after commit", Crash())
            except PauseForPeople as refusal:
                return str(refusal)
            except (Crash, Exception) as error:
                errors.append(error)
            else:
                assert recorded.content == b"%d" % self.number
                return None
        raise AssertionError("the step is retried forever") from errors[-1]

    async def _attempt(self) -> Any:
        def work(*db: Any) -> str:
            return run_blocking(self._work(*db))

        current_record.set(Record(f"inv_{self.number}/1/2", "book", str.encode, self._on_commit))
        function = self._work if self._db.is_async else work
        return await resolve(in_transaction(function, self._connect)())

    async def _work(self, db: Any = None) -> str:
        self._db.db, dialect = db, self._db.server.dialect
        if self._crash == "lost connection" and dialect != "sqlite":
            function = "connection_id" if dialect == "mysql" else "pg_backend_pid"
            self._session = await self._db.execute(f"select {function}()")
        await self._function(self._db, f"insert into orders values ({self.number})")
        self.has_returned = True
        self._raise_at("crash in function", Crash())
        self._raise_at("error in function", OSError("a transient error"))
        return str(self.number)

    def _on_commit(self) -> None:
        if self._crash == "lost connection" and self._session:
            self._crash = "none"
            self._db.server.disconnect(self._session)
        self._raise_at("lost connection", Crash())

    def _raise_at(self, crash: str, error: BaseException) -> None:
        if self._crash == crash:
            self._crash = "none"
            raise error


@pytest.mark.parametrize("setup", [*setups()], ids=str)
def test_one_row_or_a_refusal(servers: Servers, setup: Setup) -> None:
    checking = check_setup(servers[setup.server], setup)
    wrong = asyncio.run(checking) if is_async(setup.driver) else run_blocking(checking)
    assert not wrong, "\n".join(wrong)


async def check_setup(server: Server, setup: Setup) -> list[str]:
    """Returns the cells with a wrong outcome."""
    db, wrong = setup.library(server, setup.driver, setup.mode), []
    async with AsyncExitStack() as stack:
        await db.start(stack)
        await create_tables(db)
        for function in REFUSALS:
            if function is writes_to_myisam and server.dialect != "mysql":
                continue
            expected = expected_refusal(setup, server.dialect, function)
            for crash in CRASHES:
                if crash == "lost connection" and function is not inserts:
                    continue  # reconnecting is slow, and all functions commit in the same way
                if crash == "lost connection" and setup.driver == "pg8000":
                    continue  # it doesn't close a broken socket, and warnings are errors
                cell = Cell(db, setup, function, crash)
                refusal = await cell.run()
                if refusal is not None and function is commits_in_driver:
                    refusal = await cell.run()  # an operator resumes it
                rows = count_orders(server, cell.number)
                if not is_right(function, expected, refusal, rows):
                    wrong.append(f"{function.__name__}, {crash}: {rows} rows, {refusal}")
                if not cell.has_returned:
                    break  # it is refused before any crash point
    return wrong


def is_right(function: Function, expected: str | None, refusal: str | None, rows: int) -> bool:
    if expected is not None:
        return rows == 0 and expected in (refusal or "")
    if function is commits_in_driver and refusal is not None:  # perdure can't prevent this commit
        return rows == 1 and "committed its own transaction" in refusal
    return rows == 1 and refusal is None


async def create_tables(db: Library) -> None:
    await resolve(create_step_table(db.open_plain))
    db.server.query("create table if not exists orders (number integer)")
    db.server.query("delete from orders")
    if db.server.dialect == "mysql":
        db.server.query("create table if not exists myisam_orders (number integer) engine = MyISAM")


def count_orders(server: Server, number: int) -> int:
    tables = ("orders", "myisam_orders") if server.dialect == "mysql" else ("orders",)
    return sum(len(server.query(f"select 1 from {t} where number = {number}")) for t in tables)
