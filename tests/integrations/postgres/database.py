"""A PostgreSQL server for tests, from the programs of the system."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

DOCUMENT = Path(__file__).parents[3] / "docs/postgres.md"
_PROGRAMS = "/usr/lib/postgresql/*/bin"


def find_programs() -> Path:
    """Returns the folder with ``initdb``. Skips the tests if PostgreSQL isn't installed."""
    known = shutil.which("initdb")
    if known is not None:
        return Path(known).parent
    found = sorted(Path("/").glob(_PROGRAMS.removeprefix("/")))
    if not found:
        pytest.skip("PostgreSQL is not installed: apt-get install postgresql")
    return found[-1]


class Database:
    """A server with one database, on a socket in its folder.

    It doesn't run as root, and pytest closes its own folders to other users.
    """

    def __init__(self) -> None:
        self._programs = find_programs()
        self._temporary = TemporaryDirectory(prefix="perdure-postgres-")
        self._folder = folder = Path(self._temporary.name)
        self.log = folder / "log"
        self._user = "postgres" if os.getuid() == 0 else None
        if self._user is not None:
            shutil.chown(folder, self._user)
        self._run("initdb", "--auth=trust", "--username=test", "--no-sync", "-D", folder / "data")
        self.start()

    @property
    def properties(self) -> dict[str, str]:
        """How clients connect."""
        return {"host": str(self._folder), "dbname": "postgres", "user": "test"}

    def start(self) -> None:
        options = f"-c listen_addresses= -c unix_socket_directories={self._folder} -c fsync=off"
        self._run(
            "pg_ctl", "start", "-w", "-D", self._folder / "data", "-l", self.log, "-o", options
        )

    def stop(self) -> None:
        self._run("pg_ctl", "stop", "-w", "-m", "immediate", "-D", self._folder / "data")

    def remove(self) -> None:
        """Stops the server, and deletes its data."""
        self.stop()
        self._temporary.cleanup()

    def connect(self, **properties: str) -> Any:
        import psycopg

        return psycopg.connect(**{**self.properties, **properties}, autocommit=True)

    def _run(self, program: str, *arguments: object) -> None:
        command = [str(self._programs / program), *map(str, arguments)]
        done = subprocess.run(
            command, user=self._user, cwd=self._folder, capture_output=True, text=True, timeout=60
        )
        assert done.returncode == 0, done.stdout + done.stderr


def table_of_document() -> str:
    """Returns the statements that the documentation gives for the table."""
    return _statements("create table")


def trigger_of_document() -> str:
    """Returns the statements that the documentation gives for the trigger."""
    return _statements("create function")


def _statements(begin: str) -> str:
    (found,) = re.findall(rf"```sql\n({begin}.*?)```", DOCUMENT.read_text(), re.DOTALL)
    return found
