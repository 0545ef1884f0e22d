"""Follows docs/python/django.md from top to bottom in a new project.

Only addresses, and the imports for Django 5, differ from the page.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import django
import pytest
from tests.integrations.postgres.database import Database
from tests.support.polling import wait_for
from tests.support.ports import free_port

PAGE = (Path(__file__).parents[3] / "docs/python/django.md").read_text()
BLOCKS = re.findall(r"```(\w*)\n(.*?)```", PAGE, re.DOTALL)
SETTINGS = "mysite/settings.py"
UPLOAD = """
from django.test import Client
from documents.models import Document
from documents.tasks import consume
from perdure.django import client

response = Client(HTTP_HOST="localhost").post("/upload/", {"page": ["Green tea", "Water"]})
id = response.json()["id"]
client.invocation(consume, id).result()
assert Document.objects.latest("pk").words == 3
print("Uploaded", id)
"""
PYTEST = """
import pytest
from django.test import override_settings
from django.tasks import default_task_backend
from documents.models import Document
from documents.tasks import consume, count_words
from perdure.django import as_call


@pytest.mark.django_db
def test_pipeline(durable):
    durable.run(consume, Document.objects.create().pk, ["Green tea"])
    assert Document.objects.get().words == 2


def test_task(durable):
    assert count_words.enqueue("Tea").status == "READY"
    assert len(default_task_backend.results) == 1
    assert durable.run(*as_call(count_words, "Tea")).result.value == 1


def test_immediate_backend():
    backend = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}
    with override_settings(TASKS={"default": backend}):
        assert count_words.enqueue("Tea").return_value == 1
"""


class Project:
    """Edits files and runs commands in a folder. All commands write to one log."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.log = folder / "output.txt"
        self.ingress, self.admin = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.processes: list[subprocess.Popen[bytes]] = []
        self.blocks = list(BLOCKS)
        self.commands: list[str] = []

    def next_command(self, expected: str) -> str:
        """Saves the page's files up to its next command, and returns that command."""
        while not self.commands:
            language, block = self.blocks.pop(0)
            if language == "shell":
                self.commands = block.splitlines()
            else:
                self.append(block.splitlines()[0].removeprefix("# "), block)
        assert expected in self.commands[0]
        return self.commands.pop(0)

    def follow(self, *expected: str) -> None:
        """Runs the page's next commands."""
        for text in expected:
            self.run(self.next_command(text))

    def append(self, name: str, text: str) -> None:
        if django.VERSION < (6, 0):
            text = text.replace("django.tasks", "django_tasks")
        with (self.folder / name).open("a") as file:
            file.write(f"\n{text}\n")

    def start(self, command: str) -> subprocess.Popen[bytes]:
        program, *arguments = shlex.split(command, comments=True)
        environment = {key: text for key, text in os.environ.items() if "DJANGO" not in key}
        with self.log.open("a") as output:
            process = subprocess.Popen(
                [str(Path(sys.executable).parent / program), *arguments],
                cwd=self.folder,
                env=environment | {"PGPASSWORD": "unused"},
                stdout=output,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
        self.processes.append(process)
        return process

    def run(self, command: str) -> None:
        assert self.start(command).wait(120) == 0, self.log.read_text()

    def serve(self, command: str) -> None:
        self.start(f"{command} --ingress-address {self.ingress} --admin-address {self.admin}")

    def upload(self) -> str:
        """Posts a document to the view, waits for its word count, and returns the handler's id."""
        self.run(f"python manage.py shell -c {shlex.quote(UPLOAD)}")
        return re.findall(r"Uploaded (\w+)", self.log.read_text())[-1]

    def wait_for(self, text: str) -> None:
        self.wait_until(lambda: text in self.log.read_text())

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        wait_for(is_done, details=self.log.read_text)

    def wait_for_admin(self, path: str, text: str) -> None:
        """Waits until a response of the admin API contains a text."""

        def is_listed() -> bool:
            with suppress(OSError), urlopen(f"http://{self.admin}{path}", timeout=30) as response:
                return text.encode() in response.read()
            return False

        self.wait_until(is_listed)

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(30)
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path)
    yield project
    project.stop()


@pytest.mark.long
def test_page_works_as_written(project: Project, request: pytest.FixtureRequest) -> None:
    run_first_task(project)
    build_pipeline(project)
    run_tests(project)
    run_in_production(project)
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    request.addfinalizer(database.remove)
    subscribe_outbox(project, database)
    assert not project.commands + project.blocks


def run_first_task(project: Project) -> None:
    project.follow("startproject", "startapp")
    serve = project.next_command("manage.py perdure")
    urls = {"url": f"http://{project.ingress}", "admin_url": f"http://{project.admin}"}
    project.append(SETTINGS, f'TASKS["default"]["OPTIONS"] |= {urls}')
    project.serve(serve)
    project.wait_for("DjangoTask can be called")
    project.follow("enqueue")
    project.wait_for("Counting: Green tea")


def build_pipeline(project: Project) -> None:
    project.follow("makemigrations", "migrate")
    trigger = project.next_command("schedules trigger")
    project.wait_for_admin("/perdure/schedules", "DjangoTask/weekly")
    project.run(trigger)
    project.upload()


def run_tests(project: Project) -> None:
    project.follow("manage.py test")
    project.wait_for("Ran 3 tests")
    project.append("test_pipeline.py", PYTEST)
    project.run("python -m pytest -q --ds mysite.settings test_pipeline.py")
    project.wait_for("3 passed")


def run_in_production(project: Project) -> None:
    project.stop()
    project.append(SETTINGS, 'DEBUG = False\nALLOWED_HOSTS = ["localhost"]')
    bind = f"--bind-address 127.0.0.1:{free_port()}"
    sizes = "--processes 1 --engine-processes 1"
    project.serve(f"python manage.py perdure --queues default {sizes} {bind}")
    project.wait_for_admin("/services", "Documents")
    invocation_id = project.upload()
    project.follow("perdure check", "perdure reload")
    project.run(project.next_command("debug ID").replace("ID", invocation_id))
    project.follow("limits set")
    worker = project.next_command("--queues gpu")
    project.start(worker.replace("https://durable.example.com", f"http://{project.ingress}"))
    project.wait_for_admin("/deployments", "+DjangoTask.gpu")


def subscribe_outbox(project: Project, database: Database) -> None:
    """Moves the project to PostgreSQL. The running server hasn't subscribed to its outbox."""
    host = database.properties["host"]
    with database.connect() as connection:
        connection.execute("create user mysite")
        connection.execute("create database mysite owner mysite")
    engine = "django.db.backends.postgresql"
    options = {"ENGINE": engine, "HOST": host, "NAME": "mysite", "USER": "mysite"}
    changes = f'DATABASES["default"] = {options}\nTASKS["default"]["OPTIONS"]["outbox"] = True'
    project.append(SETTINGS, changes)
    project.run("python manage.py migrate")
    project.run("python manage.py perdure reload")
    for text in ("databases put", "DjangoOutbox", "DjangoMessage"):
        command = project.next_command(text).replace("host=db", f"host={host}")
        project.run(f"{command} --admin-url http://{project.admin}")
    project.upload()
