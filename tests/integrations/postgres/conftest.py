"""A PostgreSQL server with the table of the documentation, and a node that can read it."""

from collections.abc import Iterator

import pytest
from tests.admin.api.running_node import RunningNode, serve
from tests.integrations.postgres.database import Database, table_of_document
from tests.integrations.postgres.outbox_node import set_up, start


@pytest.fixture(scope="module")
def database() -> Iterator[Database]:
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    with database.connect() as connection:
        connection.execute(table_of_document())
    yield database
    database.remove()


@pytest.fixture(scope="module")
def service() -> Iterator[str]:
    url, process = serve("tests.integrations.postgres.services:APP")
    yield url
    process.kill()
    process.wait()


@pytest.fixture(scope="module")
def node(
    database: Database, service: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningNode]:
    node = start(tmp_path_factory.mktemp("node"))
    set_up(node, database, service)
    yield node
    node.stop()


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.node.sources.postgres.POSTGRES_POLL_MS", 20)
    monkeypatch.setattr("perdure.node.sources.table_consumer.POSTGRES_POLL_MS", 20)
    monkeypatch.setattr("perdure.node.sources.postgres_table.POSTGRES_CHECK_IDLE_MS", 0)
    monkeypatch.setattr("perdure.node.sources.postgres_table.POSTGRES_CHECK_BUSY_MS", 0)
