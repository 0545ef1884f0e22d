"""Metrics for streams and stream consumers."""

from collections.abc import Iterator

import msgspec

from perdure.admin.metrics.metric_types import (
    Row,
    Sample,
    counter,
    gauge,
    metrics_of,
    sample_rows,
    summary,
)
from perdure.node.ingress.request_stats import IngressStatistics
from perdure.node.streams.stream_access import StreamStatistics
from perdure.node.streams.subscription_state import PULL_WAKE, WEBHOOK

_OUTCOMES = ("delivered", "failed", "expired")
_WAKE_LABELS = [(type, outcome) for type in (WEBHOOK, PULL_WAKE) for outcome in _OUTCOMES]


class _StreamActivity(msgspec.Struct, frozen=True):
    """The part of the ingress statistics that concerns streams."""

    streams: StreamStatistics
    readers: int


_STREAMS: tuple[Row[_StreamActivity], ...] = (
    summary(
        "perdure_stream_publish_seconds",
        "Time until data appended to a stream becomes readable.",
        lambda a: a.streams.durations,
    ),
    gauge(
        "perdure_stream_readers",
        "Stream readers on this node that are waiting for new data.",
        lambda a: a.readers,
    ),
    counter(
        "perdure_stream_items_total",
        "Appends to streams that this node leads.",
        lambda a: a.streams.appended,
    ),
    counter(
        "perdure_stream_bytes_total",
        "Bytes appended to streams that this node leads.",
        lambda a: a.streams.appended_bytes,
    ),
    gauge(
        "perdure_stream_waiting_bytes",
        "Appended bytes waiting to be written to the log. Above 8 MiB per partition, writers "
        "receive status 429.",
        lambda a: a.streams.waiting_bytes,
    ),
    counter(
        "perdure_stream_wakes_total",
        "Calls to stream consumers: `delivered`, `failed` (always retried), or `expired` if the "
        "consumer didn't finish in time.",
        lambda a: ((labels, a.streams.wakes.get(labels, 0)) for labels in _WAKE_LABELS),
        "type",
        "outcome",
    ),
    gauge(
        "perdure_stream_subscription_behind_streams",
        "Streams with data that their consumers have not read yet. Each subscription is counted by "
        "its partition's leader.",
        lambda a: a.streams.backlog.behind_count,
    ),
    gauge(
        "perdure_stream_subscription_failed",
        "Stream subscriptions whose consumers can't be called. `perdure streams subscriptions "
        "list` shows why.",
        lambda a: len(a.streams.backlog.failing),
    ),
    gauge(
        "perdure_stream_subscription_stalled_seconds",
        "Longest time that any subscription has had unread data without an acknowledgement from "
        "its consumer.",
        lambda a: a.streams.backlog.stalled_ms / 1000,
    ),
)

METRICS = metrics_of(_STREAMS)


def collect_streams(ingress: IngressStatistics) -> Iterator[Sample]:
    """Yields the samples of all stream metrics, if the node serves streams."""
    if ingress.streams is not None:
        yield from sample_rows(_STREAMS, _StreamActivity(ingress.streams, ingress.stream_readers))
