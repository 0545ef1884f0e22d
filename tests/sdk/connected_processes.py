"""A server and processes with handlers that connect to it, as users start them."""

import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess

PROGRAM = """
import asyncio, os
from pathlib import Path
from perdure import Service, step

shop = Service("Shop")
folder = Path(__file__).parent
VERSION = "VERSION_OF_TEST"

@step
async def charge(card: str) -> int:
    with (folder / "ledger").open("a") as ledger:
        ledger.write(f"{card}\\n")
    return 1

@shop.handler
async def buy(card: str, seconds: float = 0) -> str:
    paid = await charge(card)
    await asyncio.sleep(seconds)
    return f"{VERSION} {await charge(card + ' again') + paid}"

@shop.handler
async def version() -> str:
    return VERSION
"""


def write_program(folder: Path, version: str = "v1", name: str = "shop") -> Path:
    """Writes a version of the program. All of them share a ledger of their payments."""
    file = folder / f"{name}.py"
    file.write_text(PROGRAM.replace("VERSION_OF_TEST", version))
    # Python would take the old byte code after a change in the same second that keeps the size.
    changed_at = 10**9 + 10 * int(version[1:])
    os.utime(file, (changed_at, changed_at))
    return file


def ledger(folder: Path) -> list[str]:
    """Returns the payments, in their order."""
    file = folder / "ledger"
    return file.read_text().splitlines() if file.exists() else []


def children_of(parent: int) -> list[int]:
    """Returns the child processes of a process: for a supervisor, its workers."""
    found = subprocess.run(["pgrep", "-P", str(parent)], capture_output=True, check=False)
    return [int(line) for line in found.stdout.split()]


class Server:
    """A ``ServerProcess`` with a user's command line, and blocking calls to its ports."""

    def __init__(
        self, folder: Path, *options: str, command: str = "server", module: str = "perdure"
    ) -> None:
        self._server = server = ServerProcess(folder.parent)
        server.log_path = folder.parent / f"server-{server.ingress_port}.log"
        server.command = [
            *(sys.executable, "-m", module, command, "--json", *options),
            *("--base-dir", str(folder), "--log-level", "warning"),
            *("--ingress-address", f"127.0.0.1:{server.ingress_port}"),
            *("--admin-address", f"127.0.0.1:{server.admin_port}"),
            *("--bind-address", f"127.0.0.1:{free_port()}"),
        ]
        self.ingress_url = self.admin_url = self.node_url = ""

    @property
    def process(self) -> "subprocess.Popen[bytes]":
        return self._server.process

    def start(self, stderr: int | None = None) -> None:
        # Tests configure the server by changing their own environment and directory.
        self._server.environment, self._server.cwd = dict(os.environ), Path.cwd()
        self._server.start(subprocess.PIPE, stderr)
        line = self.process.stdout.readline()
        assert line, self._server.log_tail()
        ready = json.loads(line)
        self.ingress_url, self.admin_url = ready["ingress_url"], ready["admin_url"]
        self.node_url = ready["node_url"]

    def kill(self) -> None:
        """Ends the process as ``kill -9`` does."""
        with self.process as process:  # which also closes its pipe
            process.kill()

    def stop(self) -> None:
        """Ends the process as a service manager does."""
        with self.process as process:
            process.terminate()
            assert process.wait(120) == 0

    def call(self, path: str, body: object = None, timeout: float = 60, key: str = "") -> Any:
        """Calls a handler, and returns its result. ``key``: the idempotency key."""
        return _send(self.ingress_url + path, "POST", body, timeout, key)

    def attach(self, invocation: str) -> Any:
        """Waits for the result of an invocation."""
        return _send(f"{self.ingress_url}restate/invocation/{invocation}/attach", "GET", None, 60)

    def admin(self, method: str, path: str, body: object = None) -> Any:
        return _send(self.admin_url + path, method, body, 60)


def _send(url: str, method: str, body: object, timeout: float, key: str = "") -> Any:
    content = None if body is None else json.dumps(body).encode()
    headers = {} if body is None else {"content-type": "application/json"}
    if key:
        headers["idempotency-key"] = key
    request = urllib.request.Request(url, content, headers, method=method)
    with urllib.request.urlopen(request, timeout=timeout) as response:
        found = response.read()
        return json.loads(found) if found else None


@contextmanager
def server(folder: Path) -> Iterator[Server]:
    """A server that runs until the end of the block, whatever happened to it before."""
    running = Server(folder)
    running.start()
    try:
        yield running
    finally:
        running.kill()


@contextmanager
def connected(
    program: Path, url: str, *options: str, key: str = ""
) -> Iterator[subprocess.Popen[str]]:
    """Runs a program that connects to ``url``, and waits until it is connected."""
    command = [sys.executable, "-m", "perdure", "run", str(program), "--connect", url, *options]
    environment = {**os.environ, "PERDURE_AUTH_TOKEN": key}
    with subprocess.Popen(
        command, stderr=subprocess.PIPE, text=True, env=environment, cwd=program.parent
    ) as process:
        assert process.stderr is not None
        try:
            while not (line := process.stderr.readline()).startswith("Connected"):
                assert line, "the process has ended"
            yield process
        finally:
            process.kill()


@contextmanager
def worker_on_host(program: Path, node: Server, host: str, *options: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PERDURE_HOSTNAME", host)
        with connected(program, node.ingress_url, *options):
            yield
