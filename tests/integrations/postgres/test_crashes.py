"""A large application's outbox survives ``kill -9`` of the server and a crash of PostgreSQL."""

import asyncio
import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from tests.admin.api.running_node import request, serve
from tests.integrations.postgres.database import Database
from tests.integrations.postgres.job_services import HANDLER_COUNT
from tests.integrations.postgres.outbox_node import rows
from tests.support.polling import wait_for
from tests.support.server_process import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.long]

ROW_COUNT = 10_000
_INSERT = (
    "insert into perdure_outbox (handler, input) "
    f"select 'Jobs/job' || mod(abs(n), {HANDLER_COUNT}), to_json(n) from unnest(%s::int[]) as n"
)


def admin(server: ServerProcess, method: str, path: str, body: object = None) -> Any:
    content = b"" if body is None else json.dumps(body).encode()
    url, headers = f"http://127.0.0.1:{server.admin_port}", {"content-type": "application/json"}
    response = request(url, method, path, content, headers)
    assert response.status < 300, response
    return response.json()


def start(server: ServerProcess) -> None:
    server.start()
    asyncio.run(server.wait_healthy())


def test_each_committed_row_runs_once(database: Database, tmp_path: Path) -> None:
    log, server = tmp_path / "jobs.log", ServerProcess(tmp_path)
    log.touch()

    def invocations() -> list[tuple[int, ...]]:
        # An attempt that the kill interrupts is repeated, but with the same invocation ID.
        lines = set(log.read_text().split("\n")[:-1])
        return sorted(tuple(map(int, line.split()[:2])) for line in lines)

    with database.connect() as connection:
        connection.execute("create role reader login connection limit 4")
        connection.execute("grant select, update, delete on perdure_outbox to reader")
    with ExitStack() as stack:
        url, service = serve("tests.integrations.postgres.job_services:APP", {"JOB_LOG": str(log)})
        stack.callback(service.wait)
        stack.callback(service.kill)
        stack.callback(server.close)
        start(server)
        admin(server, "POST", "/deployments", {"uri": url})
        properties = database.properties | {"user": "reader"}
        admin(server, "PUT", "/perdure/databases/main", {"properties": properties})
        subscription = {"source": "postgres://main/perdure_outbox", "sink": "service://*/*"}
        admin(server, "POST", "/subscriptions", subscription)
        half = ROW_COUNT // 2
        for first in (0, half):
            with database.connect() as connection:
                with connection.transaction(force_rollback=True):
                    connection.execute(_INSERT, ([*range(-500, 0)],))
                connection.execute(_INSERT, ([*range(first, first + half)],))
            left = wait_for(lambda: rows(database), lambda count: count < half, interval=0.02)
            print(f"crashing with {left} rows left")
            if first == 0:
                server.kill()
                start(server)
            else:
                database.stop()
                database.start()
            wait_for(lambda: rows(database) == 0, details=server.log_tail)
        wait_for(lambda: len(invocations()) >= ROW_COUNT, details=server.log_tail)
        (progress,) = admin(server, "GET", "/perdure/sources")["subscriptions"]
    assert (progress["records"], progress["parked"]) == (ROW_COUNT, 0)
    assert invocations() == [(number, number % HANDLER_COUNT) for number in range(ROW_COUNT)]
    assert "too many connections" not in database.log.read_text()
