"""A server with one worker that runs a program, on ports that stay the same across restarts."""

import sys
from collections.abc import Sequence
from pathlib import Path

from bench.processes import Process, free_port
from bench.systems.restate_sdk import Perdure, Reference, node_command


class Program(Perdure):
    """``perdure up PROGRAM``. While ``program`` is None, it starts without a worker."""

    def __init__(self, folder: Path, program: Path | None, settings: Sequence[str] = ()) -> None:
        super().__init__(folder)
        self.program = program
        self._settings = settings

    def command(self) -> tuple[list[str], dict[str, str]]:
        verb = ["up", str(self.program), "--processes", "1"] if self.program else ["up"]
        verb += [word for setting in self._settings for word in ("--set", setting)]
        ports = (self.port, self.admin_port, self.node_port)
        return node_command(verb, self.folder / "data", ports), {}

    def spawn(self) -> Process:
        self.measured.append(Process(*self.command(), self.folder / f"{self.name}.log"))
        return self.measured[-1]

    def prepare(self) -> None:
        """Waits until the worker has connected."""
        self.measured[0].wait_healthy(f"http://127.0.0.1:{self.port}/ready", self.port)


class ReferenceProgram(Reference):
    """The reference server, which calls ``perdure run PROGRAM``."""

    language = "plain"

    def __init__(self, folder: Path, program: Path) -> None:
        super().__init__(folder)
        self.service_port = free_port()
        self._program = program

    def command(self) -> tuple[list[str], dict[str, str]]:
        command, env = super().command()
        return command, env | {
            # By default, each sleeper would stay in the worker for a minute.
            "RESTATE_WORKER__INVOKER__INACTIVITY_TIMEOUT": "2s",
            # By default, retrying a backlog of 200,000 takes more than a core.
            "RESTATE_DEFAULT_RETRY_POLICY__INITIAL_INTERVAL": "1h",
            "RESTATE_DEFAULT_RETRY_POLICY__MAX_INTERVAL": "1h",
        }

    def spawn(self) -> Process:
        if not self.services:
            command = [sys.executable, "-m", "perdure", "run", str(self._program)]
            command += ["--port", str(self.service_port)]
            self.services.append(Process(command, {}, self.folder / "service.log"))
            self.services[0].wait_listening(self.service_port)
        return super().spawn()
