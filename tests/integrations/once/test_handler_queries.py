"""A handler that uses a database between steps pauses, even if the driver is written in C."""

import psycopg
import pytest
from sqlalchemy import StaticPool, create_engine
from tests.sdk.strict_runs import run

from perdure import step
from perdure.embed.testing.errors import Stuck


@pytest.fixture
def properties(servers):
    return {"host": servers["postgres"].address, "dbname": "postgres", "user": "test"}


@pytest.fixture(params=["psycopg", "sqlalchemy", "sqlalchemy-sqlite"])
def query(request, tmp_path):
    """A function that uses a connection which is already open."""
    if request.param == "psycopg":
        with psycopg.connect(**request.getfixturevalue("properties")) as db:
            yield lambda: db.execute("select 1").fetchone()[0]
        return
    if request.param == "sqlalchemy":
        properties = request.getfixturevalue("properties")
        engine = create_engine("postgresql+psycopg://", connect_args=properties)
    else:
        engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    select_one(engine)
    yield lambda: select_one(engine)
    engine.dispose()


def select_one(engine):
    with engine.connect() as db:
        return db.exec_driver_sql("select 1").scalar()


def test_query_in_a_handler_pauses(query):
    async def work() -> int:
        return query()

    with pytest.raises(Stuck, match=r"a database.*PY0003"):
        run(work)


def test_query_in_a_step_runs(query):
    async def work() -> int:
        return await step(query, name="query")()

    assert run(work) == 1


def test_handler_can_use_a_database_in_memory():
    engine = create_engine("sqlite://", poolclass=StaticPool)
    select_one(engine)

    async def work() -> int:
        return select_one(engine)

    assert run(work) == 1
    engine.dispose()
