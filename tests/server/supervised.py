"""A program whose steps show what happens to its workers, and two ways to supervise it."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.sdk.connected_processes import Server, connected, ledger
from tests.support.polling import wait_for

PROGRAM = """
import multiprocessing, os, re, subprocess, time
from pathlib import Path
from perdure import Service, step

shop = Service("Shop")
folder = Path(__file__).parent
ballast = []

def note(pid: int) -> None:
    with (folder / "ledger").open("a") as ledger:
        print(pid, file=ledger)

@step
def act(action: str) -> int:
    if action == "hold":
        note(os.getpid())
        while not (folder / "release").exists():
            time.sleep(0.01)
    if action in ("spawn", "freeze"):
        note(subprocess.Popen(["sleep", "120"]).pid)
    if action == "freeze":
        re.match("(a+)+$", "a" * 99 + "b")  # holds the GIL
    if action == "leak":
        ballast.append(b"x" * 300_000_000)
    if action == "print":
        print(("x" * 999 + "\\n") * 10_000)
    if action == "fork":
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(120,))
        child.start()
        child.terminate()
        child.join(20)
        return child.exitcode
    return os.getpid()

@shop.handler
async def do(action: str) -> int:
    return await act(action)

@shop.handler
async def version() -> str:
    return "VERSION"
"""
COMMANDS = ("server", "run")


class Supervised(NamedTuple):
    """A server, and the process that supervises its workers: the server itself or `perdure run`."""

    server: Server
    supervisor: "subprocess.Popen[str]"
    folder: Path

    def do(self, action: str = "nothing") -> int:
        return self.server.call("Shop/do", action)

    def begin(self, action: str) -> tuple[str, int]:
        """Starts a step. Returns its invocation, and the process id that it notes."""
        count = len(ledger(self.folder))
        sent = self.server.call("Shop/do/send", action)["invocationId"]
        return sent, int(wait_for(lambda: ledger(self.folder)[count:], bool)[0])

    def release(self) -> None:
        (self.folder / "release").touch()


def write(folder: Path, version: int = 1, text: str = PROGRAM) -> Path:
    file = folder / "shop.py"
    file.write_text(text.replace("VERSION", f"v{version}"))
    os.utime(file, (10**9 + 10 * version,) * 2)  # or Python might use the old bytecode
    return file


@contextmanager
def supervised(
    folder: Path, command: str, *options: str, stderr: int | None = None, text: str = PROGRAM
) -> Iterator[Supervised]:
    program = write(folder, text=text)
    own = (str(program), "--processes", "1", *options) if command != "run" else ()
    server = Server(folder / "data", *own, command=command if own else "server")
    with ExitStack() as stack:
        server.start(stderr)
        stack.callback(server.kill)
        supervisor = server.process
        if command == "run":
            supervisor = stack.enter_context(connected(program, server.ingress_url, *options))
        wait_for(lambda: server.admin("GET", "services")["services"], bool)
        yield Supervised(server, supervisor, folder)


def wait_until_gone(*pids: int) -> None:
    command = ["ps", "-o", "stat=", "-p", ",".join(map(str, pids))]
    wait_for(
        lambda: subprocess.run(command, capture_output=True, text=True, check=False).stdout.split(),
        lambda states: all(state.startswith("Z") for state in states),
    )
