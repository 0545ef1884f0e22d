"""Handlers that run Django's tasks, and the options of those tasks."""

from datetime import timedelta

import pytest
from django.conf import settings
from django.test import override_settings
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks import django_pipeline as pipeline

from perdure import Cancelled, RetryLater
from perdure.django import as_call, execution, run_task, task_options
from perdure.django.program import load_task_services
from perdure.embed.engine import Embedded
from perdure.sdk.errors import OutsideHandler
from perdure.sdk.serving.app import App


@pytest.fixture(autouse=True)
def _clear_runs():
    pipeline.runs.clear()


@pytest.mark.parametrize("chord", [pipeline.sync_chord, pipeline.async_chord])
def test_handler_fans_out_over_tasks(durable, chord):
    assert durable.run(chord, 3).result == 6


def test_as_call_works_in_a_handler(durable):
    assert durable.run(pipeline.with_as_call).result == 2


def test_failure_describes_the_original_exception(durable):
    assert durable.run(pipeline.describe_failure, "fail").result == ["ValueError", "no tea", True]


def test_run_after_delays_the_task(durable):
    start = durable.now
    run = durable.start(pipeline.note_after, 2)
    durable.advance(hours=1)
    assert not pipeline.runs
    durable.advance(hours=1, seconds=1)
    [result] = pipeline.runs
    assert (run.result, result.task.priority, result.task.queue_name) == (result.id, 40, "mail")
    assert abs(result.enqueued_at - start) < timedelta(seconds=1)


@pytest.mark.parametrize("hours", [0, 2])
def test_cancelling_the_handler_cancels_a_waiting_task(durable, hours):
    durable.set_limit("@tasks/mail", concurrency=0)
    run = durable.start(pipeline.note_after, hours)
    durable.advance(minutes=1)
    run.cancel()
    durable.advance(minutes=1)
    durable.set_limit("@tasks/mail", concurrency=1)
    durable.advance(hours=3)
    assert not pipeline.runs
    with pytest.raises(Cancelled):
        _ = run.result


def test_stub_replaces_a_task(durable):
    stub = durable.stub(tasks.add, 10, fails=[OSError()])
    assert durable.run(pipeline.sync_chord, 1).result == 10
    assert stub.calls == [(0,), (0,)]


def test_stub_of_a_synchronous_task_can_use_the_client(durable):
    durable.stub(tasks.add, lambda _: len([*durable.client.list()]))
    assert durable.run(*as_call(tasks.add, 1)).result.value == 1


def test_stub_replaces_a_task_that_has_its_own_process(durable):
    durable.stub(pipeline.block)
    assert durable.run(pipeline.describe_failure, "block").result == []


@pytest.mark.parametrize("is_old", [False, True], ids=["current", "0.8.0"])
def test_journal_of_a_cancelled_task_replays(durable, monkeypatch, is_old):
    report_ending = execution._report_ending

    async def report_only_on_replay(*args):
        return await report_ending(*args) if execution.current().journal.peek() else None

    if is_old:
        monkeypatch.setattr(execution, "_report_ending", report_only_on_replay)
    durable.stub(tasks.add, 1, fails=[RetryLater(3600)])
    run = durable.start(*as_call(tasks.add, 1))
    durable.advance(minutes=1)
    run.cancel()
    durable.advance(minutes=1)
    with pytest.raises(Cancelled):
        _ = run.result
    assert ("step task_finished" in run.journal) != is_old


def test_only_handlers_can_run_tasks():
    with pytest.raises(OutsideHandler, match=r"add\.enqueue"):
        run_task(tasks.add, 1)


@pytest.mark.parametrize("options", [{"tries": 0}, {"timeout": 0}, {"stop_grace": -1}])
def test_invalid_options_are_rejected(options):
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        task_options(**options)


@pytest.mark.slow
def test_time_limits_and_results_on_an_engine():
    app = App(*load_task_services(), pipeline.pipeline)
    engine = Embedded(None, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with engine as client:
        urls = {"url": engine.ingress_url, "admin_url": engine.admin_url}
        backends = {"default": {**settings.TASKS["default"], "OPTIONS": urls}}
        with override_settings(TASKS=backends):
            for name in ("overrun", "block"):
                failure = client.call(pipeline.describe_failure, name)
                assert failure == ["TimeoutError", "it took longer than 0.05 s", True]
            result = pipeline.note_run.get_result(client.call(pipeline.note_after, 0))
            assert (result.status, result.return_value) == ("SUCCESSFUL", result.id)
