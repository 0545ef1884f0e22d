"""The series that dashboards and alerts may refer to."""

from perdure.admin.metrics.collector import METRICS
from perdure.admin.metrics.metric_types import Kind, Metric


def series_names() -> dict[str, Metric]:
    """Returns all series names of a scrape, with their metrics."""
    found: dict[str, Metric] = {}
    for metric in METRICS:
        if metric.kind is not Kind.COUNT:
            found[metric.name] = metric
        if metric.kind is Kind.SUMMARY:
            found[f"{metric.name}_sum"] = metric
        if metric.kind in (Kind.SUMMARY, Kind.COUNT):
            found[f"{metric.name}_count"] = metric
    return found
