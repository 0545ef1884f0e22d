"""Declarative metric definitions.

A metric is declared once, as a row that holds both its description and the function that reads its
value. Scrapes and the reference page are built from the same rows, so they can't disagree.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from typing import Generic, TypeVar

import msgspec

from perdure.core.summary import SummaryStatistics

S = TypeVar("S")

Value = float | SummaryStatistics
Series = Iterable[tuple[str | tuple[str, ...], Value]]
"""An iterable of ``(labels, value)`` pairs. A single label value may be a plain string."""


class Kind(Enum):
    """A Prometheus metric type."""

    # Starts at 0 when the process starts, and only increases.
    COUNTER = "counter"
    GAUGE = "gauge"
    # Reports ``_count``, ``_sum`` and quantiles.
    SUMMARY = "summary"
    # A summary that reports only ``_count``.
    COUNT = "count"


class Metric(msgspec.Struct, frozen=True):
    """A metric's definition. The ``cluster_name`` and ``node_name`` labels are implicit."""

    name: str
    kind: Kind
    meaning: str
    labels: tuple[str, ...] = ()


class Row(msgspec.Struct, Generic[S], frozen=True):
    """A metric, and the function that reads it from statistics of type ``S``."""

    metric: Metric
    # Returns either a single value, or a series with one value per combination of labels.
    read: Callable[[S], Value | Series]


class Sample(msgspec.Struct, frozen=True):
    """One value of a metric."""

    metric: Metric
    # The label values, in the order of ``metric.labels``.
    labels: tuple[str, ...]
    value: Value


def counter(name: str, meaning: str, read: Callable[[S], Value | Series], *labels: str) -> Row[S]:
    """Declares a counter whose value is returned by ``read``."""
    return Row(Metric(name, Kind.COUNTER, meaning, labels), read)


def gauge(name: str, meaning: str, read: Callable[[S], Value | Series], *labels: str) -> Row[S]:
    """Declares a gauge whose value is returned by ``read``."""
    return Row(Metric(name, Kind.GAUGE, meaning, labels), read)


def summary(name: str, meaning: str, read: Callable[[S], Value | Series], *labels: str) -> Row[S]:
    """Declares a summary metric, whose values are ``SummaryStatistics``."""
    return Row(Metric(name, Kind.SUMMARY, meaning, labels), read)


def count_only_summary(
    name: str, meaning: str, read: Callable[[S], Value | Series], *labels: str
) -> Row[S]:
    """Declares a summary metric that reports only its ``_count`` series."""
    return Row(Metric(name, Kind.COUNT, meaning, labels), read)


def metrics_of(rows: Iterable[Row[S]]) -> tuple[Metric, ...]:
    return tuple(row.metric for row in rows)


def sample_rows(rows: Iterable[Row[S]], statistics: S) -> Iterator[Sample]:
    """Reads each metric in ``rows`` from ``statistics``, and yields its samples."""
    for row in rows:
        yield from _sample(row, statistics, ())


def sample_each(
    rows: Iterable[Row[S]], items: Sequence[S], label_of: Callable[[S], str]
) -> Iterator[Sample]:
    """Reads each metric in ``rows`` from every item, and yields the samples grouped by metric.

    Args:
        rows: Metrics whose first label identifies the item. Their ``read`` functions omit it.
        items: The objects to read from, such as the statistics of each partition.
        label_of: Returns the value of the first label for an item.
    """
    for row in rows:
        for item in items:
            yield from _sample(row, item, (label_of(item),))


def _sample(row: Row[S], statistics: S, prefix: tuple[str, ...]) -> Iterator[Sample]:
    reading = row.read(statistics)
    if isinstance(reading, (int, float, SummaryStatistics)):
        yield Sample(row.metric, prefix, reading)
        return
    for key, value in reading:
        labels = (key,) if isinstance(key, str) else key
        yield Sample(row.metric, prefix + labels, value)
