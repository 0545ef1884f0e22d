"""Metrics of streams. Pure."""

from collections.abc import Iterator

from perdure.admin.metrics.metric_types import Kind, Metric, Sample
from perdure.node.ingress.request_stats import IngressStatistics
from perdure.node.streams.subscription_state import PULL_WAKE, WEBHOOK

PUBLISH_SECONDS = Metric(
    "perdure_stream_publish_seconds",
    Kind.SUMMARY,
    "Time until data appended to a stream becomes readable.",
)
READERS = Metric(
    "perdure_stream_readers",
    Kind.GAUGE,
    "Stream readers on this node that are waiting for new data.",
)
ITEMS = Metric(
    "perdure_stream_items_total", Kind.COUNTER, "Appends to streams that this node leads."
)
BYTES = Metric(
    "perdure_stream_bytes_total", Kind.COUNTER, "Bytes appended to streams that this node leads."
)
WAITING = Metric(
    "perdure_stream_waiting_bytes",
    Kind.GAUGE,
    "Appended bytes waiting to be written to the log. Above 8 MiB per partition, writers receive "
    "status 429.",
)
WAKES = Metric(
    "perdure_stream_wakes_total",
    Kind.COUNTER,
    "Calls to stream consumers: `delivered`, `failed` (always retried), or `expired` if the "
    "consumer didn't finish in time.",
    ("type", "outcome"),
)
BEHIND = Metric(
    "perdure_stream_subscription_behind_streams",
    Kind.GAUGE,
    "Streams with data that their consumers have not read yet. Each subscription is counted by "
    "its partition's leader.",
)
FAILED = Metric(
    "perdure_stream_subscription_failed",
    Kind.GAUGE,
    "Stream subscriptions whose consumers can't be called. `perdure streams subscriptions list` "
    "shows why.",
)
STALLED = Metric(
    "perdure_stream_subscription_stalled_seconds",
    Kind.GAUGE,
    "Longest time that any subscription has had unread data without an acknowledgement from its "
    "consumer.",
)
METRICS = (
    PUBLISH_SECONDS,
    READERS,
    ITEMS,
    BYTES,
    WAITING,
    WAKES,
    BEHIND,
    FAILED,
    STALLED,
)
_OUTCOMES = ("delivered", "failed", "expired")
_WAKES = [(type, outcome) for type in (WEBHOOK, PULL_WAKE) for outcome in _OUTCOMES]


def collect_streams(ingress: IngressStatistics) -> Iterator[Sample]:
    """Yields the values of all metrics of streams."""
    if ingress.streams is not None:
        yield Sample(PUBLISH_SECONDS, (), ingress.streams.durations)
        yield Sample(READERS, (), ingress.stream_readers)
        yield Sample(ITEMS, (), ingress.streams.appended)
        yield Sample(BYTES, (), ingress.streams.appended_bytes)
        yield Sample(WAITING, (), ingress.streams.waiting_bytes)
        for labels in _WAKES:
            yield Sample(WAKES, labels, ingress.streams.wakes.get(labels, 0))
        backlog = ingress.streams.backlog
        yield Sample(BEHIND, (), backlog.behind_count)
        yield Sample(FAILED, (), len(backlog.failing))
        yield Sample(STALLED, (), backlog.stalled_ms / 1000)
