"""Kills a program with ``kill -9`` while its steps commit with rows of a database, exactly once.

Most kills come right between the commit of a step and its record. The others come at any moment.
``python -m tests.sdk.once_crashes sqlite3 psycopg sqlalchemy --kills 3000 --seed 1``
"""

import argparse
import asyncio
import os
import signal
import sqlite3
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Timer
from typing import Any

from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from tests.integrations.postgres.database import Database

from perdure import Embedded, Service, create_step_table, step
from perdure.sdk.steps.once import transactions

AT_ONCE = 6
_INSERT = "insert into orders (number) values ({}) returning id"
_TABLE = "create table orders (id {} primary key, number integer not null)"
sessions = async_sessionmaker()
connect: Callable[[], Any]


def _connect() -> Any:
    return connect()


@step(once=_connect)
def book(db: Any, number: int) -> int:
    """Books an order with ``sqlite3`` or psycopg."""
    place = "?" if isinstance(db, sqlite3.Connection) else "%s"
    found: int = db.execute(_INSERT.format(place), (number,)).fetchone()[0]
    return found


@step(once=sessions)
async def book_in_session(db: AsyncSession, number: int) -> int:
    found: int = (await db.execute(text(_INSERT.format(":n")), {"n": number})).scalar_one()
    return found


orders = Service("Orders", elsewhere=True)


@orders.handler
async def order(number: int, has_session: bool) -> int:
    return await (book_in_session if has_session else book)(number)


def check(
    library: str, *, kills: int, seed: int, folder: Path, server: Database | None = None
) -> str:
    """Makes orders until the program was killed so often. Returns a summary.

    Raises:
        AssertionError: an order is missing, or has two rows.
    """
    global connect
    if server is None:
        connect = partial(sqlite3.connect, folder / "orders.db")
    else:
        connect = server.connect
        address = f"host={server.properties['host']}&user=test"
        url = f"postgresql+psycopg:///postgres?{address}"
        sessions.configure(bind=create_async_engine(url, poolclass=NullPool))
    with connect() as db:
        db.execute("drop table if exists orders")
        db.execute(_TABLE.format("integer" if server is None else "serial"))
    create_step_table(connect)
    dice, killed, in_gap, first, is_done = Random(seed), 0, 0, 0, False
    while killed < kills or not is_done:
        is_timed = killed < kills and dice.random() < 0.2
        chance, limit_s = 0.0 if is_timed or killed >= kills else 0.4, dice.uniform(0.01, 0.3)
        child = os.fork()
        if child == 0:
            if is_timed:
                Timer(limit_s, _kill).start()
            _run_child(folder / "engine", library, first, dice, chance)
        _, status = os.waitpid(child, 0)
        is_done = not os.WIFSIGNALED(status)
        if not is_done:
            assert os.WTERMSIG(status) == signal.SIGKILL
            killed += 1
            in_gap += not is_timed
        else:
            assert os.WEXITSTATUS(status) == 0, f"seed {seed}, after {killed} kills"
            first += AT_ONCE
    with connect() as db:
        rows = sorted(row[0] for row in db.execute("select number from orders"))
    assert rows == [*range(first)]
    return f"{killed} kills, {in_gap} between commit and record; {first} orders, each has one row"


def _kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _run_child(folder: Path, library: str, first: int, dice: Random, chance: float) -> None:
    """Makes some orders, or goes on with them. Never returns."""
    recorded = transactions.Recorded

    def die_after_commit(content: bytes) -> Any:
        if dice.random() < chance:
            _kill()
        return recorded(content)

    transactions.Recorded = die_after_commit  # type: ignore[assignment,misc]
    code = 1
    try:
        asyncio.run(_make_orders(folder, first, library == "sqlalchemy"))
        code = 0
    finally:
        os._exit(code)


async def _make_orders(folder: Path, first: int, has_session: bool) -> None:
    async with Embedded(folder, orders) as engine, asyncio.timeout(60):
        calls = [
            engine.using(idempotency_key=f"order-{number}").call(order, number, has_session)
            for number in range(first, first + AT_ONCE)
        ]
        ids = await asyncio.gather(*calls)
    with connect() as db:
        rows = dict(db.execute("select id, number from orders").fetchall())
    assert [rows[id] for id in ids] == [*range(first, first + AT_ONCE)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("libraries", nargs="+", choices=("sqlite3", "psycopg", "sqlalchemy"))
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    for library in options.libraries:
        server = None if library == "sqlite3" else Database()
        with TemporaryDirectory() as folder:
            found = check(
                library,
                kills=options.kills,
                seed=options.seed,
                folder=Path(folder),
                server=server,
            )
        print(f"{library}, seed {options.seed}: {found}", flush=True)
        if server is not None:
            server.remove()


if __name__ == "__main__":
    main()
