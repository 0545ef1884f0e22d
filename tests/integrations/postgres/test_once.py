"""Steps that commit with the user's rows, in PostgreSQL."""

import asyncio
import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from tests.integrations.postgres.database import Database, find_programs

from perdure import create_step_table
from perdure.sdk.steps.once.transactions import Record, Recorded, current_record, in_transaction

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs/python/databases.md"


@pytest.mark.long
def test_kills_between_commit_and_record() -> None:
    find_programs()
    libraries = "psycopg", "sqlalchemy"
    command = [sys.executable, "-m", "tests.sdk.once_crashes", *libraries, "--kills", "12"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


def begin_twice(function: Callable[[], Any], is_running: Callable[[], bool]) -> list[Recorded]:
    """Runs the same step again while it still runs."""

    def run(number: int) -> Recorded:
        current_record.set(Record("inv_1/2/3", "work", str.encode, lambda: None))
        while number == 1 and not is_running():
            pass
        found: Recorded = function()
        return found

    with ThreadPoolExecutor(2) as threads:
        return [*threads.map(run, range(2))]


def test_second_try_waits_for_the_first(database: Database) -> None:
    """As after a process that was paused, and goes on beside its successor."""
    calls = list[str]()

    def work(db: Any) -> str:
        calls.append("work")
        with database.connect() as other:
            while not other.execute("select 1 from pg_locks where not granted").fetchone():
                pass
        return f"done {db.info.backend_pid}"

    with ConnectionPool(kwargs=database.properties, min_size=2) as pool:
        create_step_table(pool.connection)
        first, second = begin_twice(in_transaction(work, pool.connection), lambda: bool(calls))
    assert first == second
    assert calls == ["work"]


def test_statements_of_the_page(database: Database) -> None:
    (create,) = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)

    async def count(_: Any) -> int:
        return 1

    async def run() -> None:
        async with AsyncConnectionPool(kwargs=database.properties, open=False) as pool:
            current_record.set(
                Record("inv_4/5/6", "count", lambda value: b"%d" % value, lambda: None)
            )
            assert await in_transaction(count, pool.connection)() == Recorded(b"1")
            await create_step_table(pool.connection)

    with database.connect() as db:
        db.execute("drop table if exists perdure_steps")
        db.execute(create)
        asyncio.run(run())
        indexes = db.execute("select 1 from pg_indexes where tablename = 'perdure_steps'")
        assert indexes.rowcount == 2  # `create_step_table` has recognized the documented index
