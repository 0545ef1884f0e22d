"""Runs a program in one supervised worker, under ``perdure up`` or ``perdure run --connect``."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.support.calls import NoResponse, post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.command_line import PERDURE
from tests.support.polling import until
from tests.support.server_process import ServerProcess

WAIT_SECONDS = 90


class Supervised:
    """A server and the supervisor of its worker, which may be the same process.

    The program must have a service ``Jobs`` with a handler ``pid``.
    """

    def __init__(self, server: ServerProcess, supervisor: ManagedProcess) -> None:
        self.server = server
        self.supervisor = supervisor

    async def send(self, handler: str, value: object) -> str:
        response = await post_json(self.server.ingress_port, f"/Jobs/{handler}/send", value, {})
        return response.json()["invocationId"]

    async def describe(self, id: str) -> Any:
        return (await request(self.server.admin_port, "GET", f"/perdure/invocations/{id}")).json()

    async def result(self, id: str) -> Any:
        path = f"/restate/invocation/{id}/output"
        response = await request(self.server.ingress_port, "GET", path)
        return response.json() if response.body else None

    async def wait_for_status(self, id: str, status: str) -> None:
        await until(
            lambda: self.describe(id),
            lambda found: found["status"] == status,
            details=lambda: self.server.log_tail() + self.supervisor.log_tail(),
        )

    async def wait_for_worker(self, other_than: int | None = None) -> int:
        """Returns the process id of a worker that answers calls."""

        async def call() -> int | None:
            try:
                response = await request(self.server.ingress_port, "POST", "/Jobs/pid")
            except NoResponse:
                return None
            return response.json() if response.status == 200 else None

        return await until(
            call, lambda pid: pid not in (None, other_than), details=self.supervisor.log_tail
        )

    async def wait_for_log(self, text: str) -> None:
        async def read() -> str:
            return self.supervisor.log_path.read_text()

        await until(read, lambda log: text in log)


@asynccontextmanager
async def supervised(
    folder: Path, source: str, command: str, settings: Mapping[str, str] | None = None
) -> AsyncIterator[Supervised]:
    """``command`` is "up" or "run". The program finds ``folder`` in the variable ``FOLDER``."""
    program = folder / "jobs.py"
    program.write_text(source)
    variables = {"FOLDER": str(folder)}
    settings = {**variables, **(settings or {}), "PERDURE_LOG_LEVEL": "info"}
    if command == "up":
        flags = (str(program), "--processes", "1")
        # Under the default name, commands find the server's socket from its base directory alone.
        supervisor = server = ServerProcess(
            folder, verb="up", flags=flags, settings=settings, node_name="node-1"
        )
    else:
        server = ServerProcess(folder, settings=settings)
        connect = [*PERDURE, command, str(program), "--connect", server.ingress_url]
        supervisor = ManagedProcess("worker", connect, folder / "worker.log", variables)
    with server, supervisor:
        server.start()
        await server.wait_healthy()
        if supervisor is not server:
            supervisor.start()
        yield Supervised(server, supervisor)
