"""Alerts in deploy/prometheus: their metrics exist, and docs/monitoring.md lists all of them."""

import re
from pathlib import Path

from tests.admin.metrics.alert_rules import alerts, recording_rules
from tests.admin.metrics.series import series_names

from perdure.admin.metrics.metric_types import Kind

ROOT = Path(__file__).resolve().parents[3]

_NAME = re.compile(r"\b(?:restate|perdure|process)_\w+")
_MATCHER = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)\s*\"")
_BY = re.compile(r"\bby \(([^)]*)\)")
_LABEL = re.compile(r"\$labels\.(\w+)")
_OVER_TIME = re.compile(r"\b(rate|increase|changes|delta)\((\w+)")
_COMMON = {"cluster_name", "node_name", "instance", "job"}
# These need alerts with severity "page": each shows a state that must never occur.
_PAGES = {
    "perdure_cluster_pin_conflicts_total",
    "perdure_cluster_identity_conflicts_total",
    "perdure_log_diverging_records",
    "perdure_metadata_is_readable",
    "perdure_partitions_halted",
}
# Each node reports these about the whole cluster, and some nodes learn of changes late.
_OF_CLUSTER = {
    "perdure_cluster_partitions_without_leader",
    "perdure_cluster_problems",
    "perdure_log_verified_timestamp_seconds",
    "perdure_snapshots_set_lag_seconds",
}


def without_records(expression: str) -> str:
    """Replaces each recorded series with the counter whose labels it has."""
    for rule in recording_rules():
        expression = expression.replace(rule["record"], _NAME.findall(rule["expr"])[0])
    return expression


def test_alerts_use_existing_metrics_and_labels() -> None:
    known = series_names()
    for alert in alerts():
        # A fallback has fewer labels, so the annotations can only be checked against the rest.
        preferred, *fallbacks = without_records(alert["expr"]).split(" or on ")
        name, annotated = alert["alert"], set(_LABEL.findall(str(alert["annotations"])))
        for expression in (preferred, *fallbacks):
            names = _NAME.findall(expression)
            assert names or expression.startswith("up{"), name
            asked = set(_MATCHER.findall(expression))
            said = annotated if expression is preferred else set[str]()
            kept = {each.strip() for group in _BY.findall(expression) for each in group.split(",")}
            assert not kept or said <= kept, (name, said, kept)
            for metric_name in names:
                assert metric_name in known, (name, metric_name)
                metric = known[metric_name]
                extra = {"quantile"} if metric.kind is Kind.SUMMARY else set[str]()
                assert asked | kept | said <= {*metric.labels, *_COMMON, *extra}, name


def test_alerts_use_rates_only_for_counters() -> None:
    known = series_names()
    for alert in alerts():
        for function, metric in _OVER_TIME.findall(alert["expr"]):
            # A summary's sum and count are counters too.
            is_counter = known[metric].kind is Kind.COUNTER or metric != known[metric].name
            assert is_counter == (function in ("rate", "increase")), alert["alert"]


def test_alerts_have_severity_and_description() -> None:
    found = alerts()
    assert len({alert["alert"] for alert in found}) == len(found) > 20
    for alert in found:
        assert alert["labels"]["severity"] in ("page", "warn"), alert["alert"]
        assert set(alert["annotations"]) == {"summary", "description"}, alert["alert"]


def test_broken_invariants_have_paging_alerts() -> None:
    paging = [alert["expr"] for alert in alerts() if alert["labels"]["severity"] == "page"]
    assert {name for expression in paging for name in _NAME.findall(expression)} >= _PAGES


def test_alerts_on_the_whole_cluster_combine_its_nodes() -> None:
    shared = [alert for alert in alerts() if _OF_CLUSTER & set(_NAME.findall(alert["expr"]))]
    assert len(shared) >= len(_OF_CLUSTER)
    for alert in shared:
        assert re.search(r"\b(min|max) by \(cluster_name", alert["expr"]), alert["alert"]


def test_all_alerts_are_documented() -> None:
    page = (ROOT / "docs" / "monitoring.md").read_text()
    for alert in alerts():
        assert f"`{alert['alert']}`" in page, alert["alert"]
