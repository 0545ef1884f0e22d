"""Tests with a frozen clock.

They run in subprocesses, because freezegun scans every loaded module, and leaves its classes in
those that are imported while it is active.
"""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

SETTINGS = """
INSTALLED_APPS = ["perdure.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = {"default": {"BACKEND": "perdure.django.Backend"}}
"""
TASKS = """
from importlib import import_module
from django.utils import timezone
from perdure.django import tasks_api

task = import_module(tasks_api.Task.__module__).task

@task(takes_context=True)
def remind(context, failures):
    if context.attempt <= failures:
        raise OSError
    return timezone.now().year
"""
TESTS = """
from datetime import timedelta
import time_machine
from django.test import TestCase
from django.utils import timezone
from freezegun import freeze_time

class Reminders:
    def test_delayed_task(self):
        from perdure.testing import Durable
        from reminders import remind

        start, day = timezone.now(), timedelta(days=1)
        result, failing = remind.using(run_after=start + day).enqueue(1), remind.enqueue(99)
        durable = self.enterContext(Durable())
        durable.run_tasks()
        result.refresh()
        failing.refresh()
        self.assertEqual((result.return_value, failing.attempts), (2020, 10))
        self.assertEqual(result.finished_at.date(), (start + day).date())
        self.assertEqual(len(list(durable.client.list(service="DjangoTask"))), 2)
        self.assertEqual(len(remind.get_backend().results), 2)

@freeze_time("2020-03-18 12:00")
class Freezegun(Reminders, TestCase): ...

@time_machine.travel("2020-05-01 12:00+00:00")
class TimeMachine(Reminders, TestCase): ...
"""


def test_fixture_under_freezegun_and_time_machine(tmp_path):
    cases = Path(__file__).with_name("frozen_time_cases.py").read_text()
    (tmp_path / "test_cases.py").write_text(cases)
    plugins = ["--disable-plugin-autoload", "-p", "perdure.embed.testing.plugin"]
    command = [sys.executable, "-m", "pytest", "-q", *plugins]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0, process.stdout + process.stderr


def test_django_tasks_are_imported_and_run_while_frozen(tmp_path):
    for name, source in {"site_settings": SETTINGS, "reminders": TASKS, "tests": TESTS}.items():
        (tmp_path / f"{name}.py").write_text(source)
    command = [sys.executable, "-m", "django", "test", "--settings=site_settings", "--noinput"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert process.returncode == 0 and "Ran 2 tests" in process.stderr, process.stderr
