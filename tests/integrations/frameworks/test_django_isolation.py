"""A Django project's own tests can run steps, and never touch its real data."""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from tests.integrations.postgres.database import Database

pytestmark = pytest.mark.long
SQLITE = {"ENGINE": "django.db.backends.sqlite3"}
PYTEST = ("pytest", "-q", "-p", "no:langsmith_plugin", "-p", "no:hypothesispytest", "shop/tests.py")


@pytest.fixture
def run_tests(tmp_path):
    """Runs a module in a copy of the project, and checks that it has left real data alone."""
    project = shutil.copytree(Path(__file__).parent / "isolation_project", tmp_path / "project")

    def run(default, *arguments):
        databases = {"default": default, "other": {**SQLITE, "NAME": "other.db"}}
        environment = {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "site_settings",
            "SHOP_DATABASES": json.dumps(databases),
            "SHOP_URL": f"http://127.0.0.1:{server.getsockname()[1]}",
        }
        command = [sys.executable, "-m", *arguments]
        process = subprocess.run(
            command, cwd=project, env=environment, capture_output=True, text=True, timeout=120
        )
        assert process.returncode == 0, process.stdout + process.stderr
        assert "Error when trying to teardown" not in process.stdout
        assert not (project / "real-files").exists()
        assert not any(path.stat().st_size for path in project.glob("*.db"))
        with pytest.raises(BlockingIOError):
            server.accept()

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield run


def test_pytest_with_sqlite_in_memory_and_no_migrations(run_tests):
    run_tests({**SQLITE, "NAME": "real.db"}, *PYTEST, "shop/marked_tests.py", "--no-migrations")


def test_parallel_django_runner_with_sqlite_in_a_file(run_tests):
    options = {"transaction_mode": "IMMEDIATE", "timeout": 60}
    database = {**SQLITE, "NAME": "real.db", "TEST": {"NAME": "test.sqlite3"}, "OPTIONS": options}
    run_tests(database, "django", "test", "--parallel=2", "--noinput")


def test_pytest_with_persistent_connections_to_postgresql(run_tests):
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    server = Database()
    try:
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": server.properties["host"],
            "USER": "test",
            "NAME": "real",
            "CONN_MAX_AGE": None,
        }
        run_tests(database, *PYTEST, "-k", "not WithoutDatabase")
    finally:
        server.remove()
