"""Tasks in the outbox of a PostgreSQL database. The server is that of ``manage.py perdure``."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.integrations.postgres.database import Database
from tests.support.polling import wait_for
from tests.support.ports import free_port
from tests.support.server_process import ServerProcess

from perdure.django.outbox import PROPERTIES
from perdure.node.sources.postgres import PROPERTIES as TAKEN

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
MANAGE = str(ROOT / "tests/integrations/frameworks/outbox_project/manage.py")
PROJECT = "tests.integrations.frameworks.outbox_project"
KILLS = 100
FOLLOW = f"""
import django, sys, time
django.setup()
from {PROJECT}.tasks import confirm, tenant
tenant.set("acme")
for found in [confirm.get_result(sys.argv[1]), *(confirm.enqueue(-1) for _ in range(5))]:
    while not found.is_finished:
        found.refresh()
    print(found.status, found.return_value)
"""
"""Looks for results again and again. None may be unknown at any moment."""
SEND = f"from {PROJECT}.tasks import buy, client; client.send(buy, 21)"
_TABLES = "create table orders (number int); create table runs (number int)"


class Project:
    """Runs commands of the project."""

    def __init__(self, database: Database, folder: Path, *, has_urls: bool = True) -> None:
        self.database, self.folder = database, folder
        ingress, admin = free_port(), free_port()
        self.addresses = (
            f"--ingress-address=127.0.0.1:{ingress}",
            f"--admin-address=127.0.0.1:{admin}",
        )
        urls = {"url": f"http://127.0.0.1:{ingress}", "admin_url": f"http://127.0.0.1:{admin}"}
        self.environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings",
            "PYTHONPATH": str(ROOT),
            "TEST_HOST": database.properties["host"],
            "TEST_OPTIONS": json.dumps(urls if has_urls else {}),
        }

    def start(self, *command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, *command],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *command: str) -> str:
        process = self.start(*command)
        output, _ = process.communicate(timeout=120)
        assert process.returncode == 0, output
        return output

    def manage(self, *command: str) -> str:
        return self.run(MANAGE, *command)

    @contextmanager
    def serving(self, *options: str) -> Iterator[None]:
        server = self.start(MANAGE, "perdure", *options)
        try:
            yield
        finally:
            server.send_signal(signal.SIGINT)
            print(server.communicate(timeout=60)[0])

    def numbers(self, table: str) -> list[int]:
        with self.database.connect() as db:
            return [row[0] for row in db.execute(f"select number from {table} order by number")]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    yield Project(database, tmp_path_factory.mktemp("project"))
    database.remove()


@pytest.mark.long
def test_each_committed_task_runs_once_though_its_process_is_killed(project: Project) -> None:
    assert "has no table perdure_outbox" in project.manage("check")
    project.manage("migrate")
    assert "no issues" in project.manage("check")
    with project.database.connect() as db:
        db.execute(_TABLES)
    last = project.run("-m", f"{PROJECT}.web_process", str(KILLS)).strip()
    server = project.start(MANAGE, "perdure", *project.addresses)
    try:
        wait_for(
            lambda: (
                server.poll() is not None
                or len(project.numbers("runs")) >= len(project.numbers("orders"))
            )
        )
        assert server.poll() is None
        followed = project.run("-c", FOLLOW, last)
        assert followed == f"SUCCESSFUL {KILLS} for public\n" + "SUCCESSFUL -1 for acme\n" * 5
    finally:
        server.send_signal(signal.SIGINT)
        output, _ = server.communicate(timeout=60)
    assert server.returncode == 0, output
    orders = project.numbers("orders")
    assert KILLS // 2 < len(orders) < KILLS
    assert project.numbers("runs") == [*[-1] * 5, *orders]


@pytest.fixture
def without_urls(tmp_path: Path) -> Iterator[Project]:
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    project = Project(database, tmp_path, has_urls=False)
    project.manage("migrate")
    with database.connect() as db:
        db.execute(_TABLES)
    yield project
    database.remove()


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        ("up", "--processes=1"),
        ("up", "--processes=1", "--engine-processes=2"),
        ("dev",),
        ("dev", "--no-reload"),
    ],
    ids=" ".join,
)
def test_outbox_uses_the_server_that_it_was_started_with(
    without_urls: Project, command: tuple[str, ...]
) -> None:
    # Nothing listens at the advertised addresses, like a container's ports from the inside.
    for port in ("INGRESS", "ADMIN"):
        address = f"http://127.0.0.1:{free_port()}"
        without_urls.environment[f"PERDURE_{port}__ADVERTISED_ADDRESS"] = address
    without_urls.environment["PERDURE_BIND_ADDRESS"] = "127.0.0.1:0"
    without_urls.manage("shell", "-c", SEND)
    with without_urls.serving(*command, *without_urls.addresses):
        assert wait_for(lambda: without_urls.numbers("runs")) == [42]


@pytest.mark.long
def test_outbox_is_subscribed_without_an_admin_key(without_urls: Project) -> None:
    project = without_urls
    command = ("up", "--processes=1", *project.addresses)
    admin_url = f"http://{project.addresses[1].partition('=')[2]}"
    project.environment["TEST_OPTIONS"] = json.dumps({"outbox": False})
    with project.serving(*command):
        wait_for(lambda: [*project.folder.glob("perdure-data/*/admin.sock")])
        created = project.manage("perdure", "auth", "create", "mysite", "--role=operator")
    token = re.findall(r"pdk_[\w-]+", created)[0]
    project.environment["TEST_OPTIONS"] = json.dumps({"admin_url": admin_url, "token": token})
    project.manage("shell", "-c", SEND)
    with project.serving(*command):
        assert wait_for(lambda: project.numbers("runs")) == [42]


@pytest.mark.long
def test_remote_worker_uses_the_server_that_it_connects_to(
    without_urls: Project, tmp_path: Path
) -> None:
    server = ServerProcess(tmp_path / "server")
    server.start_and_wait()
    try:
        with without_urls.serving("--connect", server.ingress_url):
            wait_for(lambda: "Shop" in str(server.admin("GET", "services")))
            server.call("Shop/buy", 21)
    finally:
        server.terminate()
    assert without_urls.numbers("runs") == [42]


def test_properties_are_those_that_servers_take() -> None:
    assert PROPERTIES < TAKEN
