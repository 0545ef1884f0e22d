"""A server and processes with handlers that connect to it, as users start them."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import send_json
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


class Server(ServerProcess):
    """A server with ``folder`` as its base directory, whose ``start`` blocks until it is ready.

    Its URLs are those that it reports, which end with a slash.
    """

    def __init__(
        self, folder: Path, *options: str, command: str = "server", module: str = "perdure"
    ) -> None:
        super().__init__(
            folder.parent,
            verb=command,
            flags=("--json", *options, "--log-level", "warning"),
            command=(sys.executable, "-m", module),
            base_dir=folder,
            node_name="node-1",
            ports=(free_port(), free_port(), free_port()),
        )
        self.log_path = folder.parent / f"server-{self.ingress_port}.log"
        self._settings = self.environment

    def start(self, stderr: int | None = None) -> None:
        # Tests configure the server by changing their own environment and directory.
        self.environment, self.cwd = {**os.environ, **self._settings}, Path.cwd()
        ready = json.loads(self.start_and_read_line(stderr))
        self.ingress_url, self.admin_url = ready["ingress_url"], ready["admin_url"]
        self.node_url = ready["node_url"]

    def kill(self) -> None:
        """Kills the process, which may have ended already."""
        self.close()

    def stop(self) -> None:
        """Ends the process as a service manager does."""
        assert self.terminate() == 0

    def attach(self, invocation: str) -> Any:
        """Waits for the result of an invocation."""
        return send_json("GET", f"{self.ingress_url}restate/invocation/{invocation}/attach")


@contextmanager
def server(folder: Path) -> Iterator[Server]:
    """A server that runs until the end of the block, whatever happened to it before."""
    with Server(folder) as running:
        running.start()
        yield running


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
