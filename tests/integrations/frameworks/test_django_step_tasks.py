"""Tasks that a ``once`` step enqueues are sent, even after errors and crashes."""

import asyncio
import logging
import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings
from django.db import connection, transaction
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from tests.integrations.frameworks import django_app as tasks

from perdure import (
    AesGcmCodec,
    App,
    Retry,
    RetryLater,
    Service,
    Unreachable,
    create_step_table,
    step,
)
from perdure.django.backend import Backend
from perdure.django.tasks_api import task_backends
from perdure.proto.automatic_keys import PREFIX
from perdure.sdk.steps.once.database import Refused
from perdure.sdk.steps.once.transactions import Record, current_record, in_transaction
from perdure.testing import Durable

shop = Service("TaskShop", elsewhere=True)


@step(once=transaction.atomic, retry=Retry(tries=1))
def book() -> str:
    transaction.on_commit(lambda: 1 / 0)
    with suppress(ValueError), transaction.atomic():
        tasks.add.enqueue(0)
        raise ValueError
    return str(tasks.add.enqueue(1).id)


@shop.handler
async def buy() -> str:
    return await book()


@pytest.fixture(autouse=True)
def table(database: None) -> Iterator[None]:
    create_step_table(transaction.atomic)
    task_backends["default"].clear()
    yield
    task_backends["default"].clear()


def sent() -> list[Any]:
    """The backend has no ``url`` here, so it collects the tasks."""
    return [(each.id, each.args) for each in task_backends["default"].results]


def count_rows() -> int:
    with connection.cursor() as cursor:
        return len(cursor.execute("select id from perdure_steps").fetchall())


def fail_sending(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    deliver, failures = Backend._deliver, [Unreachable("no server")] * times

    def deliver_later(*args: Any, **kwargs: Any) -> None:
        if failures:
            raise failures.pop()
        deliver(*args, **kwargs)

    monkeypatch.setattr(Backend, "_deliver", deliver_later)


@pytest.mark.parametrize("failures", [0, 8])
def test_task_is_sent_despite_errors_after_the_commit(
    durable: Durable, monkeypatch: pytest.MonkeyPatch, failures: int
) -> None:
    fail_sending(monkeypatch, failures)
    id = durable.run(buy).result
    assert (sent(), count_rows()) == ([(id, [1])], 1)


def test_stored_task_has_an_automatic_key_that_every_release_accepts(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server then remembers the task for the client's retries, whatever the retention."""
    keys = []
    monkeypatch.setattr(Backend, "_deliver", lambda _, entry, *a, **k: keys.append(entry.number))
    durable.run(buy)
    (key,) = keys
    assert re.fullmatch(f"{PREFIX}[0-9a-f]{{32}}", key)


def attempt(work: Callable[..., Any], connect: Callable[[], Any] = transaction.atomic) -> Any:
    current_record.set(Record("inv_1/2/3", "work", str.encode, lambda: None))
    return in_transaction(work, connect)()


def test_only_unsent_tasks_are_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def work() -> str:
        return f"{tasks.add.enqueue(1).id} {tasks.add.enqueue(2).id}"

    fail_sending(monkeypatch, 1)
    with pytest.raises(RetryLater, match=r"couldn't send task inv_.*no server"):
        attempt(work)
    attempt(work)
    assert ([args for _, args in sent()], count_rows()) == ([[2], [1]], 1)


@pytest.mark.parametrize("autocommit", [True, False])
def test_task_survives_a_crash_after_the_commit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, autocommit: bool
) -> None:
    class Crash(BaseException): ...

    def crash() -> None:
        raise Crash

    def work() -> str:
        transaction.on_commit(crash)
        transaction.on_commit(partial(tasks.add.enqueue, 2))
        return str(tasks.add.enqueue(1).id)

    connection.close()
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", autocommit)
    with pytest.raises(Crash):
        attempt(work)
    assert sent() == []
    assert attempt(work) == attempt(work)
    assert sent()[0] == (attempt(work).content.decode(), [1])
    assert ([args for _, args in sent()], count_rows()) == ([[1], [2]], 1)
    (logged,) = [each for each in caplog.messages if "may not have run" in each]
    assert logged.endswith("<locals>.crash")


@pytest.fixture
def other_database(tmp_path: Path) -> Path:
    path = tmp_path / "orders.db"
    create_step_table(partial(sqlite3.connect, path))
    with closing(sqlite3.connect(path)) as db:
        db.execute("create table orders (item text)")
    return path


@pytest.mark.parametrize("library", ["sqlite3", "sqlalchemy", "async sqlalchemy"])
def test_enqueue_is_refused_in_a_step_of_another_library(
    other_database: Path, library: str
) -> None:
    insert = "insert into orders values ('tea')"

    def work(db: Any) -> str:
        db.execute(insert if library == "sqlite3" else text(insert))
        with suppress(Refused):  # catching the refusal must not lose the task silently
            tasks.add.enqueue(1)
        return "booked"

    async def async_work(db: Any) -> str:
        await db.execute(text(insert))
        return str((await tasks.add.aenqueue(1)).id)

    async def run_async() -> None:
        engine = create_async_engine(f"sqlite+aiosqlite:///{other_database}", poolclass=NullPool)
        await attempt(async_work, engine.connect)

    engine = create_engine(f"sqlite:///{other_database}", poolclass=NullPool)
    run = {
        "sqlite3": lambda: attempt(work, partial(sqlite3.connect, other_database)),
        "sqlalchemy": lambda: attempt(work, engine.connect),
        "async sqlalchemy": lambda: asyncio.run(run_async()),
    }[library]
    with pytest.raises(Refused, match=r"enqueues the task \S+\.add, .* in the next step"):
        run()
    with closing(sqlite3.connect(other_database)) as db:
        rows = db.execute("select item from orders union select id from perdure_steps").fetchall()
    assert (sent(), rows) == ([], [])


def test_log_handler_may_enqueue_in_a_step_of_another_library(other_database: Path) -> None:
    class Notify(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            tasks.add.enqueue(1)

    log = logging.Logger("orders")
    log.addHandler(Notify())

    def work(_: Any) -> str:
        log.error("out of tea")
        return "booked"

    assert attempt(work, partial(sqlite3.connect, other_database)).content == b"booked"
    assert [args for _, args in sent()] == [[1]]


def test_codec_encrypts_a_task_that_waits_in_the_table(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    codec, rows = AesGcmCodec({"key": bytes(32)}), list[bytes]()
    monkeypatch.setattr(tasks, "step_codec", codec, raising=False)
    monkeypatch.setitem(
        settings.TASKS["default"], "OPTIONS", {"codec": f"{tasks.__name__}.step_codec"}
    )
    deliver = Backend._deliver

    def fail_once(*args: Any, **kwargs: Any) -> None:
        if not rows:
            with connection.cursor() as cursor:
                rows.extend(
                    bytes(row[0]) for row in cursor.execute("select result from perdure_steps")
                )
            raise Unreachable("no server")
        deliver(*args, **kwargs)

    monkeypatch.setattr(Backend, "_deliver", fail_once)
    durable.serve(App(shop, codec=codec))
    id = durable.run(buy).result
    assert sent() == [(id, [1])]
    assert b"[encoded task: " in b"".join(rows) and b"args" not in b"".join(rows)
