"""Each partition counts its finished invocations by handler and day."""

from math import log2

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness, harness_at, upgraded
from tests.engine.split_workload import split

from perdure.core.limits import (
    ARCHIVE_BYTES_PER_DAY_MAX,
    KEY_BYTES_MAX,
    LMDB_KEY_BYTES_MAX,
    NAME_BYTES_MAX,
    STATISTICS_DAYS,
    STATISTICS_ROWS_PER_DAY_MAX,
)
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.commands.apply_version import LONG_DURATIONS, STATISTICS, VERSIONS
from perdure.engine.commands.commands import Cancel, Kill, Purge, RaiseApplyVersion
from perdure.engine.commands.effects import Fail
from perdure.engine.commands.erasure_commands import Erase
from perdure.engine.outcomes import DEADLINE_EXCEEDED
from perdure.engine.statistics import Charge, charge_allowance
from perdure.engine.tables.daily_totals import (
    DAY_MS,
    DURATION_CLASSES,
    DURATION_MS,
    ENDED,
    FAILED,
    HISTOGRAM,
    HOUR_MS,
    NO_COUNTS,
    STATISTICS_SINCE,
    UNMEASURED,
    DailyTotals,
    day_of,
    duration_class,
    histogram_of,
)
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.labels import label_prefix

GREET = ("Svc", "greet", "")


def rows(harness: EngineHarness, partition: int = 0) -> list[tuple[int, DailyTotals]]:
    table = harness.partitions[partition].store.daily_totals
    return [(day_of(key), row) for key, row in table.scan(b"", 10_000)]


def totals(harness: EngineHarness, partition: int = 0) -> dict[tuple[str, ...], tuple[int, int]]:
    """Returns how many invocations have ended and failed today, by name."""
    return {
        row.names: (sum(row.counts[ENDED:FAILED]), sum(row.counts[FAILED:DURATION_MS]))
        for day, row in rows(harness, partition)
        if day == harness.now_ms // DAY_MS
    }


def succeed(harness: EngineHarness, target: Target = e.SERVICE, partition: int = 0) -> None:
    id = harness.invoke(target, id=harness.new_id(partition), retention=(0, 0))
    harness.end(id, e.output())


def handler(number: int) -> Target:
    return Target("Svc", f"h{number}", None, HandlerKind.SERVICE)


def task(name: str, service: str = "DjangoTask") -> Target:
    return Target(service, "run", name, HandlerKind.SHARED)


def charge(harness: EngineHarness, size_bytes: int, target: Target = e.SERVICE) -> Charge:
    context = ApplyContext(harness.partitions[0].store, 0, 1, 0, harness.now_ms, harness.now_ms)
    return charge_allowance(context, target, size_bytes)


def test_failures_and_missed_deadlines_count_as_failed() -> None:
    harness = upgraded()
    succeed(harness)
    harness.end(harness.invoke(), e.output_failure(500, "broken"))
    harness.operate(Kill, harness.invoke())
    harness.operate(Cancel, harness.invoke(execute_at_ms=harness.now_ms + 5000))
    harness.invoke(execute_at_ms=harness.now_ms + 5000, deadline_ms=harness.now_ms + 1000)
    harness.advance(1000)
    assert totals(harness) == {GREET: (5, 2)}
    ended = [each for each in harness.take_actions() if isinstance(each, InvocationEnded)]
    assert [each.has_failed for each in ended] == [False, True, False, False, True]
    harness.check()


def test_cancelled_call_that_then_misses_its_deadline_counts_as_cancelled() -> None:
    harness = upgraded()
    id = harness.invoke(deadline_ms=harness.now_ms + 1000)
    harness.operate(Cancel, id)
    harness.advance(2000)
    harness.effects(id, Fail(DEADLINE_EXCEEDED, None, is_cancellation=True))
    assert totals(harness) == {GREET: (1, 0)}
    harness.check()


def test_invocation_is_counted_when_it_ends_and_timed_from_when_it_was_due() -> None:
    harness = upgraded()
    midnight_ms = (harness.now_ms // DAY_MS + 1) * DAY_MS
    id = harness.invoke(execute_at_ms=midnight_ms - 1)
    harness.advance(midnight_ms - 1 - harness.now_ms)
    harness.advance(3 * HOUR_MS + 1)
    harness.end(id, e.output_failure(500, "broken"))
    ((day, row),) = rows(harness)
    assert day * DAY_MS == midnight_ms
    assert {index: count for index, count in enumerate(row.counts) if count} == {
        ENDED + 3: 1,
        FAILED + 3: 1,
        DURATION_MS: 3 * HOUR_MS + 1,
        HISTOGRAM + duration_class(3 * HOUR_MS + 1): 1,
    }


def test_buckets_match_the_logarithm_that_earlier_releases_use() -> None:
    boundaries = (int(2 ** (number / 2 - 0.25)) for number in range(2, DURATION_CLASSES + 4))
    for duration_ms in (each + offset for each in boundaries for offset in (-1, 0, 1)):
        expected = min(round(2 * log2(duration_ms + 1)), DURATION_CLASSES - 1)
        assert duration_class(duration_ms) == expected


@pytest.mark.parametrize("days", [1, 2, 14, 366, 5000])
def test_row_grows_only_as_far_as_its_longest_duration(days: int) -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.advance(days * DAY_MS)
    harness.end(id, e.output())
    ((_, row),) = rows(harness)
    bucket = duration_class(days * DAY_MS)
    assert histogram_of(row.counts)[bucket] == sum(row.counts[HISTOGRAM:]) == 1
    assert (bucket == DURATION_CLASSES - 1) == (days == 5000)
    assert row.counts[UNMEASURED] == 0
    assert len(row.counts) == (len(NO_COUNTS) if days == 1 else HISTOGRAM + bucket + 2)


def test_long_duration_from_before_the_upgrade_stays_unmeasured() -> None:
    harness = harness_at(LONG_DURATIONS - 1)
    before, after = harness.invoke(), harness.invoke()
    harness.advance(2 * DAY_MS)
    harness.end(before, e.output())
    assert rows(harness)[0][1].counts[HISTOGRAM:] == (0,) * 55 + (1,)
    upgrade = RaiseApplyVersion(LONG_DURATIONS, VERSIONS[LONG_DURATIONS])
    harness.propose(upgrade, *harness.partitions)
    harness.end(after, e.output())
    ((_, row),) = rows(harness)
    assert row.counts[UNMEASURED:] == (1, 1)
    assert histogram_of(row.counts) == [0] * 55 + [2]
    harness.check()


def test_purging_and_erasing_leave_the_counts_unchanged() -> None:
    harness = upgraded()
    purged, erased, running = (harness.invoke(labels=(("customer", "c1"),)) for _ in range(3))
    for id in (purged, erased):
        harness.end(id, e.output())
    harness.operate(Purge, purged)
    for id in (erased, running):
        harness.propose(Erase(id, label_prefix("customer", "c1"), "customer"), *harness.partitions)
        assert harness.row(id) is None
    assert totals(harness) == {GREET: (2, 0)}


def test_counting_begins_with_its_apply_version() -> None:
    harness = harness_at(STATISTICS - 1)
    (partition,) = harness.partitions
    succeed(harness)
    running = harness.invoke()
    assert (rows(harness), partition.store.sequences.get(STATISTICS_SINCE)) == ([], None)
    since_ms = harness.now_ms + 1000
    for _ in range(2):
        harness.advance(1000)
        harness.propose(RaiseApplyVersion(STATISTICS, VERSIONS[STATISTICS]), partition)
    harness.end(running, e.output())
    assert totals(harness) == {GREET: (1, 0)}
    assert partition.store.sequences.get(STATISTICS_SINCE) == since_ms


def test_only_django_tasks_are_counted_by_key() -> None:
    harness = upgraded()
    for target in (task("a"), task("b"), task("b"), task("a", "DjangoTask.mail")):
        succeed(harness, target)
    for key in "ab":
        succeed(harness, task(key, "DjangoTasks"))
    assert totals(harness) == {
        ("DjangoTask", "run", "a"): (1, 0),
        ("DjangoTask", "run", "b"): (2, 0),
        ("DjangoTask.mail", "run", "a"): (1, 0),
        ("DjangoTasks", "run", ""): (2, 0),
    }


def test_longest_names_fit_into_a_key() -> None:
    harness = upgraded()
    service = "DjangoTask.".ljust(NAME_BYTES_MAX, "s")
    for last in "ab":
        name = last.rjust(NAME_BYTES_MAX, "h")
        succeed(harness, Target(service, name, "k" * KEY_BYTES_MAX, HandlerKind.SHARED))
    assert [*totals(harness).values()] == [(1, 0), (1, 0)]
    assert max(map(len, harness.partitions[0].tables())) <= LMDB_KEY_BYTES_MAX


@pytest.mark.parametrize("idle_days", [0, 400])
def test_first_row_of_a_day_deletes_expired_ones(idle_days: int) -> None:
    harness = upgraded()
    for _ in range(STATISTICS_DAYS + 3):
        succeed(harness, e.OTHER)
        harness.advance(DAY_MS)
    harness.advance(idle_days * DAY_MS)
    succeed(harness)
    ages = [harness.now_ms // DAY_MS - day for day, _ in rows(harness)]
    assert ages == ([0] if idle_days else [*range(STATISTICS_DAYS, -1, -1)])
    harness.check()


@pytest.mark.slow
def test_handlers_beyond_the_limit_share_a_row_for_the_day() -> None:
    harness, last = upgraded(), STATISTICS_ROWS_PER_DAY_MAX + 1
    for number in (*range(last + 1), 0, last):
        succeed(harness, handler(number))
    counted = totals(harness)
    assert len(counted) == STATISTICS_ROWS_PER_DAY_MAX + 1
    assert (counted["", "", ""], counted["Svc", "h0", ""]) == ((3, 0), (2, 0))
    harness.advance(DAY_MS)
    succeed(harness, handler(last))
    assert totals(harness) == {("Svc", f"h{last}", ""): (1, 0)}


def test_split_gives_the_counts_to_the_first_child() -> None:
    harness = upgraded(2)
    for partition in (0, 1, 1):
        succeed(harness, partition=partition)
    split(harness, 2)
    assert [totals(harness, each) for each in range(4)] == [
        {GREET: (1, 0)},
        {},
        {GREET: (2, 0)},
        {},
    ]
    assert all(each.store.sequences.get(STATISTICS_SINCE) for each in harness.partitions)


def test_allowance_is_per_handler_and_day() -> None:
    harness = upgraded()
    assert charge(harness, ARCHIVE_BYTES_PER_DAY_MAX - 10) is Charge.FITS
    assert totals(harness) == {GREET: (0, 0)}
    assert charge(harness, 11) is Charge.FIRST_REFUSAL
    succeed(harness)
    assert [charge(harness, each) for each in (11, 10, 1)] == [
        *(Charge.REFUSED, Charge.FITS, Charge.REFUSED)
    ]
    assert totals(harness) == {GREET: (1, 0)}
    assert charge(harness, 11, e.OTHER) is Charge.FITS
    harness.advance(DAY_MS)
    assert charge(harness, ARCHIVE_BYTES_PER_DAY_MAX) is Charge.FITS
    assert charge(harness, 1) is Charge.FIRST_REFUSAL
