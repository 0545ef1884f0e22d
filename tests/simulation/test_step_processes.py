"""No step's process outlives its worker.

The kernel enforces this (core/processes/child_process.py), so a simulation would only check its
own model. These tests use real processes instead.
"""

import os
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a watchdog kills with a delay"),
]

_TIMEOUT_S = 120
_WORKER = """
import asyncio, socket, subprocess, sys
from perdure import Embedded, Service, step

tools = Service("Tools")

@step(process=MODE)
def echo(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        subprocess.run(["cat"], stdin=connection, stdout=connection)

@tools.handler
async def run(port: int) -> None:
    await echo(port)

async def main() -> None:
    async with Embedded(sys.argv[2], tools) as durable:
        await durable.call(run, int(sys.argv[1]))

if __name__ == "__main__":
    asyncio.run(main())
"""
_WITHOUT_LIFELINE = """
from perdure.core.processes import child_process
child_process._kill_on_hangup = lambda end, group: True
"""


def outlives_its_worker(folder: Path, mode: bool | str = True) -> bool:
    """Kills a worker. Returns whether the program that its step has started still responds."""
    (folder / "worker.py").write_text(_WORKER.replace("MODE", repr(mode)))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(_TIMEOUT_S)
        command = [sys.executable, "worker.py", str(listener.getsockname()[1]), "data"]
        env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(folder), *sys.path])}
        with subprocess.Popen(command, cwd=folder, env=env) as worker:
            try:
                connection, _ = listener.accept()
                connection.settimeout(_TIMEOUT_S)
                assert responds(connection)
            finally:
                worker.kill()
    # The kernel sends its signals before the worker can be reaped. Survivors end with the socket.
    with connection:
        return responds(connection)


def responds(connection: socket.socket) -> bool:
    """Returns False once every process has closed the other end."""
    with suppress(ConnectionError):
        connection.sendall(b"?")
        return connection.recv(1) == b"?"
    return False


@pytest.mark.parametrize("mode", [True, "fork"])
def test_no_process_of_a_step_outlives_its_worker(tmp_path: Path, mode: bool | str) -> None:
    assert not outlives_its_worker(tmp_path, mode)


@pytest.mark.long
def test_mutation_without_the_lifeline_is_noticed(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(_WITHOUT_LIFELINE)
    assert outlives_its_worker(tmp_path)
