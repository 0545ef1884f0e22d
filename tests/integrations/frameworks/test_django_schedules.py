"""Periodic Django tasks."""

import asyncio
from datetime import timedelta
from zoneinfo import ZoneInfo

import pytest
from django.conf import settings
from django.core.checks import run_checks
from django.test import override_settings
from tests.integrations.frameworks import django_pipeline as pipeline

from perdure import Embedded, Schedule, Service, scheduled_time
from perdure.django import task_options
from perdure.django.declarations import ATTRIBUTE, scheduled_tasks
from perdure.django.execution import DjangoTask
from perdure.django.schedules import declare_schedules

NOTE_RUN = pipeline.note_run.module_path


@pytest.fixture(autouse=True)
def _reset():
    pipeline.runs.clear()
    yield
    scheduled_tasks.clear()
    vars(pipeline.note_run.func).pop(ATTRIBUTE, None)
    declare_schedules()


def scheduling(name="nightly", **fields):
    entry = {"task": NOTE_RUN, "schedule": "0 3 * * *", **fields}
    options = {"schedules": {name: entry}, "separate_queues": ["mail"]}
    backend = {**settings.TASKS["default"], "OPTIONS": options}
    return override_settings(TASKS={"default": backend}, TIME_ZONE="Asia/Tokyo")


@pytest.mark.long
def test_schedule_in_the_settings_runs_in_the_projects_zone(durable):
    with scheduling(args=("daily",)):
        durable.run_schedules()
        durable.advance(days=2)
    first, second = pipeline.runs
    assert (first.args, first.task.queue_name, first.task.priority) == (["daily"], "mail", 40)
    assert f"{first.enqueued_at.astimezone(ZoneInfo('Asia/Tokyo')):%H:%M}" == "03:00"
    assert round((second.enqueued_at - first.enqueued_at) / timedelta(hours=1)) == 24


def test_task_reads_its_scheduled_time(durable, monkeypatch):
    class Times(list):
        def append(self, _):
            super().append(scheduled_time())

    monkeypatch.setattr(pipeline, "runs", Times())
    with scheduling():
        durable.run_schedules()
        durable.advance(days=1)
        pipeline.note_run.enqueue()
        durable.run_tasks()
    scheduled, enqueued = pipeline.runs
    assert (f"{scheduled:%H:%M:%S} {scheduled.tzinfo}", enqueued) == ("03:00:00 Asia/Tokyo", None)


def test_schedule_next_to_the_task(durable):
    task_options(schedule=timedelta(hours=1))(pipeline.note_run)
    durable.run_schedules()
    durable.advance(hours=3)
    assert len(pipeline.runs) == 3
    assert [message.id for message in run_checks()] == ["perdure.W005"]


@pytest.mark.parametrize(
    ("schedule", "zone"),
    [
        ("15m", "Asia/Tokyo"),
        ("@daily", "Asia/Tokyo"),
        ("0 3 * * MON UTC", "UTC"),
        (Schedule(cron="0 3 * * *"), "Asia/Tokyo"),
        (Schedule(cron="0 3 * * *", zone="UTC"), "UTC"),
    ],
)
def test_zone_defaults_to_the_projects(schedule, zone):
    with scheduling(schedule=schedule):
        assert not run_checks()
        declare_schedules()
    assert DjangoTask.handlers["nightly"].options.schedule.zone == zone


def test_removing_the_last_schedule_leaves_the_service():
    with scheduling():
        declare_schedules()
    declare_schedules()
    assert [*DjangoTask.handlers] == ["run"]


@pytest.mark.parametrize(
    ("fields", "fact"),
    [
        ({"schedule": "0 25 * * *"}, "hour"),
        ({"schedule": "0 3 * * * Europe/Berln"}, "Europe/Berln"),
        ({"schedule": None}, "None"),
        ({"schedule": Schedule(every=60, input=1)}, "input"),
        ({"task": "shop.tasks.missing"}, "no task"),
        ({"args": [1, 2]}, "too many"),
        ({"args": [{1}]}, "set"),
        ({"kwarg": {}}, "kwarg"),
        ({"name": "run"}, "in use"),
    ],
)
def test_check_reports_mistakes(fields, fact):
    with scheduling(**fields):
        [message] = run_checks()
    assert message.id == "perdure.E005"
    assert fact in message.msg


def test_scheduled_run_joins_a_unique_task(durable):
    task_options(schedule=timedelta(hours=1), unique="")(pipeline.note_run)
    durable.run_schedules()
    result = pipeline.note_run.using(run_after=durable.now + timedelta(hours=3)).enqueue()
    durable.run_tasks()
    assert [*durable.client.list(handler=NOTE_RUN.replace(".", "_"))]
    assert [run.id for run in pipeline.runs] == [result.id]


@pytest.mark.parametrize(
    ("schedule", "zone", "is_logged"),
    [
        ("0 7 * * *", "Asia/Tokyo", True),
        (timedelta(days=1), "Asia/Tokyo", True),
        ("P1M", "Asia/Tokyo", True),
        ("0 7 * * * UTC", "Asia/Tokyo", False),
        ("*/5 * * * *", "Asia/Tokyo", False),
        (timedelta(minutes=15), "Asia/Tokyo", False),
        (Schedule(at="2090-06-01T09:00:00Z"), "Asia/Tokyo", False),
        ("0 7 * * *", "Etc/UTC", False),
    ],
)
def test_other_schedules_warn_that_they_ignore_the_projects_zone(
    schedule, zone, is_logged, caplog, monkeypatch
):
    monkeypatch.setattr("perdure.sdk.mistakes.reported", set())
    digests = Service("Digests")

    @digests.handler(schedule=schedule)
    async def declared() -> None: ...

    @digests.handler
    async def created() -> None: ...

    async def test():
        async with Embedded(None, digests) as client:
            await client.schedules.create("acme", schedule, created)

    with override_settings(TIME_ZONE=zone):
        asyncio.run(test())
    for name in ("declared", "created"):
        assert caplog.text.count(f"Digests/{name} has no time zone") == is_logged
