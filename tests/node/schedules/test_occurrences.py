"""When schedules run, also in zones that change their clocks."""

import random
import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest

from perdure.engine.tables.schedules import Times
from perdure.node.schedules.occurrences import Timetable, read_times
from perdure.node.schedules.zones import _names, find_zone

BERLIN = "Europe/Berlin"
HOUR_MS = 3_600_000


def ms(text: str, zone: str = "UTC") -> int:
    moment = datetime.fromisoformat(text)
    return round(moment.replace(tzinfo=find_zone(zone)).timestamp() * 1000)


def after(times: Times, start: str, count: int) -> list[str]:
    """Returns planned times after a local time, as local times."""
    timetable, found, zone = Timetable(times), list[str](), find_zone(times.zone)
    last: int | None = ms(start, times.zone)
    for _ in range(count):
        assert last is not None
        last = timetable.after(last)
        local = datetime.fromtimestamp(last / 1000, zone) if last is not None else None
        found.append(f"{local:%m-%d %H:%M}" if local is not None else "none")
    return found


@pytest.mark.parametrize(
    ("times", "start", "expected"),
    [
        (Times(("30 2 * * *",)), "2026-03-28T12:00", ["03-29 02:30", "03-30 02:30"]),
        # 02:30 doesn't exist in the first night, and exists twice in the other one.
        (Times(("30 2 * * *",), zone=BERLIN), "2026-03-28T12:00", ["03-29 03:00", "03-30 02:30"]),
        (Times(("30 2 * * *",), zone=BERLIN), "2026-10-24T12:00", ["10-25 02:30", "10-26 02:30"]),
        (Times(("0 30 2 * * *",), zone=BERLIN), "2026-03-28T12:00", ["03-29 03:00", "03-30 02:30"]),
        (Times(("0 30 2 * * *",), zone=BERLIN), "2026-10-24T12:00", ["10-25 02:30", "10-26 02:30"]),
        # Day and weekday: the 13th, and each Friday.
        (Times(("0 0 13 * FRI",)), "2026-01-08", ["01-09 00:00", "01-13 00:00", "01-16 00:00"]),
        (Times(("0 0 L * *",)), "2028-02-01", ["02-29 00:00", "03-31 00:00"]),
        (Times(("@daily", "0 12 * * *")), "2026-01-01", ["01-01 12:00", "01-02 00:00"]),
        (Times(every=("15m",)), "2026-01-01T10:07", ["01-01 10:15", "01-01 10:30"]),
        (Times(every=("P1M",), start="2026-01-31T09:00"), "2026-01-31T10:00", ["02-28 09:00"]),
        (Times(every=("P1D",), zone=BERLIN), "2026-03-28", ["03-29 00:00", "03-30 00:00"]),
        (Times(every=("PT24H",), zone=BERLIN), "2026-03-28", ["03-29 00:00", "03-30 01:00"]),
        (
            Times(every=("R2/2026-05-01T00:00:00Z/PT1H",)),
            "2026-01-01",
            ["05-01 00:00", "05-01 01:00", "none"],
        ),
        (
            Times(at=("2026-05-01T10:00", "2026-04-01")),
            "2026-01-01",
            ["04-01 00:00", "05-01 10:00"],
        ),
        (
            Times(("0 9 * * *",), omitted=("2026-12-24/2026-12-26", "* * * * SUN")),
            "2026-12-23T10:00",
            ["12-28 09:00"],
        ),
        (Times(("0 * * * *",), omitted=("* 0-7 * * *",)), "2026-01-01T23:30", ["01-02 08:00"]),
        (
            Times(("@hourly",), until="2026-01-01T02:00"),
            "2026-01-01T01:30",
            ["01-01 02:00", "none"],
        ),
        (Times(("@hourly",), start="2026-03-01"), "2026-01-01", ["03-01 00:00"]),
    ],
)
def test_next_times(times: Times, start: str, expected: list[str]) -> None:
    assert after(times, start, len(expected)) == expected


def zones_with_changes() -> dict[str, list[datetime]]:
    """Returns one zone for each distinct pattern of changes in 2026, with their days."""
    first = datetime(2026, 1, 1, tzinfo=UTC)
    weeks = [first + timedelta(days=7 * week) for week in range(54)]
    found: dict[tuple[object, ...], str] = {}
    for name in sorted(_names().values()):
        offsets = tuple(week.astimezone(find_zone(name)).utcoffset() for week in weeks)
        if len(set(offsets)) > 1:
            found.setdefault(offsets, name)
    return {name: _days_of_changes(name, weeks) for name in found.values()}


def _days_of_changes(name: str, weeks: list[datetime]) -> list[datetime]:
    zone = find_zone(name)
    days = [week + timedelta(days=day) for week in weeks for day in range(7)]
    pairs = pairwise(days)
    return [a for a, b in pairs if a.astimezone(zone).utcoffset() != b.astimezone(zone).utcoffset()]


@pytest.mark.slow
def test_every_zone_with_changes() -> None:
    """A fixed time of day runs once a day, and an hourly job every hour.

    Looking back finds the same times as looking forward.
    """
    dice = random.Random(1)
    zones = zones_with_changes()
    assert len(zones) > 20
    for name, changes in zones.items():
        zone = find_zone(name)
        for change in changes:
            start, end = change - timedelta(days=1), change + timedelta(days=2)
            seconds = dice.choice(("", "0 ", "30 "))
            daily = f"{seconds}{dice.choice((0, 15, 30))} {dice.choice((0, 1, 2, 3))} * * *"
            found = _between(Times((daily,), zone=name), start, end)
            days = {datetime.fromtimestamp(each / 1000, zone).date() for each in found}
            assert len(days) == len(found) in (2, 3, 4), (name, daily)
            hourly = _between(Times(("0 * * * *",), zone=name), start, end)
            gaps = {later - earlier for earlier, later in pairwise(hourly)}
            assert gaps <= {HOUR_MS // 2, HOUR_MS, 3 * HOUR_MS // 2}, name


def _between(times: Times, start: datetime, end: datetime) -> list[int]:
    first, last = round(start.timestamp() * 1000), round(end.timestamp() * 1000)
    timetable, forward, back = Timetable(times), list[int](), list[int]()
    found = timetable.after(first)
    while found is not None and found < last:
        forward.append(found)
        found = timetable.after(found)
    found = timetable.before(last)
    while found is not None and found > first:
        back.append(found)
        found = timetable.before(found)
    assert forward == back[::-1], times
    return forward


@pytest.mark.long
def test_texts_of_strangers_are_read_or_refused() -> None:
    """Expressions of random pieces give times in order, or a message."""
    dice = random.Random(7)
    pieces = "0 5 59 60 * */7 1-5 L LW MON 5#2 ? @daily P1M PT0S 15m R3 / - 2026-02-30 x"
    read = 0
    for _ in range(2000):
        text = " ".join(dice.choice(pieces.split()) for _ in range(dice.choice((1, 2, 5, 6))))
        field = dice.choice(("cron", "every", "at", "omitted"))
        times = Times(**{"cron": ("@yearly",), field: (text,)})
        try:
            timetable = read_times(times)
            found = timetable.after(ms("2026-01-01"))
        except ValueError as error:
            assert str(error)
            continue
        read += 1
        if found is not None:
            assert ms("2026-01-01") < found
            assert timetable.before(found + 1) == found, text
    assert read > 10


def test_jitter_is_the_same_for_the_same_run() -> None:
    timetable = read_times(Times(("@hourly",), jitter_ms=60_000))
    delays = [timetable.jitter_ms("a", hour * HOUR_MS) for hour in range(200)]
    assert delays == [timetable.jitter_ms("a", hour * HOUR_MS) for hour in range(200)]
    assert 0 <= min(delays) < 5000
    assert 55_000 < max(delays) <= 60_000


def test_unknown_zone_has_advice() -> None:
    with pytest.raises(ValueError, match="use a name such as Europe/Berlin"):
        find_zone("europe/berln")


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("Berln", "Europe/Berlin"),
        ("UTC+2", "Etc/GMT-2 (the sign is reversed in these names)"),
        ("-03:00", "Etc/GMT+3 (the sign is reversed in these names)"),
        ("+05:45", "Europe/Berlin"),
        ("Z", "UTC"),
        ("local", "Europe/Berlin"),
    ],
)
def test_error_of_an_unknown_zone_names_the_one_that_is_meant(name: str, advice: str) -> None:
    with pytest.raises(ValueError, match=re.escape(f"use a name such as {advice}") + "$"):
        find_zone(name)


@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati", "Pacific/Honolulu"])
def test_exclusions_can_use_the_earliest_and_latest_dates(zone):
    omitted = ("0001-01-01/2026-01-02", "2026-01-04/9999-12-31")
    times = Times(("@daily",), zone=zone, omitted=omitted)
    assert after(times, "2026-01-01", 2) == ["01-03 00:00", "none"]
