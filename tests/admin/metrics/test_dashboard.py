"""Grafana dashboards: they use only metrics and labels that a node has."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from tests.admin.metrics.alert_rules import alerts
from tests.admin.metrics.series import series_names

from perdure.admin.metrics.metric_types import Kind

FOLDER = Path(__file__).resolve().parents[3] / "deploy" / "grafana"
each_dashboard = pytest.mark.parametrize("name", [path.name for path in FOLDER.glob("*.json")])

_COMMON = {"cluster_name", "node_name"}
_NAME = re.compile(r"\b(?:restate|perdure|process)_\w+")
_BY = re.compile(r"\bby \(([^)]*)\)")
_MATCHER = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)\s*\"")
_LEGEND = re.compile(r"\{\{(\w+)\}\}")


def load(name: str) -> Any:
    return json.loads((FOLDER / name).read_text())


def targets(name: str) -> list[tuple[str, dict[str, Any]]]:
    return [(p["title"], t) for p in load(name)["panels"] for t in p.get("targets", ())]


@each_dashboard
def test_dashboards_use_existing_metrics_and_labels(name: str) -> None:
    known = series_names()
    assert targets(name)
    for title, target in targets(name):
        expression = target["expr"]
        names = _NAME.findall(expression)
        assert names, title
        labels = {*_MATCHER.findall(expression), *_LEGEND.findall(target["legendFormat"])}
        for group in _BY.findall(expression):
            labels |= {label.strip() for label in group.split(",")}
        for asked in names:
            assert asked in known, (title, asked)
            metric = known[asked]
            extra = {"quantile"} if metric.kind is Kind.SUMMARY else set[str]()
            assert labels <= {*metric.labels, *_COMMON, *extra}, (title, asked, labels)


@each_dashboard
def test_dashboards_show_counters_as_rates(name: str) -> None:
    known = series_names()
    for title, target in targets(name):
        expression = target["expr"]
        rated = set(re.findall(r"rate\((\w+)\{", expression))
        for asked in _NAME.findall(expression):
            metric = known[asked]
            grows = metric.kind in (Kind.COUNTER, Kind.COUNT) or asked != metric.name
            assert (asked in rated) == grows, (title, asked)


@each_dashboard
def test_dashboard_variables_use_existing_metrics(name: str) -> None:
    queries = [v["definition"] for v in load(name)["templating"]["list"] if v["type"] == "query"]
    assert len(queries) == 2
    for query in queries:
        assert set(_NAME.findall(query)) <= set(series_names())


def test_dashboard_leads_with_the_failures_that_the_alert_counts() -> None:
    charts = [panel for panel in load("perdure.json")["panels"] if "targets" in panel]
    first = min(charts, key=lambda panel: (panel["gridPos"]["y"], panel["gridPos"]["x"]))
    (rule,) = [alert for alert in alerts() if alert["alert"] == "PerdureFailureRateHigh"]
    outcomes = re.compile(r'outcome=~"[^"]*"')
    assert first["title"] == "Failure rate"
    assert {*outcomes.findall(first["targets"][0]["expr"])} == {*outcomes.findall(rule["expr"])}


def test_dashboards_have_unique_names() -> None:
    found = [load(path.name) for path in FOLDER.glob("*.json")]
    assert len({item["uid"] for item in found}) == len({item["title"] for item in found}) == 2


@each_dashboard
def test_panels_have_unique_ids_and_do_not_overlap(name: str) -> None:
    panels = load(name)["panels"]
    ids = [panel["id"] for panel in panels]
    assert len(ids) == len(set(ids))
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        at = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert at["x"] + at["w"] <= 24 and not cells & taken, panel["title"]
        taken |= cells
