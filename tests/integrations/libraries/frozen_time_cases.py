"""The fixture under freezegun and time-machine. ``test_frozen_time.py`` runs these tests."""

import asyncio
import time
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from time import time as imported_time

import pydantic
import pytest
import time_machine
from freezegun import freeze_time

from perdure import DeadlineExceeded, Retry, Service, now, step
from perdure.sdk.serialization.codecs import codec_for
from perdure.sdk.serialization.untyped import encode_untyped

START = datetime(2020, 3, 18, 12, tzinfo=UTC)
DAY = timedelta(days=1)
calendar = Service("FrozenCalendar", elsewhere=True)
nights: list[date] = []


class Visit(pydantic.BaseModel):
    at: datetime


@step(retry=Retry(tries=5))
def read_date() -> date:
    return datetime.fromtimestamp(time.time(), UTC).date()


@step
async def hang() -> None:
    await asyncio.Event().wait()


@step
def note_night(day: date) -> None:
    nights.append(day)


@calendar.handler
async def wait(days: int) -> tuple[datetime, date, date]:
    started = now()
    await asyncio.sleep(days * 86_400)
    return started, now().date(), await read_date()


@calendar.handler(deadline=0.05)
async def overrun() -> None:
    await hang()


@calendar.handler(schedule="0 3 * * *")
async def nightly() -> None:
    await note_night(now().date())


@pytest.fixture(params=["freezegun", "time-machine"])
def freeze(request, durable):
    durable.serve(calendar)
    return freeze_time if request.param == "freezegun" else partial(time_machine.travel, tick=False)


def test_imported_clock_can_be_frozen_after_a_handler_has_run(durable, freeze):
    durable.run(nightly)
    with freeze(START):
        assert imported_time() == START.timestamp()


@pytest.mark.parametrize("year", [2020, 2120])
def test_fixture_starts_at_the_frozen_time(durable, freeze, year):
    start = START.replace(year=year)
    with freeze(start):
        assert durable.now == start
        started, woke, today = durable.run(wait, 3).result
        [listed] = durable.client.list(service=calendar)
    assert (woke, today) == (date(year, 3, 21), date(year, 3, 18))
    assert start <= listed.created_at <= started < start + timedelta(minutes=1)


def test_fixture_follows_the_clock_in_both_directions(durable, freeze):
    durable.run(wait, 1)
    with freeze(START) as clock:
        run = durable.start(wait, 3)
        durable.advance(days=2)
        clock.move_to(START + DAY)
        assert (durable.now.day, run.has_ended) == (20, False)
        clock.move_to(START + 4 * DAY)
        durable.advance()
        assert run.has_ended
        assert [each.day for each in run.result] == [18, 22, 22]


def test_stub_sees_the_frozen_time(durable, freeze):
    durable.stub(read_date, read_date.function)
    with freeze(START):
        assert durable.run(wait, 1).result[2] == START.date()


def test_time_before_1970_is_rejected(durable, freeze):
    with freeze(START.replace(year=1955)), pytest.raises(ValueError, match="1970"):
        durable.advance(days=1)


def test_retries_crashes_and_deadlines(durable, freeze):
    with freeze(START):
        with pytest.raises(DeadlineExceeded):
            _ = durable.run(overrun).result
        durable.stub(read_date, datetime.now(UTC).date(), fails=[OSError()] * 4)
        assert {run.result[2] for run in durable.crashes(wait, 1)} == {START.date()}


def test_schedule_runs_from_the_frozen_time(durable, freeze):
    nights.clear()
    with freeze(START):
        durable.run_schedules()
        durable.advance(days=2)
    assert nights == [date(2020, 3, 19), date(2020, 3, 20)]


def test_async_fixture_starts_at_the_frozen_time(durable_async, freeze):
    with freeze(START):
        assert durable_async.now == START
        assert asyncio.run(durable_async.run(wait, 1)).result[0].date() == START.date()


@pytest.mark.parametrize("is_declared_while_frozen", [False, True])
def test_dates_of_freezegun_round_trip(is_declared_while_frozen):
    def declare():
        fields = [("at", datetime | None), ("counts", dict[date, int])]
        return [make_dataclass("Record", [*fields, ("more", kind)]) for kind in (int, Visit, Path)]

    kinds = declare()
    with freeze_time(START):
        kinds = declare() if is_declared_while_frozen else kinds
        at = datetime.now(UTC)
        for kind, more in zip(kinds, (1, Visit(at=at), Path("a")), strict=True):
            codec, value = codec_for(kind), kind(at, {date.today(): 1}, more)
            content = codec.encode(value)
            assert content.startswith(b'{"at":"2020-03-18T12:00:00Z","counts":{"2020-03-18":1}')
            assert codec.decode(content) == value
            assert codec.schema()["title"] == "Record"
        assert encode_untyped(at) == b'"2020-03-18T12:00:00Z"'
