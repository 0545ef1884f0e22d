"""Temporal's development server, from PATH or conda-forge, and a worker."""

from pathlib import Path

from tests.support.ports import free_port

from bench.processes import Process
from bench.systems import peers
from bench.systems.base import System


class Temporal(System):
    """The server is measured. Worker and HTTP front end run in one process, which counts as the
    service.

    Without a database file, the development server keeps everything in memory. The benchmark gives
    it a file, so that acknowledged calls survive a restart.
    """

    name = "temporal"
    workloads = frozenset({"start", "latency", "throughput", "fan"})
    runs_max = 2
    clients_max = 10

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.port, self._server_port = free_port(), free_port()

    @classmethod
    def install(cls) -> None:
        peers.install()
        _binary()

    def launch(self) -> None:
        command = [_binary(), "server", "start-dev", "--headless", "--ip", "127.0.0.1"]
        command += ["--port", str(self._server_port), "--log-level", "error"]
        command += ["--db-filename", str(self.folder / "temporal.sqlite")]
        server = Process(command, {}, self.folder / f"{self.name}.log")
        self.measured.append(server)
        server.wait_listening(self._server_port)
        if not self.services:
            arguments = [str(self.port), f"127.0.0.1:{self._server_port}"]
            worker = Process(
                [str(peers.PYTHON), "-m", "bench.apps.temporal_app", *arguments],
                {},
                self.folder / "temporal-worker.log",
            )
            self.services.append(worker)

    def prepare(self) -> None:
        self.services[0].wait_healthy(f"http://127.0.0.1:{self.port}/restate/health", self.port)


def _binary() -> str:
    return peers.find_or_install("temporal", "temporalio-cli")
