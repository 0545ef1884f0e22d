"""A task's result after an operator has retried the task."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.conf import settings
from django.test import override_settings
from msgspec.structs import replace
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks.task_results import finish

from perdure import SyncClient
from perdure.django.handlers import app
from perdure.django.tasks_api import TaskResultDoesNotExist
from perdure.embed.engine import Embedded
from perdure.node.config.model import RetentionConfig

pytestmark = pytest.mark.slow

either_retry = pytest.mark.parametrize("from_failure", [False, True])


@pytest.fixture
def client() -> Iterator[SyncClient]:
    tasks.faults.clear()
    engine = Embedded(None, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine as client:
        options = {"url": engine.ingress_url, "admin_url": engine.admin_url, "tries": 1}
        backend = {**settings.TASKS["default"], "OPTIONS": options}
        with override_settings(TASKS={"default": backend}):
            yield client


@pytest.fixture
def _archive_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    retention = RetentionConfig(journal_ms=0, idempotency_ms=0, failures_ms=3_600_000)
    configure = Embedded._configure
    monkeypatch.setattr(
        Embedded, "_configure", lambda *args: replace(configure(*args), retention=retention)
    )


def fail_export() -> Any:
    tasks.faults.append(OSError("the disk is full"))
    result = finish(tasks.export.enqueue("May"))
    assert result.status == "FAILED"
    return result


def retry(client: SyncClient, result: Any, from_failure: bool = True) -> Any:
    assert client.list(status="failed").retry(from_failure=from_failure).done == 1
    return finish(tasks.export.get_result(result.id))


@either_retry
def test_result_follows_a_retry(client: SyncClient, from_failure: bool) -> None:
    failed = fail_export()
    result = retry(client, failed, from_failure)
    assert (result.status, result.return_value, result.errors) == ("SUCCESSFUL", "May.csv", [])
    assert (result.id, result.args, result.enqueued_at) == (failed.id, ["May"], failed.enqueued_at)
    failed.refresh()
    assert failed.return_value == "May.csv"


@either_retry
def test_result_follows_the_retry_of_a_retry(client: SyncClient, from_failure: bool) -> None:
    failed = fail_export()
    tasks.faults.append(KeyError("May"))
    result = retry(client, failed, from_failure)
    assert [each.exception_class for each in result.errors] == [KeyError]
    assert retry(client, failed, not from_failure).return_value == "May.csv"


@either_retry
def test_archived_task_has_its_result(
    _archive_immediately: None, client: SyncClient, from_failure: bool
) -> None:
    failed = fail_export()
    [error] = failed.errors
    assert error.exception_class is OSError and "the disk is full" in error.traceback
    assert retry(client, failed, from_failure).return_value == "May.csv"


def test_task_is_unfinished_while_its_retry_runs(client: SyncClient) -> None:
    result = fail_export()
    with tasks.export_lock:
        client.list(status="failed").retry(from_failure=True)
        result.refresh()
        assert (result.is_finished, result.finished_at) == (False, None)
    assert finish(result).return_value == "May.csv"


def test_result_reverts_to_the_failure_if_the_retry_is_purged(client: SyncClient) -> None:
    result = retry(client, fail_export(), from_failure=False)
    client.list(status="succeeded").purge()
    result.refresh()
    assert [each.exception_class for each in result.errors] == [OSError]


def test_continued_task_keeps_its_id(client: SyncClient) -> None:
    result = retry(client, fail_export())
    assert [(each.id, each.status) for each in client.list()] == [(result.id, "succeeded")]
    client.list(status="failed").purge()
    result.refresh()
    assert result.return_value == "May.csv"


def test_result_ends_with_the_original_task(client: SyncClient) -> None:
    result = retry(client, fail_export(), from_failure=False)
    client.list(status="failed").purge()
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_rerun_does_not_change_a_success(client: SyncClient) -> None:
    result = finish(tasks.export.enqueue("May"))
    tasks.faults.append(OSError("the disk is full"))
    (succeeded,) = client.list(status="succeeded")
    rerun = finish(tasks.export.get_result(succeeded.rerun().id))
    result.refresh()
    assert (result.status, rerun.status) == ("SUCCESSFUL", "FAILED")
