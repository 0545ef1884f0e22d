"""Which missed and skipped runs are pointed out, and how they are grouped for a backfill."""

import shlex

import pytest

from perdure.core.ids import InvocationId
from perdure.engine.tables.schedules import (
    SUPERSEDED,
    Definition,
    RunCause,
    RunStatus,
    ScheduleRun,
    Times,
)
from perdure.node.schedules.gaps import Gap, backfill_command, find_gaps

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
MIDNIGHT = 20_000 * DAY
NIGHTLY = Times(cron=("0 0 * * *",))
STATUSES = {"m": RunStatus.MISSED, "s": RunStatus.SKIPPED, "+": RunStatus.SUCCEEDED}


def entry(planned_ms, status, cause=RunCause.PLAN, reason="", decided_ms=None):
    run = ScheduleRun(status, cause, InvocationId(b""), decided_ms or planned_ms, reason=reason)
    return planned_ms, run


def history(letters, interval_ms=DAY, start_ms=MIDNIGHT):
    """Builds a history with one letter per time. A space is a time during a pause."""
    return [
        entry(start_ms + index * interval_ms, STATUSES[letter])
        for index, letter in enumerate(letters)
        if letter != " "
    ]


def gaps(entries, times=NIGHTLY, now_ms=None, **options):
    return find_gaps(
        Definition("S/h", b"", (), times, **options), entries, now_ms or entries[-1][0]
    )


def nights(first, last, missed=0, skipped=0):
    return Gap(MIDNIGHT + first * DAY, MIDNIGHT + last * DAY, missed, skipped)


@pytest.mark.parametrize(
    ("letters", "expected"),
    [
        ("+++", ()),
        ("+  +", ()),
        ("+s+", (nights(1, 1, skipped=1),)),
        ("+mms+", (nights(1, 3, missed=2, skipped=1),)),
        ("m+m", (nights(0, 0, missed=1), nights(2, 2, missed=1))),
        ("m  m+", (nights(0, 0, missed=1), nights(3, 3, missed=1))),
    ],
)
def test_gap_ends_at_a_run_or_a_pause(letters, expected):
    assert gaps(history(letters)) == expected


def test_gap_is_shown_for_a_week_after_it_was_recorded():
    restart_ms = MIDNIGHT + 10 * DAY
    entries = [entry(MIDNIGHT, RunStatus.MISSED, decided_ms=restart_ms)]
    assert gaps(entries, now_ms=restart_ms + 7 * DAY - 1) == (nights(0, 0, missed=1),)
    assert gaps(entries, now_ms=restart_ms + 7 * DAY) == ()


@pytest.mark.parametrize(
    ("minutes", "letters", "is_shown"),
    [
        (60, "+s+", True),
        (60, "+m+", True),
        (30, "+ssssss+", False),
        (30, "s", False),
        (5, "+" + "m" * 11 + "+", False),
        (5, "+" + "m" * 12 + "+", True),
    ],
)
def test_frequent_schedule_reports_only_an_hour_of_missed_runs(minutes, letters, is_shown):
    entries = history(letters, minutes * MINUTE)
    assert bool(gaps(entries, Times(every=(f"{minutes}m",)))) == is_shown


@pytest.mark.parametrize("start_ms", [9 * HOUR, 18 * HOUR - 5 * MINUTE])
def test_run_at_the_edge_of_a_working_day_does_not_cover_the_night(start_ms):
    entries = history("m", start_ms=MIDNIGHT + start_ms)
    assert gaps(entries, Times(cron=("*/5 9-17 * * *",))) == ()


def test_missed_one_off_run_is_shown():
    assert gaps(history("m"), Times(at=("2024-10-04T00:00:00Z",))) == (nights(0, 0, missed=1),)


def test_manual_runs_neither_count_nor_hide_a_gap():
    first, second = history("ss")
    manual = entry(MIDNIGHT + MINUTE, RunStatus.SKIPPED, RunCause.TRIGGER)
    assert gaps([first, manual, second]) == (nights(0, 1, skipped=2),)


def test_superseded_run_is_not_shown():
    assert gaps([entry(MIDNIGHT, RunStatus.SKIPPED, reason=SUPERSEDED)]) == ()


@pytest.mark.parametrize("option", ["catch_up_most", "catch_up_ms"])
def test_nothing_is_shown_if_catching_up_is_turned_off(option):
    assert gaps(history("+ms"), **{option: 0}) == ()


def test_gaps_follow_the_current_timetable():
    assert gaps(history("mm"), Times(cron=("0 3 * * *",))) == ()
    twice_daily = Times(cron=("0 0,12 * * *",))
    assert gaps(history("mm"), twice_daily) == (nights(0, 0, missed=1), nights(1, 1, missed=1))


def test_command_quotes_the_name():
    assert shlex.split(backfill_command("Ann's $job", "A", "B"))[3] == "Ann's $job"
    assert backfill_command("-job", "A", "B").endswith("backfill --from A --to B -- -job")
