"""Django's tasks on an engine in this process: what each backend of Django has to do."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import reduce
from http import HTTPStatus
from typing import Any

import pytest
from django.conf import settings
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import override_settings
from django.utils.safestring import mark_safe
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks import django_late_tasks as late_tasks
from tests.integrations.frameworks.task_results import finish
from tests.support.polling import until, wait_for
from tests.support.step_timeouts import start_timeouts_when

from perdure import Client, SyncClient, TerminalError
from perdure.core.ids import parse_invocation_id
from perdure.django import TaskFailed, as_call
from perdure.django.execution import urgency_of
from perdure.django.handlers import app
from perdure.django.lookup import find_task
from perdure.django.tasks_api import (
    InvalidTask,
    TaskResultDoesNotExist,
    task_backends,
    task_enqueued,
    task_finished,
    task_started,
)
from perdure.embed.engine import Embedded
from perdure.sdk.steps import running
from perdure.testing import Durable

pytestmark = pytest.mark.slow

OUTBOX = {"outbox": True}


@pytest.fixture(scope="module", autouse=True)
def server() -> Iterator[None]:
    """Starts an engine, whose addresses the settings have."""
    engine = Embedded(None, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine:
        urls = {"url": engine.ingress_url, "admin_url": engine.admin_url, "tries": 2}
        with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": urls}}):
            yield


def test_ids_are_ordered_by_time_once_the_server_has_responded() -> None:
    tasks.add.enqueue(0)
    before_ms = time.time_ns() // 10**6
    result = tasks.add.enqueue(1, b=2)
    assert before_ms <= int.from_bytes(parse_invocation_id(result.id)[8:14]) <= time.time() * 1000
    assert finish(result).return_value == 3


def test_result_of_a_task() -> None:
    before = datetime.now(UTC)
    result = tasks.add.enqueue(1, b=2)
    assert (result.status, result.id[:5], result.args) == ("READY", "inv_1", [1])
    with pytest.raises(ValueError, match="has not finished"):
        _ = result.return_value
    finish(result)
    assert (result.status, result.return_value, result.errors) == ("SUCCESSFUL", 3, [])
    assert (result.attempts, result.kwargs, result.backend) == (1, {"b": 2}, "default")
    assert before <= result.enqueued_at <= result.started_at <= result.finished_at
    assert result.last_attempted_at >= result.started_at
    found = tasks.add.get_result(result.id)
    assert (found.task.func, found.return_value) == (tasks.add.func, 3)


def test_task_gets_the_context_of_enqueue_and_not_of_the_commit(tenant) -> None:
    with transaction.atomic():
        results = [tasks.read_tenant.enqueue()]
        tenant.set("Müller")
        results.append(tasks.read_tenant.enqueue())
        tenant.set("later")
    assert [finish(each).return_value for each in results] == ["nobody", "Müller"]


def test_coroutines() -> None:
    async def run() -> Any:
        result = await tasks.add_later.aenqueue(1, 2)
        await until(result.arefresh, lambda _: result.is_finished)
        return await tasks.add_later.aget_result(result.id)

    result = asyncio.run(asyncio.wait_for(run(), 60))
    assert (result.return_value, result.task.queue_name) == ([3], "mail")


def test_failure_has_its_exception_and_each_try() -> None:
    result = finish(tasks.fail.enqueue("no tea"))
    assert (result.status, result.attempts, len(result.errors)) == ("FAILED", 2, 2)
    for error in result.errors:
        assert error.exception_class is ValueError
        assert error.traceback.startswith("Traceback")
        assert error.traceback.endswith("\nValueError: no tea\n")
    with pytest.raises(ValueError, match="Task failed"):
        _ = result.return_value


def test_context_knows_try_and_result() -> None:
    result = finish(tasks.count_tries.enqueue(1))
    assert result.return_value == [2, result.id]
    assert (result.attempts, [each.exception_class for each in result.errors]) == (2, [OSError])


def test_queues_have_limits() -> None:
    def limit(method: str, path: str, body: bytes) -> None:
        async def send() -> None:
            async with Client(task_backends["default"].options["admin_url"]) as admin:
                await admin.request(method, path, body, {"content-type": "application/json"})

        asyncio.run(send())

    limit("PUT", "/perdure/limits", b'{"pattern": "@tasks/mail", "concurrency": 0}')
    held, free = tasks.add_later.enqueue(1, 2), tasks.add.enqueue(1)
    finish(free)
    held.refresh()
    assert held.status == "READY"
    limit("DELETE", "/perdure/limits?pattern=%40tasks%2Fmail", b"")
    assert finish(held).return_value == [3]


def nested(depth: int) -> list[Any]:
    return reduce(lambda inner, _: [inner], range(depth), [])


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"tea", "tea"),
        ((range(2), bytearray(b"a")), [[0, 1], [97]]),
        ({1: 2, None: 3, b"a": 4}, {"1": 2, "null": 3, "a": 4}),
        ([mark_safe("<b>"), HTTPStatus.OK, 2**70, "\0"], ["<b>", 200, 2**70, "\0"]),
        (nested(198), nested(198)),
    ],
    ids=["bytes", "sequences", "keys", "subclasses", "deep"],
)
def test_task_gets_the_arguments_that_its_result_shows(value: Any, expected: Any) -> None:
    result = tasks.echo.enqueue(value, name=value)
    shown = ascii([result.args, result.kwargs])
    assert finish(result).return_value == shown == ascii([[expected], {"name": expected}])


def test_arguments_are_copied_before_the_commit() -> None:
    batch = [1, 2]
    with transaction.atomic():
        result = tasks.echo.enqueue(batch)
        batch.clear()
        result.args[0].clear()
    assert finish(result).return_value == "[[[1, 2]], {}]"


@pytest.mark.parametrize(
    "make",
    [
        object,
        lambda: b"\xff",
        lambda: tasks.NOT_UTF8,
        lambda: {tasks.NOT_UTF8: 1},
        lambda: math.inf,
        lambda: {1: 1, "1": 2},
        lambda: nested(300),
        lambda: 10**5000,
        lambda: "x" * 34_000_000,
    ],
)
def test_bad_arguments_fail_before_the_commit(make: Callable[[], Any]) -> None:
    with transaction.atomic(), pytest.raises((TypeError, ValueError)):
        tasks.echo.enqueue(make())


def test_bad_options_fail_before_the_commit() -> None:
    with transaction.atomic(), pytest.raises(InvalidTask, match="100 years"):
        tasks.add.using(run_after=datetime.max.replace(tzinfo=UTC)).enqueue(1)
    with pytest.raises(InvalidTask, match="tries"):
        type(tasks.add)(func=tasks.add.func, tries=0)


@pytest.mark.parametrize(("how", "code"), [("terminal", 404), ("group", 500)])
def test_last_attempt_keeps_the_code_of_a_terminal_error(how: str, code: int) -> None:
    result = finish(tasks.end_on_last_attempt.enqueue(how))
    assert [each.exception_class for each in result.errors] == [OSError, type(tasks.ENDINGS[how])]
    with SyncClient(task_backends["default"].options["url"]) as client:
        run = client.invocation(as_call(tasks.add)[0], result.id)
        with pytest.raises(TaskFailed) as failure:
            run.result()
    assert failure.value.code == code


@pytest.mark.parametrize("name", ["end", "end_async"])
def test_every_ending_gives_a_result(name: str) -> None:
    expected = {
        "exit": [SystemExit] * 2,
        "interrupt": [KeyboardInterrupt] * 2,
        "cancelled": [asyncio.CancelledError] * 2,
        "generator": [GeneratorExit] * 2,
        "group": [ExceptionGroup] * 2,
        "surrogate error": [ValueError] * 2,
        "long error": [ValueError] * 2,
        "terminal": [TerminalError],
        "nan": [],
        # These have done their work, so they aren't retried.
        "surrogate": [UnicodeEncodeError],
        "set": [TypeError],
        "keys": [ValueError],
        "oversized": [ValueError],
    }
    finished = list[str]()

    def on_finished(task_result: Any, **_: Any) -> None:
        finished.append(task_result.args[0])
        raise RuntimeError("a receiver doesn't affect the task")

    task_finished.connect(on_finished)
    try:
        results = {how: getattr(tasks, name).enqueue(how) for how in expected}
        found = {how: finish(each).errors for how, each in results.items()}
    finally:
        task_finished.disconnect(on_finished)
    assert {how: [each.exception_class for each in found[how]] for how in found} == expected
    assert sorted(finished) == sorted(expected)
    assert math.isnan(results.pop("nan").return_value["mean"])
    assert {each.status for each in results.values()} == {"FAILED"}
    assert all(each.attempts == len(each.errors) for each in results.values())


def test_exit_under_gather_fails_the_task() -> None:
    errors = finish(tasks.end_under_gather.enqueue("exit")).errors
    assert [each.exception_class for each in errors] == [SystemExit] * 2


@pytest.mark.parametrize("name", ["run_command", "run_command_async"])
def test_exit_with_status_zero_is_a_success(name: str) -> None:
    result = finish(getattr(tasks, name).enqueue())
    assert (result.status, result.return_value, result.attempts) == ("SUCCESSFUL", None, 1)


def test_async_task_may_have_a_plain_decorator() -> None:
    assert finish(tasks.add_when_decorated.enqueue(1, 2)).return_value == 3
    errors = finish(tasks.add_when_decorated.enqueue(1, "2")).errors
    assert [each.exception_class for each in errors] == [TypeError] * 2


def test_results_of_a_renamed_task_stay_readable(monkeypatch) -> None:
    backend, earlier = task_backends["default"], finish(tasks.add_later.enqueue(1, 2))
    monkeypatch.delattr(tasks, "add_later")
    with override_settings(TASKS={"default": {**settings.TASKS["default"], "QUEUES": ["other"]}}):
        found = backend.get_result(earlier.id)
    assert (found.return_value, found.task.queue_name) == ([3], "mail")
    assert found.task.module_path == earlier.task.module_path


def cancel(result: Any) -> None:
    with SyncClient(task_backends["default"].options["url"]) as client:
        client.invocation(as_call(tasks.add)[0], result.id).cancel()


@pytest.mark.parametrize("name", ["block", "wait", "back_off"])
def test_cancelled_task_signals_its_failure(name, tmp_path):
    log = tmp_path / "log"
    result = getattr(late_tasks, name).enqueue(str(log))
    wait_for(log.exists)
    cancel(result)
    assert (finish(result).status, log.read_text().split()) == ("FAILED", ["ran", "FAILED"])


@pytest.mark.parametrize(
    ("name", "status"), [("late", "SUCCESSFUL"), ("late_on_last_attempt", "FAILED")]
)
def test_late_task_runs_once_and_signals_its_status(name, status, tmp_path, monkeypatch):
    log = tmp_path / "log"
    start_timeouts_when(monkeypatch, log.exists)
    result = finish(getattr(late_tasks, name).enqueue(str(log)))
    assert (result.status, log.read_text().split()) == (status, ["ran", status])


@pytest.mark.parametrize("name", ["quick", "quick_async", "quick_in_process"])
def test_cancellation_cannot_overrule_a_signalled_success(name, tmp_path):
    log, hold = tmp_path / "log", tmp_path / "hold"
    hold.touch()
    result = getattr(late_tasks, name).enqueue(str(log))
    wait_for(lambda: log.exists() and "SUCCESSFUL" in log.read_text())
    [step] = [each for each in [*running.unfinished] if each.invocation_id == result.id]
    cancel(result)
    wait_for(lambda: step._is_cancelled)
    hold.unlink()
    assert (finish(result).status, log.read_text().split()) == ("SUCCESSFUL", ["ran", "SUCCESSFUL"])


def test_cancelled_task_can_be_retried(tmp_path):
    log = tmp_path / "log"
    result = late_tasks.wait_once.enqueue(str(log))
    wait_for(log.exists)
    cancel(result)
    finish(result)
    options = task_backends["default"].options
    with SyncClient(options["url"], admin_url=options["admin_url"]) as client:
        cancelled = client.list(key=result.task.module_path, status="cancelled")
        assert cancelled.retry(from_failure=False, include="cancelled").done == 1
    wait_for(lambda: log.read_text().split() == ["ran", "FAILED", "SUCCESSFUL"])


def test_cancelled_task_stops_and_fails() -> None:
    result = tasks.wait_forever.enqueue()
    wait_for(lambda: tasks.seen, lambda seen: "waiting" in seen)
    cancel(result)
    assert (finish(result).status, result.attempts, len(result.errors)) == ("FAILED", 1, 1)
    wait_for(lambda: tasks.seen, lambda seen: "stopped" in seen)


def test_result_outlives_its_journal() -> None:
    id = finish(tasks.add.enqueue(1)).id
    with SyncClient(task_backends["default"].options["admin_url"]) as admin:
        admin.request("PATCH", f"/invocations/{id}/purge-journal", b"", {})
    found = tasks.add.get_result(id)
    assert (found.return_value, found.args) == (2, [])


def test_async_task_can_block_on_a_server_in_its_process() -> None:
    id = finish(tasks.enqueue_blocking.enqueue()).return_value
    assert finish(tasks.add.get_result(id)).return_value == 2


def test_task_outside_of_apps_is_imported(tmp_path, monkeypatch) -> None:
    (tmp_path / "loose").mkdir()
    source = "from tests.integrations.frameworks.django_app import task\n"
    source += "@task\ndef mail(): ...\ndef other(): ..."
    (tmp_path / "loose/jobs.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(LookupError, match="INSTALLED_APPS"):
        find_task("loose.jobs.other")
    assert "loose" not in sys.modules
    assert find_task("loose.jobs.mail").name == "mail"


def test_run_after() -> None:
    later = datetime.now(UTC) + timedelta(hours=1)
    result = tasks.add.using(run_after=later).enqueue(1)
    result.refresh()
    assert (result.status, result.started_at) == ("READY", None)
    assert tasks.add.get_result(result.id).task.run_after == later
    assert finish(tasks.add.using(run_after=later - timedelta(days=1)).enqueue(1)).return_value == 2


def test_times_without_zones() -> None:
    with override_settings(USE_TZ=False, TIME_ZONE="America/Chicago"):
        result = tasks.add.using(run_after=datetime.now() - timedelta(days=1)).enqueue(1)
        assert finish(result).enqueued_at <= result.started_at <= result.finished_at


def test_unknown_results() -> None:
    other = tasks.add.enqueue(1)
    with pytest.raises(Exception, match="does not match"):
        tasks.fail.get_result(other.id)
    for id in ("inv_1abWYplBHLDY4Pq07ZF8EWy1Wa96zGHjlW", "nonsense", f"../invocations/{other.id}"):
        with pytest.raises(TaskResultDoesNotExist):
            tasks.add.get_result(id)


def test_transactions_send_after_their_commit() -> None:
    with transaction.atomic():
        result = tasks.add.enqueue(1)
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()
    assert finish(result).return_value == 2
    with pytest.raises(OSError, match="undone"), transaction.atomic():
        result = tasks.add.enqueue(1)
        raise OSError("undone")
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()


def test_connections_are_closed_as_after_a_request() -> None:
    assert finish(tasks.note_connection.enqueue()).return_value is True
    assert tasks.seen.pop().connection is None


@pytest.mark.parametrize("name", ["add", "add_later"])
def test_signals(name: str) -> None:
    seen = list[tuple[str, str]]()

    def note(name: str) -> Callable[..., None]:
        return lambda task_result, **_: seen.append((name, task_result.status))

    signals = {"enqueued": task_enqueued, "started": task_started, "finished": task_finished}
    receivers = {each: note(each) for each in signals}
    for each, signal in signals.items():
        signal.connect(receivers[each])
    finish(getattr(tasks, name).enqueue(1, 2))
    for each, signal in signals.items():
        signal.disconnect(receivers[each])
    assert sorted(seen) == [
        ("enqueued", "READY"),
        ("finished", "SUCCESSFUL"),
        ("started", "RUNNING"),
    ]


def test_priorities() -> None:
    assert [urgency_of(each) for each in (100, 34, 1, 0, -1, -26, -100)] == [0, 1, 2, 3, 4, 5, 7]
    assert finish(tasks.add.using(priority=100).enqueue(1)).task.priority == 100
    for wrong in ({"priority": 101}, {"queue_name": "other"}, {"run_after": datetime.now()}):
        with pytest.raises(Exception, match=r"priority must|not valid|must be an aware"):
            tasks.add.using(**wrong)


def test_checks_find_what_cant_work() -> None:
    def find(**changes: Any) -> list[str]:
        backend = {**settings.TASKS["default"], **changes}
        with override_settings(TASKS={"default": backend}):
            return [each.msg for each in task_backends["default"].check()]

    assert run_checks() == find() == []
    assert find(OPTIONS={"ulr": "x"}) == ["OPTIONS: unknown option 'ulr'."]
    assert find(OPTIONS={"tries": 0}) == ["OPTIONS: 'tries' must be positive, not 0."]
    assert find(OPTIONS={"tries": True}) == ["OPTIONS: 'tries' must be of type int, not True."]
    assert find(OPTIONS={"tries": 1, "timeout": 0.5, "token": None}) == []
    assert "start with http://" in find(OPTIONS={"url": "localhost:8080"})[0]
    assert find(OPTIONS={"database": "x"}) == ["OPTIONS: 'x' is not an alias in DATABASES."]
    assert find(OPTIONS={"outbox": 1}) == ["OPTIONS: 'outbox' must be of type bool, not 1."]
    assert "needs PostgreSQL, and DATABASES['default'] is SQLite" in find(OPTIONS=OUTBOX)[0]
    assert find(QUEUES=["my mail"]) == ["QUEUES: 'my mail' is invalid."]
    with override_settings(INSTALLED_APPS=[]):
        assert find() == ["perdure.django is not installed."]


def test_outbox_needs_postgresql() -> None:
    backend = {**settings.TASKS["default"], "OPTIONS": {**OUTBOX, "send_in_tests": True}}
    with (
        override_settings(TASKS={"default": backend}),
        pytest.raises(ImproperlyConfigured, match="needs PostgreSQL"),
    ):
        tasks.add.enqueue(1)


@pytest.mark.parametrize("path", ["os.path.join", "antigravity.webbrowser", "tests.no", "add"])
def test_callers_reach_only_tasks(path: str) -> None:
    with pytest.raises(LookupError, match=f"this project has no task {path}"):
        find_task(path)
    assert "antigravity" not in sys.modules


@pytest.mark.long
def test_missing_task_waits_an_hour_for_new_code(durable: Durable, monkeypatch) -> None:
    with override_settings(TASKS={"default": {"BACKEND": "perdure.django.Backend"}}):
        call = as_call(tasks.count_tries, 0)
        with monkeypatch.context() as old_code:
            old_code.delattr(tasks, "count_tries")
            expired = durable.start(*call)
            durable.advance(minutes=30)
            waiting, cancelled = durable.start(*call), durable.start(*call)
            cancelled.cancel()
            durable.advance(minutes=45)
        durable.advance(minutes=5)
        assert waiting.result.value == [1, waiting.id], "waiting uses up no attempts"
        for run, message in ((expired, "LookupError"), (cancelled, "cancelled")):
            with pytest.raises(TerminalError, match=message):
                _ = run.result


def test_tasks_in_virtual_time(durable: Durable) -> None:
    with override_settings(TASKS={"default": {"BACKEND": "perdure.django.Backend"}}):
        run = durable.run(*as_call(tasks.count_tries, 9))
        assert run.result.value == [10, run.id]
        assert run.journal == ["step count_tries"]
