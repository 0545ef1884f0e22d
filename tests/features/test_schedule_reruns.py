"""A failed run that is continued or started over takes its turn among its schedule's runs."""

import asyncio
from datetime import timedelta

import pytest

from perdure import Schedule, Service, TerminalError, step

reports = Service("RerunReports", elsewhere=True)
events = list[str]()
outages = set[str]()


@step
async def note(event: str) -> None:
    if outages:
        raise TerminalError("the bank is down")
    events.append(event)


@reports.handler
async def report() -> None:
    await note("begin")
    await asyncio.sleep(1800)
    await note("end")


@pytest.fixture
def failed(durable):
    """A run that has failed, a minute after the next one has begun."""
    events.clear()
    outages.add("bank")
    durable.serve(reports)
    durable.client.schedules.create("hourly", Schedule(every=3600, start=durable.now), report)
    durable.advance(minutes=1)
    (run,) = durable.client.list(status="failed")
    outages.clear()
    durable.advance(minutes=60)
    assert events == ["begin"]
    return run


@pytest.mark.parametrize("from_failure", [True, False])
def test_rerun_neither_overlaps_nor_displaces_a_run(durable, failed, from_failure):
    durable.advance(minutes=5)
    durable.client.list(status="failed").retry(from_failure=from_failure)
    durable.advance(minutes=100)
    assert events == ["begin", "end"] * 3


def test_removing_the_schedule_releases_the_rerun(durable, failed):
    durable.client.list(status="failed").retry()
    durable.advance(minutes=1)
    assert events == ["begin"]
    durable.client.schedules.delete("hourly")
    durable.advance(minutes=1)
    assert events == ["begin", "begin"]


def test_paused_schedule_still_gives_the_rerun_its_turn(durable, failed):
    durable.client.schedules.pause("hourly")
    durable.client.list(status="failed").retry()
    durable.advance(hours=3)
    assert events == ["begin", "end"] * 2


@pytest.mark.parametrize(("verb", "status"), [("cancel", "cancelled"), ("kill", "killed")])
def test_waiting_rerun_can_be_stopped(durable, failed, verb, status):
    durable.client.list(status="failed").retry()
    durable.advance(minutes=1)
    getattr(failed, verb)()
    durable.advance(minutes=1)
    assert len([*durable.client.list(status=status)]) == 1
    durable.advance(minutes=100)
    assert events == ["begin", "end"] * 2


def test_interrupted_rerun_keeps_waiting(durable, failed):
    durable.client.list(status="failed").retry()
    durable.advance(minutes=1)
    failed.rerun(interrupt=True)
    durable.advance(minutes=100)
    assert events == ["begin", "end"] * 3


def test_start_that_has_long_passed_is_not_made_up(durable):
    events.clear()
    outages.clear()
    durable.serve(reports)
    schedule = Schedule(every=3600, start=durable.now - timedelta(minutes=1))
    durable.client.schedules.create("hourly", schedule, report)
    durable.advance(minutes=5)
    assert not events


@pytest.mark.parametrize("cron", ["*/120 * * * *", "0 1,0-23/36 * * *", "*/90 * * * * *"])
def test_cron_step_beyond_its_field_is_refused(durable, cron):
    durable.serve(reports)
    with pytest.raises(TerminalError, match="would run too often"):
        durable.client.schedules.create("often", Schedule(cron=cron), report)
    durable.client.schedules.create("hourly", Schedule(cron="*/60 */24 * * *"), report)
