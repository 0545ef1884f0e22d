"""DBOS, a library inside the application's process, with PostgreSQL or SQLite."""

from pathlib import Path
from typing import ClassVar

from tests.support.ports import free_port

from bench.processes import Process
from bench.systems import peers, postgres
from bench.systems.base import ALL_WORKLOADS, System


class Dbos(System):
    """DBOS has no server: the measured CPU and memory include the user's code."""

    name = "dbos-postgres"
    workloads = ALL_WORKLOADS - {"object", "replay", "growth"}  # no equivalent, or far too slow
    runs_max = 2
    database: ClassVar[str] = "postgres"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.port, self._database_port = free_port(), free_port()

    @classmethod
    def install(cls) -> None:
        peers.install()
        if cls.database == "postgres":
            postgres.find("initdb")

    def launch(self) -> None:
        if self.database == "postgres":
            url = postgres.launch(self, self._database_port)
        else:
            url = f"sqlite:///{self.folder / 'dbos.sqlite'}"
        command = [str(peers.PYTHON), "-m", "bench.apps.dbos_app", str(self.port), url]
        application = Process(command, {}, self.folder / f"{self.name}.log")
        self.measured.insert(0, application)
        application.wait_healthy(f"http://127.0.0.1:{self.port}/restate/health", self.port)

    def prepare(self) -> None:
        pass


class DbosSqlite(Dbos):
    name = "dbos-sqlite"
    clients_max = 200
    database = "sqlite"
