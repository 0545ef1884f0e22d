"""Hides the metrics of deleted resources, such as services and hooks, from scrapes.

The counters stay in memory, so they resume from their old values if a name is reused.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping

from msgspec.structs import replace

from perdure.admin.metrics.node_statistics import NodeStatistics
from perdure.node.ruleset.register import Ruleset
from perdure.node.webhooks.statistics import Counts


def without_removed(
    node: NodeStatistics, has_service: Callable[[str], bool], ruleset: Ruleset
) -> NodeStatistics:
    """Returns a copy of a node's statistics without the counters of deleted resources.

    This applies to services, hooks, webhooks and subscriptions.
    """

    def is_current(service: str) -> bool:
        return not service or has_service(service)  # Empty if the request had no service.

    def of_handlers(counts: Mapping[str, int]) -> Mapping[str, int]:
        return {path: count for path, count in counts.items() if is_current(path.split("/")[0])}

    ingress, webhooks, sources = node.ingress, node.webhooks, node.runtime.sources
    return replace(
        node,
        ingress=replace(
            ingress,
            requests=tuple(each for each in ingress.requests if is_current(each.service)),
            latencies=tuple(each for each in ingress.latencies if is_current(each.service)),
        ),
        webhooks=replace(
            webhooks,
            events=_of(webhooks.events, ruleset.hooks),
            deliveries=_of(webhooks.deliveries, ruleset.hooks),
            received=_of(webhooks.received, ruleset.webhooks),
        ),
        runtime=replace(
            node.runtime,
            sources=replace(
                sources,
                records=_named(sources.records, ruleset.subscriptions),
                parked=_named(sources.parked, ruleset.subscriptions),
            ),
        ),
        outcomes={key: each for key, each in node.outcomes.items() if has_service(key[0])},
        task_outcomes={
            key: each for key, each in node.task_outcomes.items() if has_service(key[0])
        },
        coalesced_calls=of_handlers(node.coalesced_calls),
        coalesced_runs=of_handlers(node.coalesced_runs),
    )


def _of(counts: Counts, names: Container[str]) -> Counts:
    return Counter({labels: count for labels, count in counts.items() if labels[0] in names})


def _named(counts: dict[str, int], names: Container[str]) -> dict[str, int]:
    return {name: count for name, count in counts.items() if name in names}
