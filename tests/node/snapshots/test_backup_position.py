"""Positions, the lag, the pace of marks and the writer's claim, without a cluster."""

from types import SimpleNamespace

import pytest

from perdure.node.snapshots.backup_position import (
    LAG_SAMPLES_MAX,
    BackupLag,
    Position,
    covers,
    last_change,
)
from perdure.node.snapshots.continuous.mark_pace import MarkPace
from perdure.node.snapshots.continuous.writer_claim import WriterClaim, next_claim


def at(lsn):
    return Position(0, 0, (lsn,))


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        (Position(1, 5, (7, 9)), True),
        (Position(1, 6, (8, 10)), True),
        (Position(1, 4, (7, 9)), False),
        (Position(1, 5, (99, 8)), False),
        (Position(1, 5, (7,)), False),
        (Position(0, 5, (99, 99)), False),
        (Position(2, 5, (99, 99)), False),
        (None, False),
    ],
)
def test_backup_covers_only_earlier_positions_of_the_same_history(saved, expected):
    assert covers(saved, Position(1, 5, (7, 9))) is expected


@pytest.mark.parametrize(("lsn", "expected"), [(1, 0), (2, 2), (4, 4), (5, 4), (6, 4), (7, 7)])
def test_announcements_are_not_changes(lsn, expected):
    meta = SimpleNamespace(chain=[SimpleNamespace(base_lsn=base) for base in (1, 5, 6, 6)])
    assert last_change(meta, lsn) == expected


def test_lag_counts_from_the_last_sample_that_is_saved():
    lag = BackupLag(0)
    for second, lsn in enumerate((3, 3, 5, 8), 1):
        lag.sample(at(lsn), second)

    measured = [lag.measure(saved, 10) for saved in (None, at(4), at(5), None)]

    assert measured == [10_000, 8_000, 7_000, 7_000]


def test_long_outage_needs_bounded_memory_and_never_understates_the_lag():
    lag = BackupLag(0)
    for second in range(1, 2_000):
        lag.sample(at(second), second)

    assert len(lag._samples) <= LAG_SAMPLES_MAX
    assert lag.measure(at(1_000), 2_000) >= 1_000_000
    assert lag.measure(at(1_999), 2_000) == 1_000


@pytest.mark.parametrize(
    ("configured_ms", "pauses_ms", "interval_ms", "limit_ms"),
    [
        (1_000, [4], 1_000, 250),
        (1_000, [19], 1_900, 250),
        (1_000, [200], 3_000, 800),
        (1_000, [9_000], 3_000, 1_000),
        (1_000, [9_000] * 2, 4_000, 4_000),
        (1_000, [9_000] * 9, 20_000, 5_000),
        (1_000, [9_000, 9_000, 4], 1_000, 250),
        (60_000, [200], 60_000, 800),
    ],
)
def test_interval_and_limit_follow_the_last_pause(configured_ms, pauses_ms, interval_ms, limit_ms):
    pace = MarkPace(configured_ms)
    for pause_ms in pauses_ms:
        pace.on_paused(pause_ms)
    assert (pace.interval_ms, pace.limit_ms) == (interval_ms, limit_ms)


@pytest.mark.parametrize(("held", "number"), [(4, 4), (3, 5), (None, 5)])
@pytest.mark.parametrize(("now_ms", "set_ms"), [(900, 900), (500, 501), (100, 501)])
def test_only_the_holder_keeps_its_claim_and_sets_stay_in_order(held, number, now_ms, set_ms):
    assert next_claim(WriterClaim(4, 1, 500), held, 2, now_ms) == WriterClaim(number, 2, set_ms)
