"""Confidence intervals for medians, and targets that are judged by them."""

from collections.abc import Sequence
from enum import StrEnum
from math import comb
from statistics import median
from typing import NamedTuple

ROUNDS_MIN = 6
"""Fewer rounds can't reach a confidence of 95%, and their interval is their whole range."""
_RISK = 0.05


class Interval(NamedTuple):
    """A median and its 95% confidence interval."""

    middle: float
    low: float
    high: float

    def includes(self, value: float) -> bool:
        return self.low <= value <= self.high


def estimate_median(values: Sequence[float]) -> Interval:
    """Returns the median of independent rounds, with the interval of the sign test.

    It assumes no distribution, so a round that was disturbed can't distort it.
    """
    ordered, count = sorted(values), len(values)
    trimmed = 0
    while 2 * sum(comb(count, below) for below in range(trimmed + 2)) / 2**count <= _RISK:
        trimmed += 1
    return Interval(median(ordered), ordered[trimmed], ordered[-1 - trimmed])


class Verdict(StrEnum):
    MET = "met"
    NOT_MET = "not met"
    UNDECIDED = "undecided"

    @classmethod
    def of(cls, is_met: bool) -> "Verdict":
        """Returns the verdict on a figure that has no interval, such as a count."""
        return cls.MET if is_met else cls.NOT_MET


class Bound(NamedTuple):
    """The highest or the lowest value that meets a target."""

    value: float
    is_upper: bool

    def __str__(self) -> str:
        return f"{'≤' if self.is_upper else '≥'} {self.value:g}"

    def judge(self, interval: Interval) -> Verdict:
        """Returns a verdict only if it holds for the whole interval."""
        ends = (interval.low, interval.high)
        met = [end <= self.value if self.is_upper else end >= self.value for end in ends]
        return Verdict.MET if all(met) else Verdict.UNDECIDED if any(met) else Verdict.NOT_MET


def at_most(value: float) -> Bound:
    return Bound(value, is_upper=True)


def at_least(value: float) -> Bound:
    return Bound(value, is_upper=False)
