"""Confidence intervals, and the verdicts that they support."""

import random

import pytest
from bench.intervals import Interval, Verdict, at_least, at_most, estimate_median


@pytest.mark.parametrize(
    ("count", "low", "high"),
    [(1, 1, 1), (5, 1, 5), (8, 1, 8), (9, 2, 8), (12, 3, 10), (20, 6, 15), (100, 40, 61)],
)
def test_interval_has_the_ranks_of_the_sign_test(count, low, high):
    assert estimate_median(range(count, 0, -1)) == ((count + 1) / 2, low, high)


@pytest.mark.parametrize("count", [6, 8, 9, 15])
def test_interval_covers_the_median_of_skewed_rounds(count):
    dice = random.Random(count)
    samples = ([dice.lognormvariate(0, 1) for _ in range(count)] for _ in range(2_000))
    assert sum(estimate_median(sample).includes(1) for sample in samples) >= 0.95 * 2_000


@pytest.mark.parametrize(
    ("bound", "verdict"),
    [
        (at_most(0.8), Verdict.MET),
        (at_most(0.75), Verdict.UNDECIDED),
        (at_most(0.6), Verdict.UNDECIDED),
        (at_most(0.5), Verdict.NOT_MET),
        (at_least(0.6), Verdict.MET),
        (at_least(0.65), Verdict.UNDECIDED),
        (at_least(0.9), Verdict.NOT_MET),
    ],
)
def test_verdict_must_hold_for_the_whole_interval(bound, verdict):
    assert bound.judge(Interval(0.7, 0.6, 0.8)) is verdict
