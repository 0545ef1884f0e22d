"""Django sends the tasks of one transaction together, and its clients have ``send_many``."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import transaction
from django.test import override_settings
from django.utils import timezone
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks.django_handlers import echo, shop
from tests.integrations.frameworks.task_results import finish

from perdure import App, Client, Embedded, TerminalError, Unique
from perdure.core.errors import BadRequest
from perdure.django import aclient, client
from perdure.django.declarations import ATTRIBUTE, TaskOptions
from perdure.django.execution import DjangoTask
from perdure.django.tasks_api import task_backends, task_enqueued
from perdure.node.ingress import invoke_request

pytestmark = pytest.mark.slow


@pytest.fixture
def verbs() -> Iterator[list[str]]:
    """Starts a server, and lists the last path segment of each send that it gets."""
    found, fetch = list[str](), Client.fetch

    def record(self: Client, method: str, path: str, *args: Any, **options: Any) -> Any:
        if "/send" in path:
            found.append(path.rpartition("/")[2])
        return fetch(self, method, path, *args, **options)

    engine = Embedded(None, App(DjangoTask, shop), ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine, patch.object(Client, "fetch", record):
        urls = {"url": engine.ingress_url, "admin_url": engine.admin_url}
        with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": urls}}):
            yield found


@pytest.fixture
def enqueued() -> Iterator[list[str]]:
    ids = list[str]()

    def note(task_result: Any, **_: Any) -> None:
        ids.append(task_result.id)

    task_enqueued.connect(note)
    yield ids
    task_enqueued.disconnect(note)


@pytest.mark.parametrize("is_manual", [False, True])
def test_consecutive_like_tasks_share_a_request(verbs, enqueued, tenant, is_manual) -> None:
    results = []
    transaction.set_autocommit(not is_manual)
    with transaction.atomic():
        for number in range(4):
            tenant.set("ab"[number // 2])
            results.append(tasks.read_tenant.enqueue())
        for number in range(4):
            results.append(tasks.add.using(priority=number // 3).enqueue(number))
            with suppress(ValueError), transaction.atomic():
                tasks.add.enqueue(-1)
                raise ValueError
        results.append(tasks.read_tenant.enqueue())  # it must not overtake the sums
    if is_manual:
        transaction.commit()
        transaction.set_autocommit(True)
    assert verbs == ["send-many", "send-many", "send-many", "send", "send"]
    assert enqueued == [each.id for each in results]
    assert [finish(each).return_value for each in results] == [*"aabb", 1, 2, 3, 4, "b"]


def test_tasks_dont_overtake_other_callbacks(verbs) -> None:
    with transaction.atomic():
        for _ in range(2):
            tasks.add.enqueue(1)
            tasks.add.enqueue(2)
            transaction.on_commit(lambda: verbs.append("callback"))
    assert verbs == ["send-many", "callback"] * 2


def test_a_refused_task_is_raised_after_the_others_are_sent(verbs, enqueued) -> None:
    def refuse(_handler: Any, _type: Any, body: bytes) -> None:
        if b"refused" in body:
            raise BadRequest("not this one")

    with (
        patch.object(invoke_request, "check_input", refuse),
        pytest.raises(TerminalError, match=r"(?s)not this one.*2 of 3 tasks"),
        transaction.atomic(),
    ):
        results = [tasks.echo.enqueue("refused"), tasks.echo.enqueue(1), tasks.add.enqueue(1)]
    assert enqueued == [each.id for each in results[1:]]


def test_send_many_waits_for_the_commit(verbs) -> None:
    keyed = client.using(idempotency_key="texts")
    with transaction.atomic():
        deferred = keyed.send_many(echo, ["a", "b"], key="position")
        assert verbs == []
    assert [each.result() for each in deferred] == ["a", "b"]
    verbs.clear()
    assert keyed.send_many(echo, ["a", "b"], key="position") == deferred
    assert len(async_to_sync(aclient.send_many)(echo, ["c", "d"])) == 2
    assert verbs == ["send-many"] * 2


def test_send_many_is_collected_in_tests() -> None:
    task_backends["default"].clear()
    client.send_many(echo, ["a", "b"])
    assert [each.args for each in client.sent] == [("a",), ("b",)]


def test_unique_tasks_in_one_request_share_a_result(verbs, monkeypatch) -> None:
    monkeypatch.setattr(tasks.add.func, ATTRIBUTE, TaskOptions(unique=Unique()), raising=False)
    delayed = tasks.add.using(run_after=timezone.now() + timedelta(hours=1))
    with transaction.atomic():
        results = [delayed.enqueue(number) for number in range(3)]
    assert len(verbs) == 1
    assert [tasks.add.get_result(each.id).args for each in results] == [[0]] * 3
