"""The search finds whatever has a name."""

import re
from pathlib import Path
from typing import get_args
from urllib.parse import quote

import pytest
from tests.admin.api.running_node import RunningNode
from tests.support.polling import wait_for

from perdure.admin.api.application import ROUTES
from perdure.admin.api.dashboard.search import Hit

PLACES = Path(__file__).resolve().parents[3] / "admin/ui/static/lib/places.js"
KINDS = {
    "deployments": "deployment",
    "services": "service",
    "services/{service}/handlers": "handler",
    "perdure/deployments": "deployment",
    "perdure/objects": "service",
    "perdure/state": "service",
    "perdure/objects/{service}": "object",
    "perdure/state/{service}": "object",
    "perdure/schedules": "schedule",
    "perdure/streams": "stream",
    "perdure/stream-subscriptions": "stream-subscription",
    "kafka-clusters": "kafka-cluster",
    "perdure/databases": "database",
    "subscriptions": "subscription",
    "perdure/subscriptions": "subscription",
    "perdure/hooks": "hook",
    "perdure/webhooks": "webhook",
    "perdure/nodes": "node",
    "perdure/invocations": "invocation",
    "invocations": "invocation",
}
NOT_FOUND = {
    "internal/invocations/{id}/repeats": "only other nodes request it",
    "perdure/jobs": "they have no names",
    "perdure/partitions": "they are numbers",
    "perdure/logs": "they are numbers",
    "perdure/invocations/{id}/journal": "they are numbers",
    "perdure/invocations/{id}/attempts": "they are numbers",
    "perdure/state/{service}/{key}": "a value is on the page of its object",
    "perdure/promises/{service}": "they can only be purged",
    "perdure/gatherings/{service}": "a setting of a handler, on its page",
    "perdure/views": "the pages of invocations and SQL list them",
    "perdure/metadata/registers": "only commands show them",
    "perdure/hosts": "the search finds their nodes",
    "perdure/keys": "only commands show them",
    "perdure/sessions": "only commands show them",
    "perdure/access/sources": "only commands show them",
    "perdure/access/sources/{source}/rules": "only commands show them",
}

FOUND = set(get_args(Hit.__annotations__["kind"]))


def test_each_resource_of_the_api_has_a_kind_or_a_reason() -> None:
    named = {
        route.pattern.strip("/").rpartition("/")[0]
        for route in ROUTES
        if re.search(r"/\{\w+\}$", route.pattern) and route.method != "POST"
    }
    assert named == KINDS.keys() | NOT_FOUND.keys()
    assert set(KINDS.values()) <= FOUND


def test_each_kind_has_a_page() -> None:
    places = re.findall(r'^  "?([\w-]+)"?: (?:\{ icon|listed)', PLACES.read_text(), re.MULTILINE)
    with_invocation = {"invocation", "awakeable", "idempotency-key"}
    assert set(places) - {"manual"} == FOUND - with_invocation


def _find(server: RunningNode, text: str) -> list[tuple[str, str]]:
    hits = server.admin("GET", f"/perdure/find?q={quote(text, safe='')}").json()["hits"]
    return [(hit["kind"], hit["name"]) for hit in hits]


@pytest.fixture(scope="module")
def named(server: RunningNode) -> RunningNode:
    """Resources whose names have the word ``Lorry``, and one that also begins so."""
    sink = {"to": "service://Probe/echo"}
    schedule = {"call": "Probe/echo", "input": 1, "every": "1d"}
    worker = {"type": "webhook", "pattern": "lorries/*", "webhook": {"url": "service://Probe/echo"}}
    postgres = {"host": "127.0.0.1", "port": "9", "dbname": "shop"}
    for path, body in (
        ("schedules/night-lorry", schedule),
        ("schedules/lorry", schedule),
        ("hooks/lorry-down", {**sink, "events": ["failed"], "handlers": ["Probe/*"]}),
        ("webhooks/lorry-gps", {**sink, "verify": "none"}),
        ("stream-subscriptions/lorry-log", worker),
        ("databases/lorry-db", {"properties": postgres}),
        ("limits", {"pattern": "@lorry-slots", "concurrency": 1}),
        ("limits/members", {"handlers": "Probe/echo", "pool": "@lorry-yard"}),
    ):
        made = server.admin("PUT", f"/perdure/{path}", body)
        assert made.status in (200, 201), (path, made.body)
    cluster = {"name": "lorry-bus", "properties": {"bootstrap.servers": "127.0.0.1:9"}}
    assert server.admin("POST", "/kafka-clusters", cluster).status == 201
    return server


@pytest.mark.slow
def test_search_finds_names_with_a_word(named: RunningNode) -> None:
    expected = {
        ("schedule", "lorry"),
        ("schedule", "night-lorry"),
        ("hook", "lorry-down"),
        ("webhook", "lorry-gps"),
        ("stream-subscription", "lorry-log"),
        ("database", "lorry-db"),
        ("kafka-cluster", "lorry-bus"),
        ("limit", "@lorry-slots"),
        ("pool", "@lorry-yard"),
    }
    found = wait_for(lambda: _find(named, "LORRY"), lambda found: expected <= set(found))
    assert found[0] == ("schedule", "lorry")
    for number in range(30):
        pattern = {"pattern": f"lorry-{number}", "concurrency": 1}
        assert named.admin("PUT", "/perdure/limits", pattern).status == 200
    found = _find(named, "lorry")
    assert expected - {("limit", "@lorry-slots")} <= set(found)  # many of a kind hide no others
    assert ("limit", "lorry-29") in _find(named, "lorry-29")
    assert ("node", named.node.config.node_name) in _find(named, named.node.config.node_name[1:])
