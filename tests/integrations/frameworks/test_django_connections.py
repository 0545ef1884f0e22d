"""Steps treat Django's database connections as requests do."""

import asyncio
import threading

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from tests.support.polling import wait_for

from perdure import Service, TerminalError, step
from perdure.core.executor import PoolExecutor, run_in_executor
from perdure.embed.engine import Embedded
from perdure.sdk.steps.django_connections import close_connections

service = Service("DjangoConnections", elsewhere=True)
used = []


def query() -> None:
    used.append(connections["default"])
    connection.cursor().execute("select 1")


def leak_transaction() -> None:
    transaction.atomic().__enter__()
    query()


async def query_async() -> None:
    await sync_to_async(query)()


@service.handler
async def run(name: str) -> None:
    await step(globals()[name])()


@pytest.mark.parametrize("name", ["query", "query_async"])
def test_step_closes_its_connection(durable, name):
    assert durable.run(run, name).result is None
    assert used.pop().connection is None


@pytest.mark.slow
def test_slow_query_does_not_get_its_cancelled_step_abandoned(caplog):
    reports = Service("DjangoReports", elsewhere=True)
    started, released = threading.Event(), threading.Event()

    def query_slowly() -> None:
        query()
        started.set()
        released.wait(60)

    @step(stop_grace=0.5)
    async def count() -> None:
        await sync_to_async(query_slowly)()

    @reports.handler
    async def report() -> None:
        await count()

    with Embedded(None, reports) as engine:
        invocation = engine.send(report)
        assert started.wait(60)
        invocation.cancel()
        with pytest.raises(TerminalError, match="cancel"):
            invocation.result()
        released.set()
        wrapper = used.pop()
        wait_for(lambda: wrapper.connection is None)
    assert "abandoned" not in caplog.text


def test_thread_recovers_from_a_transaction_that_was_left_open():
    leak_transaction()
    close_connections(only_old=True)
    query()
    assert used.pop() is not used.pop()


def test_persistent_connection_is_closed_once_its_thread_is_idle(monkeypatch):
    def query_and_keep() -> bool:
        query()
        close_connections(only_old=True)
        return used[-1].connection is not None

    async def main() -> None:
        loop, closed = asyncio.get_running_loop(), asyncio.Event()

        def on_idle() -> None:
            close_connections()
            loop.call_soon_threadsafe(closed.set)

        threads = PoolExecutor("test", 1, on_idle, 0.01)
        for _ in range(2):
            assert await run_in_executor(threads, query_and_keep)
            await asyncio.wait_for(closed.wait(), 60)
            closed.clear()
            assert used.pop().connection is None

    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", None)
    asyncio.run(main())
