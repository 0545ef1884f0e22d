"""A server with one worker that runs a program, on ports that stay the same across restarts."""

import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.cluster import ClusterNode
from tests.support.ports import free_port

from bench.processes import Process
from bench.systems.clusters import configure_nodes
from bench.systems.restate_sdk import Perdure, Reference, node_command


class Program(Perdure):
    """``perdure up PROGRAM``. While ``program`` is None, it starts without a worker."""

    def __init__(
        self, folder: Path, program: Path | str | None, settings: Sequence[str] = ()
    ) -> None:
        super().__init__(folder)
        self.program = program
        self.environment: dict[str, str] = {}
        self.worker_options: Sequence[str] = ("--processes", "1")
        self._settings = settings

    def command(self) -> tuple[list[str], dict[str, str]]:
        ports = (self.port, self.admin_port, self.node_port)
        command, env = node_command(["up", *self._arguments()], self.folder, ports)
        return command, env | self.environment

    def _arguments(self) -> list[str]:
        program = [str(self.program), *self.worker_options] if self.program else []
        return program + [word for setting in self._settings for word in ("--set", setting)]

    def spawn(self) -> Process:
        self.measured.append(Process(*self.command(), self.folder / f"{self.name}.log"))
        return self.measured[-1]

    def spawn_node(self, node: ClusterNode) -> Process:
        """Starts a cluster's node with this program and its settings."""
        command = [*node.command, *self._arguments(), "--log-level", "error"]
        env = self.environment | node.environment | {"PERDURE_ADMIN__ACCESS": "open"}
        return Process(command, env, self.folder / f"{node.name}.log")

    def talk_to(self, node: ClusterNode) -> None:
        """Directs requests to a cluster's node."""
        self.port, self.admin_port = node.ingress_port, node.admin_port
        self.node_port = node.own_port

    def prepare(self) -> None:
        """Waits until the worker has connected."""
        self.measured[0].wait_healthy(f"http://127.0.0.1:{self.port}/ready", self.port)


class ProgramInCluster(Program):
    """One of three nodes that run a program. The other two start and stop with it, get no
    requests, and aren't measured."""

    def __init__(
        self, folder: Path, program: Path | str | None, settings: Sequence[str] = ()
    ) -> None:
        super().__init__(folder, program, settings)
        self._nodes = configure_nodes(folder, {})
        self._peers: list[Process] = []
        self.talk_to(self._nodes[0])
        self.data = self._nodes[0].base_dir

    def spawn(self) -> Process:
        own, *peers = self._nodes
        self._peers += map(self.spawn_node, peers)
        self.measured.append(self.spawn_node(own))
        return self.measured[-1]

    def shut_down(self) -> None:
        super().shut_down()
        self._kill_peers()

    def kill(self) -> None:
        self._kill_peers()
        super().kill()

    def stop(self) -> None:
        self._kill_peers()
        super().stop()

    def _kill_peers(self) -> None:
        while self._peers:
            self._peers.pop().kill()


class ReferenceProgram(Reference):
    """The reference server, which calls ``perdure run PROGRAM`` unless ``program`` is None."""

    language = "plain"

    def __init__(
        self, folder: Path, program: Path | str | None, settings: Sequence[str] = ()
    ) -> None:
        assert not settings, "these are perdure's settings"
        super().__init__(folder)
        self.service_port = free_port()
        self.program = program
        self.environment: dict[str, str] = {}

    def command(self) -> tuple[list[str], dict[str, str]]:
        command, env = super().command()
        # By default, each sleeper would stay in the worker for a minute.
        env["RESTATE_WORKER__INVOKER__INACTIVITY_TIMEOUT"] = "2s"
        if not self.program:  # By default, retrying a backlog of 200,000 takes more than a core.
            for interval in ("INITIAL", "MAX"):
                env[f"RESTATE_DEFAULT_RETRY_POLICY__{interval}_INTERVAL"] = "1h"
        return command, env

    def spawn(self) -> Process:
        if self.program and not self.services:
            command = [sys.executable, "-m", "perdure", "run", str(self.program)]
            command += ["--port", str(self.service_port)]
            self.services.append(Process(command, self.environment, self.folder / "service.log"))
            self.services[0].wait_listening(self.service_port)
        if not self.program and self.services:
            self.services.pop().kill()
        self.measured.append(Process(*self.command(), self.folder / f"{self.name}.log"))
        return self.measured[-1]
