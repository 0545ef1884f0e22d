"""The compatibility check looks up the functions of waiting tasks."""

from datetime import timedelta

import pytest
from django.utils import timezone
from tests.integrations.frameworks import django_app
from tests.integrations.frameworks.django_app import task

from perdure import App
from perdure.django.declarations import named_tasks
from perdure.django.execution import DjangoTask
from perdure.embed.check.server_check import check_server
from perdure.sdk.serving.check.checker import Checker

pytestmark = pytest.mark.slow


@task
def add_three(first: int, second: int, third: int) -> None: ...


@task
def add_up(first: int, second: int, third: int = 0) -> None: ...


def test_waiting_task_needs_its_function_and_parameters(durable, monkeypatch):
    def check():
        checker = Checker(App(DjangoTask))
        durable._do(check_server(checker, durable._engine.admin))
        assert checker.counts["invocation"] == 1
        return checker.findings

    durable.run_tasks()
    name = django_app.add.module_path
    django_app.add.using(run_after=timezone.now() + timedelta(days=3)).enqueue(1, 2)
    assert not check()
    monkeypatch.setattr(django_app, "add", add_three)
    assert "'third'" in check()[0].text
    monkeypatch.delattr(django_app, "add")
    (finding,) = check()
    assert finding.severity == "error" and finding.remedy.endswith(f'options(name="{name}")')
    monkeypatch.setitem(named_tasks, name, add_up.module_path)
    assert not check()
