"""The databases for the tests of ``once``. Each server listens only on a socket in its folder."""

import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psycopg
import pymysql
import pytest
from tests.integrations.postgres.database import Database
from tests.support.polling import wait_for

_BOUNCER = """
[databases]
postgres = host={host} user=test
[pgbouncer]
unix_socket_dir = {folder}
listen_port = 5432
auth_type = any
pool_mode = transaction
server_round_robin = 1
min_pool_size = 2
"""
_MARIADB = ("--no-defaults", "--innodb-log-file-size=8M", "--innodb-flush-log-at-trx-commit=0")


class Server(NamedTuple):
    """``address``: a file, a socket or a socket's folder. ``admin``: an autocommit connection."""

    dialect: str
    address: str
    admin: Any

    def query(self, sql: str) -> list[Any]:
        with closing(self.admin.cursor()) as cursor:
            cursor.execute(sql)
            return [*cursor.fetchall()] if cursor.description else []

    def disconnect(self, session: int) -> None:
        """Ends a client's session, as a failover or a broken network would."""
        if self.dialect == "mysql":
            self.query(f"kill {session}")
            remaining = f"select 1 from information_schema.processlist where id = {session}"
        else:
            self.query(f"select pg_terminate_backend({session})")
            remaining = f"select 1 from pg_stat_activity where pid = {session}"
        wait_for(lambda: not self.query(remaining))


class Servers:
    """Starts each server when a test first asks for it."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._started: dict[str, Server] = {}

    def __getitem__(self, name: str) -> Server:
        if name not in self._started:
            self._started[name] = self._stack.enter_context(getattr(self, f"_{name}")())
        return self._started[name]

    @contextmanager
    def _sqlite(self) -> Iterator[Server]:
        with TemporaryDirectory() as folder:
            path = f"{folder}/shop.db"
            with closing(sqlite3.connect(path, isolation_level=None)) as admin:
                admin.execute("pragma journal_mode = wal")
                yield Server("sqlite", path, admin)

    @contextmanager
    def _postgres(self) -> Iterator[Server]:
        database = Database()
        try:
            with database.connect() as admin:
                yield Server("postgresql", database.properties["host"], admin)
        finally:
            database.remove()

    @contextmanager
    def _pgbouncer(self) -> Iterator[Server]:
        program, postgres = _find("pgbouncer", "pgbouncer"), self["postgres"]
        with _folder("postgres") as (folder, user):
            settings = folder / "pgbouncer.ini"
            settings.write_text(_BOUNCER.format(host=postgres.address, folder=folder))
            settings.chmod(0o644)
            arguments = {"host": str(folder), "user": "test", "dbname": "postgres"}
            with _running([program, settings], folder, user, lambda: psycopg.connect(**arguments)):
                yield postgres._replace(address=str(folder))

    @contextmanager
    def _mariadb(self) -> Iterator[Server]:
        program = _find("mariadbd", "mariadb-server")
        with _folder("nobody") as (folder, user):
            # Without grant tables, the server needs no `mariadb-install-db`, which takes seconds.
            socket = str(folder / "socket")
            options = (f"--datadir={folder}", f"--socket={socket}", "--skip-grant-tables")
            command = [program, *_MARIADB, *options, "--skip-networking"]
            arguments = {"unix_socket": socket, "user": "test", "autocommit": True}
            with _running(command, folder, user, lambda: pymysql.connect(**arguments)) as admin:
                server = Server("mysql", socket, admin)
                server.query("create database shop")
                server.query("use shop")
                yield server


def _find(program: str, package: str) -> str:
    found = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    if found is None:
        pytest.skip(f"{program} is not installed: apt-get install {package}")
    return found


@contextmanager
def _folder(owner: str) -> Iterator[tuple[Path, str | None]]:
    """Yields a folder, and the user to run a server as, because servers refuse to run as root."""
    with TemporaryDirectory(prefix="perdure-once-") as folder:
        user = owner if os.getuid() == 0 else None
        if user is not None:
            shutil.chown(folder, user)
        yield Path(folder), user


@contextmanager
def _running(
    command: list[Any], folder: Path, user: str | None, connect: Callable[[], Any]
) -> Iterator[Any]:
    """Runs a server, and yields a connection to it."""
    log, connections = folder / "log", []

    def is_up() -> bool:
        assert process.poll() is None, log.read_text()
        try:
            if any(each.is_socket() for each in folder.iterdir()):
                connections.append(connect())
        except (psycopg.OperationalError, pymysql.OperationalError):
            return False
        return bool(connections)

    with log.open("w") as output:
        process = subprocess.Popen(command, user=user, cwd=folder, stdout=output, stderr=output)
    try:
        wait_for(is_up)
        with closing(connections[0]) as connection:
            yield connection
    finally:
        process.kill()
        process.wait()
