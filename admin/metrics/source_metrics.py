"""Metrics of subscriptions. Pure."""

from collections import Counter
from collections.abc import Iterator

from perdure.admin.metrics.metric_types import Kind, Metric, Sample
from perdure.node.sources.statistics import SourceStatistics

RECORDS = Metric(
    "perdure_source_records_total",
    Kind.COUNTER,
    "Subscription records that were delivered (`called`), or `parked` because they can't be "
    "turned into invocations.",
    ("subscription", "outcome"),
)
LAG = Metric(
    "perdure_source_lag_records",
    Kind.GAUGE,
    "Unread records in the source partitions that this node reads.",
    ("subscription", "part"),
)
WAITING = Metric(
    "perdure_source_waiting_parts",
    Kind.GAUGE,
    "Source partitions assigned to this node that are waiting for brokers, a handler or an "
    "operator. `perdure subscriptions describe` shows why.",
    ("subscription",),
)
DELAY = Metric(
    "perdure_source_delay_seconds",
    Kind.SUMMARY,
    "Time from a record's timestamp until its invocation was stored, measured for the last record "
    "of each batch.",
)
KAFKA_RECORDS = Metric(
    "restate_kafka_ingress_requests_total",
    Kind.COUNTER,
    "Kafka records delivered to a handler.",
    ("subscription",),
)
KAFKA_LAG = Metric(
    "restate_kafka_ingress_consumer_lag",
    Kind.GAUGE,
    "Unread Kafka records in the partitions that this node reads.",
    ("subscription", "topic", "partition"),
)
METRICS = (RECORDS, LAG, WAITING, DELAY, KAFKA_RECORDS, KAFKA_LAG)
_KAFKA = "kafka://"


def collect_sources(found: SourceStatistics) -> Iterator[Sample]:
    """Yields the values of a node."""
    for subscription, count in found.records.items():
        yield Sample(RECORDS, (subscription, "called"), count)
    for subscription, count in found.parked.items():
        yield Sample(RECORDS, (subscription, "parked"), count)
    waiting = Counter[str]()
    for each in found.parts:
        waiting[each.subscription] += bool(each.waits_for)
        if each.lag is not None:
            yield Sample(LAG, (each.subscription, each.part), each.lag)
    for subscription, count in waiting.items():
        yield Sample(WAITING, (subscription,), count)
    yield Sample(DELAY, (), found.delays)
    yield from _collect_kafka(found)


def _collect_kafka(found: SourceStatistics) -> Iterator[Sample]:
    """Yields the metrics that dashboards for Restate have."""
    parts = [each for each in found.parts if each.source.startswith(_KAFKA)]
    for subscription in dict.fromkeys(each.subscription for each in parts):
        yield Sample(KAFKA_RECORDS, (subscription,), found.records.get(subscription, 0))
    for each in parts:
        if each.lag is not None:
            topic = each.source.rpartition("/")[2]
            yield Sample(KAFKA_LAG, (each.subscription, topic, each.part), each.lag)
