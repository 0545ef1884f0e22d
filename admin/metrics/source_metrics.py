"""Metrics for Kafka and outbox subscriptions."""

from collections import Counter

from perdure.admin.metrics.metric_types import Row, Series, counter, gauge, metrics_of, summary
from perdure.node.sources.statistics import SourcePartitionStatistics, SourceStatistics

_KAFKA = "kafka://"


def _records(sources: SourceStatistics) -> Series:
    for subscription, count in sources.records.items():
        yield (subscription, "called"), count
    for subscription, count in sources.parked.items():
        yield (subscription, "parked"), count


def _waiting_parts(sources: SourceStatistics) -> Series:
    waiting = Counter[str]()
    for part in sources.parts:
        waiting[part.subscription] += bool(part.waits_for)
    return waiting.items()


def _unregistered(sources: SourceStatistics) -> Series:
    for part in sources.parts:
        if part.unregistered_count is not None:
            yield part.subscription, part.unregistered_count


def _kafka_parts(sources: SourceStatistics) -> list[SourcePartitionStatistics]:
    return [part for part in sources.parts if part.source.startswith(_KAFKA)]


def _kafka_records(sources: SourceStatistics) -> Series:
    for subscription in dict.fromkeys(part.subscription for part in _kafka_parts(sources)):
        yield subscription, sources.records.get(subscription, 0)


def _kafka_lag(sources: SourceStatistics) -> Series:
    for part in _kafka_parts(sources):
        if part.lag is not None:
            topic = part.source.rpartition("/")[2]
            yield (part.subscription, topic, part.part), part.lag


SOURCES: tuple[Row[SourceStatistics], ...] = (
    counter(
        "perdure_source_records_total",
        "Subscription records that were delivered (`called`), or `parked` because they can't be "
        "turned into invocations.",
        _records,
        "subscription",
        "outcome",
    ),
    gauge(
        "perdure_source_lag_records",
        "Unread records in the source partitions that this node reads.",
        lambda s: (((p.subscription, p.part), p.lag) for p in s.parts if p.lag is not None),
        "subscription",
        "part",
    ),
    gauge(
        "perdure_source_held_records",
        "Delivered outbox rows that will be deleted once continuous backup has saved their calls.",
        lambda s: (((p.subscription, p.part), p.held_count) for p in s.parts),
        "subscription",
        "part",
    ),
    gauge(
        "perdure_source_unregistered_records",
        "Rows that a subscription to a whole outbox table can't deliver until their handlers are "
        "registered. At most 100,000 are counted for each handler.",
        _unregistered,
        "subscription",
    ),
    gauge(
        "perdure_source_waiting_parts",
        "Source partitions assigned to this node that are waiting for brokers, a handler or an "
        "operator. `perdure subscriptions describe` shows why.",
        _waiting_parts,
        "subscription",
    ),
    summary(
        "perdure_source_delay_seconds",
        "Time from a record's timestamp until its invocation was stored, measured for the last "
        "record of each batch.",
        lambda s: s.delays,
    ),
    # Dashboards for Restate's server use these names.
    counter(
        "restate_kafka_ingress_requests_total",
        "Kafka records delivered to a handler.",
        _kafka_records,
        "subscription",
    ),
    gauge(
        "restate_kafka_ingress_consumer_lag",
        "Unread Kafka records in the partitions that this node reads.",
        _kafka_lag,
        "subscription",
        "topic",
        "partition",
    ),
)

METRICS = metrics_of(SOURCES)
