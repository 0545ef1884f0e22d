"""Creating, migrating and pruning the table ``perdure_steps``."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from django.core.management import call_command
from django.db import transaction
from tests.integrations.once.libraries import Psycopg, SqlAlchemy, django_alias
from tests.integrations.once.servers import Server, Servers
from tests.support.polling import wait_for

from perdure import (
    AccessRefused,
    Embedded,
    Service,
    SyncClient,
    TerminalError,
    Unreachable,
    create_step_table,
    prune_step_table,
    step,
    step_table,
)
from perdure.core.limits import LOOKUP_INVOCATIONS_MAX
from perdure.sdk.steps.once.opening import run_blocking

pytestmark = pytest.mark.slow

DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}
BINARY = {"sqlite": "blob", "postgresql": "bytea", "mysql": "longblob"}
OLD_TABLE = """create table perdure_steps (
    id varchar(200) primary key,
    name text not null,
    result {},
    created_at timestamp not null default current_timestamp
)"""
"""The table of release 0.5.0."""


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def server(request: pytest.FixtureRequest, servers: Servers) -> Server:
    server = servers[request.param]
    for table in ("perdure_steps", "perdure_outbox", "django_migrations"):
        server.query(f"drop table if exists {table}")
    return server


@pytest.fixture
def engine(server: Server) -> Iterator[Any]:
    library, stack = SqlAlchemy(server, DRIVERS[server.dialect], "default"), AsyncExitStack()
    run_blocking(library.start(stack))
    yield library.engine
    run_blocking(stack.aclose())


def autogenerate(engine: Any) -> list[str]:
    """Returns the operations that Alembic proposes for the table."""
    metadata = sa.MetaData()
    assert step_table(metadata) is step_table(metadata)
    options = {
        "compare_server_default": True,
        "include_name": lambda name, kind, _: kind != "table" or name == "perdure_steps",
    }
    with engine.connect() as connection:
        found = compare_metadata(MigrationContext.configure(connection, opts=options), metadata)
    names = [each[0] for group in found for each in (group if type(group) is list else [group])]
    # SQLite reports the primary key of the old table as nullable.
    return [each for each in names if (each, engine.name) != ("modify_nullable", "sqlite")]


def test_alembic_agrees_with_the_table(server: Server, engine: Any) -> None:
    assert autogenerate(engine) == ["add_table", "add_index"]
    server.query(OLD_TABLE.format(BINARY[server.dialect]))
    assert autogenerate(engine) == ["add_index"]
    for _ in range(2):
        create_step_table(engine.begin)
        assert autogenerate(engine) == []
    server.query("drop table perdure_steps")
    step_table(sa.MetaData()).create(engine)
    create_step_table(engine.begin)
    assert autogenerate(engine) == []


def test_django_migrations_add_the_index(server: Server, engine: Any) -> None:
    migrate = partial(call_command, "migrate", "perdure", database="shop", verbosity=0)
    with django_alias("shop", server):
        migrate("0002")
        server.query("drop table perdure_steps")
        server.query(OLD_TABLE.format(BINARY[server.dialect]))
        migrate()
        assert autogenerate(engine) == []
        migrate("zero")
        migrate()
        assert autogenerate(engine) == []


@contextmanager
def running_shop(server: Server, connect: Any) -> Iterator[tuple[Embedded, str]]:
    """Yields a server with a completed invocation, and the id of a waiting one. Both have a row."""
    shop = Service("Shop", elsewhere=True)

    @step(once=connect)
    def book(_: Any) -> None: ...

    @shop.handler
    async def buy(seconds: int) -> None:
        await book()
        if seconds < 0:
            raise TerminalError("out of stock")
        await asyncio.sleep(seconds)

    node = Embedded(None, shop, admin="127.0.0.1:0")
    with node as client:
        client.call(buy, 0)
        waiting = client.send(buy, 3600)
        wait_for(lambda: len(server.query("select id from perdure_steps")) == 2)
        yield node, waiting.id


def test_pruning_keeps_rows_of_unfinished_invocations(server: Server, engine: Any) -> None:
    server.query(OLD_TABLE.format(BINARY[server.dialect]))  # neither needs the index
    with running_shop(server, engine.begin) as (node, waiting):
        prune = partial(prune_step_table, admin_url=node.admin_url)
        purged = f"{waiting[:10]}{'1' if waiting[10] == '0' else '0'}{waiting[11:]}"
        numbers = range(LOOKUP_INVOCATIONS_MAX + 1)
        rows = ", ".join(f"('{id}/0/{n}', 'book')" for id in (waiting, purged) for n in numbers)
        server.query(f"insert into perdure_steps (id, name) values {rows}")
        assert prune(engine.begin) == 0
        server.query("update perdure_steps set created_at = '2020-01-01 00:00:00'")
        assert prune(engine.begin, older_than=timedelta(days=365 * 20)) == 0
        with django_alias("shop", server):
            assert prune(partial(transaction.atomic, "shop")) == len(numbers) + 1
    kept = [id.partition("/")[0] for (id,) in server.query("select id from perdure_steps")]
    assert kept == [waiting] * (len(numbers) + 1)


@pytest.mark.parametrize("server", ["sqlite"], indirect=True)
def test_pruning_keeps_rows_of_a_failure_that_can_continue(server: Server, engine: Any) -> None:
    create_step_table(engine.begin)
    with running_shop(server, engine.begin) as (node, _), SyncClient(node.admin_url) as admin:
        prune = partial(prune_step_table, engine.begin, older_than=0, admin_url=node.admin_url)
        with pytest.raises(TerminalError, match="out of stock"):
            admin.request(
                "POST", "/perdure/call/Shop/buy", b"-1", {"content-type": "application/json"}
            )
        assert prune() == 1
        [failed] = json.loads(admin.request("GET", "/perdure/invocations?result=failed", b"", {}))[
            "invocations"
        ]
        admin.request("PATCH", f"/invocations/{failed['id']}/purge-journal", b"", {})
        assert prune() == 1


def test_pruning_keeps_rows_of_other_installations(server: Server, engine: Any) -> None:
    create_step_table(engine.begin)
    with running_shop(server, engine.begin):
        pass
    other = Embedded(None, Service("Other", elsewhere=True), admin="127.0.0.1:0")
    with other:
        assert prune_step_table(engine.begin, older_than=0, admin_url=other.admin_url) == 0
        server.query("update perdure_steps set name = 'book'")  # as release 0.7.0 wrote them
        assert prune_step_table(engine.begin, older_than=0, admin_url=other.admin_url) == 2


@pytest.mark.parametrize("server", ["postgres"], indirect=True)
def test_pruning_stops_if_the_server_cannot_vouch(server: Server, engine: Any) -> None:
    async def prune(**options: Any) -> int:
        async with AsyncExitStack() as stack:
            library = Psycopg(server, "async", "default")
            await library.start(stack)
            return await prune_step_table(library.open_connect, older_than=0, **options)

    create_step_table(engine.begin)
    with running_shop(server, engine.begin) as (node, _), SyncClient(node.admin_url) as admin:
        body = b'{"name": "other", "rights": ["look"], "services": ["Other"]}'
        key = admin.request("POST", "/perdure/keys", body, {"content-type": "application/json"})
        with pytest.raises(AccessRefused, match="isn't limited"):
            asyncio.run(prune(admin_url=node.admin_url, token=json.loads(key)["key"]))
        assert asyncio.run(prune(admin_url=node.admin_url)) == 1
    with pytest.raises(Unreachable):
        prune_step_table(engine.begin, older_than=0, admin_url=node.admin_url)
    assert len(server.query("select id from perdure_steps")) == 1
