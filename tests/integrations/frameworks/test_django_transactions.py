"""A task is sent only if its transaction commits, however that is managed.

The backend has no ``url`` here, so it collects the tasks instead of sending them.
"""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext, suppress

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import DatabaseError, connection, connections, transaction
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.postgres.database import Database

from perdure import OutsideStep, Service, Unreachable
from perdure.django import outbox
from perdure.django.tasks_api import TaskResultDoesNotExist, task_backends


def sent() -> list[int]:
    return [each.args[0] for each in task_backends["default"].results]


def with_options(**options):
    return override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})


def execute(statement: str, alias: str = "default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


@pytest.fixture(autouse=True)
def no_earlier_tasks():
    task_backends["default"].clear()


@pytest.fixture
def add_database(monkeypatch):
    def add(**changes) -> None:
        monkeypatch.setitem(connections.settings, "other", connection.settings_dict | changes)

    yield add
    connections["other"].close()
    del connections["other"]


@pytest.mark.parametrize("is_setting", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
def test_manual_transactions(is_setting, has_block, monkeypatch):
    def enqueue(number: int) -> None:
        with transaction.atomic() if has_block else nullcontext():
            tasks.add.enqueue(number)

    if is_setting:
        monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    else:
        transaction.set_autocommit(False)
    enqueue(1)
    transaction.rollback()
    enqueue(2)
    assert sent() == []
    transaction.commit()
    assert sent() == [2]
    transaction.commit()
    transaction.set_autocommit(True)
    assert sent() == [2]


def test_closing_without_a_commit_warns(caplog):
    transaction.set_autocommit(False)
    tasks.add.enqueue(1)
    connection.close()
    with transaction.atomic():
        pass
    assert sent() == []
    assert "closed without a commit" in caplog.text


def test_savepoints():
    with transaction.atomic():
        tasks.add.enqueue(1)
        savepoint = connection.savepoint()
        tasks.add.enqueue(2)
        transaction.savepoint_rollback(savepoint)
        with suppress(KeyError), transaction.atomic():
            tasks.add.enqueue(3)
            raise KeyError
        with transaction.atomic():
            tasks.add.enqueue(4)
        with suppress(KeyError), transaction.atomic():
            raise KeyError
    assert sent() == [1, 4]


def test_raw_transaction_is_rejected():
    execute("begin")
    with pytest.raises(transaction.TransactionManagementError, match="didn't begin"):
        tasks.add.enqueue(1)


def test_transactions_of_other_databases(add_database, tmp_path):
    add_database(NAME=str(tmp_path / "other.db"))
    with transaction.atomic("other"):
        tasks.add.enqueue(1)
        transaction.set_rollback(True, "other")
    with transaction.atomic("other"):
        with transaction.atomic():
            tasks.add.enqueue(2)
        assert sent() == []
    with with_options(database="default"), transaction.atomic("other"):
        tasks.add.enqueue(3)
        assert sent() == [2, 3]


@pytest.mark.parametrize("is_blocking", [False, True])
def test_coroutine_joins_the_transaction_of_its_caller(is_blocking):
    async def enqueue(number: int) -> None:
        tasks.add.enqueue(number) if is_blocking else await tasks.add.aenqueue(number)

    for number in (1, 2):
        with transaction.atomic():
            async_to_sync(enqueue)(number)
            transaction.set_rollback(number == 1)
    asyncio.run(enqueue(3))
    assert sent() == [2, 3]


orders = Service("EnqueuingOrders", elsewhere=True)


@orders.handler
async def enqueue_in_handler() -> str:
    try:
        return str(tasks.add.enqueue(1).id)
    except OutsideStep as error:
        return str(error)


def test_handler_cannot_enqueue(durable):
    assert "run_task" in durable.run(enqueue_in_handler).result
    assert sent() == []


@pytest.mark.slow
def test_tests_send_only_if_asked():
    setup_test_environment()
    try:
        with with_options(url="http://127.0.0.1:1", outbox=True):
            result = tasks.add.enqueue(1)
            assert tasks.add.get_result(result.id).status == "READY"
            with pytest.raises(TaskResultDoesNotExist):
                tasks.add.get_result("unknown")
        with with_options(url="http://127.0.0.1:1", send_in_tests=True), pytest.raises(Unreachable):
            tasks.add.enqueue(2)
    finally:
        teardown_test_environment()
    assert sent() == [1]


@pytest.fixture(scope="module")
def postgres_server() -> Iterator[Database]:
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    with database.connect() as db:
        for schema in ("public", '"My App"', "tenant"):
            db.execute(f"create schema if not exists {schema}")
            columns = "handler text, key text, input json, headers json"
            db.execute(f"create table {schema}.perdure_outbox ({columns})")
    yield database
    database.remove()


@pytest.fixture
def postgres(postgres_server, add_database):
    add_database(
        ENGINE="django.db.backends.postgresql",
        HOST=postgres_server.properties["host"],
        NAME="postgres",
        USER="test",
        OPTIONS={"options": r'-c search_path="My\ App",public'},
    )


@pytest.mark.slow
@pytest.mark.usefixtures("postgres")
def test_commit_of_a_failed_transaction_sends_nothing():
    with transaction.atomic("other"):
        tasks.add.enqueue(1)
        with pytest.raises(DatabaseError):
            execute("select 1 / 0", "other")
    assert sent() == []


@pytest.mark.slow
@pytest.mark.usefixtures("postgres")
def test_outbox_follows_the_transaction_and_ignores_the_session_path():
    execute("set search_path = tenant", "other")
    with with_options(outbox=True, database="other", send_in_tests=True):
        for number, end in enumerate(("commit", "rollback")):
            execute("begin", "other")
            tasks.add.enqueue(number)
            execute(end, "other")

        async def enqueue() -> None:
            tasks.add.enqueue(2)

        asyncio.run(enqueue())
        transaction.set_autocommit(False, "other")
        for number, end in enumerate((transaction.commit, transaction.rollback), 3):
            tasks.add.enqueue(number)
            end("other")
    assert outbox.find_schema("other") == "My App"
    rows = execute("""select input -> 'call' -> 'args' from "My App".perdure_outbox""", "other")
    assert rows == [([0],), ([2],), ([3],)]


@pytest.mark.slow
@pytest.mark.usefixtures("postgres")
def test_outbox_row_has_the_context_as_headers(tenant):
    tenant.set("Müller")
    with (
        with_options(outbox=True, database="other", send_in_tests=True),
        transaction.atomic("other"),
    ):
        id = tasks.add.enqueue(1).id
        rows = execute(f"select headers from perdure_outbox where key = '{id}'", "other")
        transaction.set_rollback(True, "other")
    assert rows == [({"x-perdure-context-django-tenant": "M%C3%BCller"},)]
