"""Separates a soak's calm periods from its faulty ones, and reports each kind on its own.

About half of a soak is spent in faults, so a median of all calls describes neither kind.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import fmean

from bench.apps.soak_orders import SLEEP_SECONDS
from bench.soak.growth import Row, Sample, describe_latencies, format_table, split_thirds

Span = tuple[float, float]
"""A start and an end, in seconds on the monotonic clock."""

# The orders that piled up during a fault are accepted together, so they also wake up together.
_SETTLE_SECONDS = SLEEP_SECONDS


class FaultyPeriods:
    """The times that aren't calm: faults, deploys, the recovery from them, and moves of leaders.

    Args:
        faults: Each fault or deploy, from its start until the cluster was healthy again.
        calls: The timed calls. A recovery lasts until the calls that the fault delayed have ended.
        samples: They show when leaders were rebalanced, which happens a minute after a failover.
    """

    def __init__(
        self, faults: Iterable[Span], calls: Sequence[Span], samples: Sequence[Sample]
    ) -> None:
        spans = [(start, _find_recovery(healed, calls)) for start, healed in faults]
        spans += [_span(*pair) for pair in pairwise(samples) if _have_leaders_moved(*pair)]
        self._spans = list[Span]()  # sorted and disjoint
        for start, end in sorted(spans):
            if self._spans and start <= self._spans[-1][1]:
                start, previous_end = self._spans.pop()
                end = max(end, previous_end)
            self._spans.append((start, end))

    def overlap(self, span: Span) -> bool:
        """Returns whether any moment of a span is faulty."""
        following = bisect_right(self._spans, span[0], key=lambda each: each[1])
        return following < len(self._spans) and self._spans[following][0] < span[1]

    def count_seconds(self, span: Span) -> float:
        """Returns how much of a span is faulty."""
        return sum(max(min(end, span[1]) - max(start, span[0]), 0) for start, end in self._spans)


def format_periods(samples: list[Sample], calls: Sequence[Span], faults: Iterable[Span]) -> str:
    """Returns a table of each third's calm periods, and another of its faulty ones."""
    faulty, thirds = FaultyPeriods(faults, calls, samples), split_thirds(samples)
    return "\n\n".join(
        format_table(title, [_describe(third, calls, faulty, is_faulty) for third in thirds])
        for title, is_faulty in (("calm periods", False), ("faulty periods", True))
    )


def _find_recovery(healed: float, calls: Sequence[Span]) -> float:
    drained = max((end for start, end in calls if start < healed < end), default=healed)
    return drained + _SETTLE_SECONDS


def _have_leaders_moved(before: Sample, after: Sample) -> bool:
    return any(after.get(name, led) != led for name, led in _select(before, " leaders").items())


def _describe(
    samples: list[Sample], calls: Sequence[Span], faulty: FaultyPeriods, is_faulty: bool
) -> Row:
    first, last = samples[0], samples[-1]
    start, end = _span(first, last)
    if start == end:
        return {}
    share = faulty.count_seconds((start, end)) / (end - start)
    ended = calls[int(first["timed calls"]) : int(last["timed calls"])]
    latencies = [call[1] - call[0] for call in ended if faulty.overlap(call) == is_faulty]
    intervals = [pair for pair in pairwise(samples) if faulty.overlap(_span(*pair)) == is_faulty]
    return {
        "share of the time, %": 100 * (share if is_faulty else 1 - share),
        "timed calls": len(latencies),
        **describe_latencies(latencies),
        **_describe_cpu(intervals),
        **_describe_spread([after for _, after in intervals], "leaders"),
        **_describe_spread([after for _, after in intervals], "client connections"),
    }


def _describe_cpu(intervals: list[tuple[Sample, Sample]]) -> Row:
    """Returns the CPU time that each group of processes used, as a share of one core."""
    if not intervals:
        return {}
    seconds = sum(after["clock"] - before["clock"] for before, after in intervals)
    return {
        f"{name.removesuffix(' s')}, % of a core": (
            100 * sum(after[name] - before[name] for before, after in intervals) / seconds
        )
        for name in _select(intervals[0][0], " CPU s")
    }


def _describe_spread(samples: list[Sample], what: str) -> Row:
    """Returns each node's mean, and the mean share of whichever node had the most at the time."""
    counts = [_select(sample, f" {what}") for sample in samples]
    names = sorted({name for each in counts for name in each})
    row: Row = {name: fmean(each[name] for each in counts if name in each) for name in names}
    shares = [max(each.values()) / sum(each.values()) for each in counts if any(each.values())]
    if len(names) > 1 and shares:
        row[f"largest share of {what}, %"] = 100 * fmean(shares)
    return row


def _select(sample: Sample, suffix: str) -> Sample:
    return {name: value for name, value in sample.items() if name.endswith(suffix)}


def _span(before: Sample, after: Sample) -> Span:
    return before["clock"], after["clock"]
