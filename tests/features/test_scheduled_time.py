"""``scheduled_time()`` in handlers and their steps."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from perdure import Service, scheduled_time, step, sync
from perdure.core.schedule_times import LOCAL_TIME_HEADER, PLANNED_HEADER
from perdure.sdk.runtime.scheduled_times import read_scheduled_time

TOKYO = ZoneInfo("Asia/Tokyo")
seen: list[datetime | None] = []
outages: list[str] = []
reports, blocking = Service("TimedReports"), sync.Service("TimedBlockingReports")


def describe_time() -> str:
    return repr(scheduled_time())


in_thread, in_process = step(describe_time), step(describe_time, process=True)


@step(final=OSError)
async def note() -> None:
    if outages:
        raise OSError(outages.pop())
    seen.append(scheduled_time())


@reports.handler
async def report() -> None:
    assert await in_thread() == describe_time()
    await note()


@reports.handler
async def delegate() -> None:
    await report()


@reports.handler
async def report_in_process() -> list[str]:
    return [await in_process(), describe_time()]


@sync.step
def note_blocking(moment: datetime) -> None:
    assert moment == scheduled_time()
    seen.append(scheduled_time())


@blocking.handler
def report_blocking() -> None:
    note_blocking(sync.scheduled_time())


@pytest.fixture(autouse=True)
def _reset(durable):
    seen.clear()
    outages.clear()
    durable.run_schedules()


def run_at_midnight(durable, handler) -> datetime:
    """Schedules a handler, lets it run once, and returns that midnight in Tokyo."""
    today = durable.now.astimezone(TOKYO).replace(hour=0, minute=0, second=0, microsecond=0)
    durable.client.schedules.create("nightly", "0 0 * * * asia/tokyo", handler)
    durable.advance(days=1)
    return today + timedelta(days=1)


@pytest.mark.parametrize("handler", [report, report_blocking])
def test_time_is_in_the_zone_of_the_schedule(durable, handler):
    midnight = run_at_midnight(durable, handler)
    assert [(each, each.date(), each.tzinfo) for each in seen] == [
        (midnight, midnight.date(), TOKYO)
    ]


@pytest.mark.slow
def test_process_step_sees_the_time(durable):
    run_at_midnight(durable, report_in_process)
    (run,) = durable.client.list(handler=report_in_process)
    assert run.result()[0] == run.result()[1] != "None"


@pytest.mark.parametrize("from_failure", [True, False])
def test_late_retry_keeps_the_time(durable, from_failure):
    outages.append("the disk is full")
    midnight = run_at_midnight(durable, report)
    durable.client.schedules.pause("nightly")
    durable.advance(days=3)
    durable.client.list(status="failed").retry(from_failure=from_failure)
    durable.advance(seconds=1)
    assert seen == [midnight]


def test_other_invocations_have_no_time(durable):
    run_at_midnight(durable, delegate)
    durable.run(report)
    assert (seen, scheduled_time()) == ([None, None], None)


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({LOCAL_TIME_HEADER: "2026-02-01T00:00:00+01:00[Mars/Olympus]"}, "02-01 00:00 +0100"),
        ({LOCAL_TIME_HEADER: "2026-02-01T00:00:00+02:00[Europe/Berlin]"}, "02-01 00:00 +0200"),
        ({LOCAL_TIME_HEADER: "2026-10-25T02:30:00+01:00[Europe/Berlin]"}, "10-25 02:30 +0100"),
        ({PLANNED_HEADER: "2026-01-31T23:00:00Z"}, "01-31 23:00 +0000"),
    ],
    ids=["unknown zone", "different rules", "repeated hour", "older server"],
)
def test_local_time_is_that_of_the_server(headers, expected):
    assert f"{read_scheduled_time(headers):%m-%d %H:%M %z}" == expected
