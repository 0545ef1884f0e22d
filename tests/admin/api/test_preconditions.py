"""Writes that must not replace an entry, or save a pattern that matches nothing."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from tests.admin.api.running_node import RunningNode

ECHO = "service://Probe/echo"
MEMBERS = "/perdure/limits/members"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node of its own, because hooks and pools affect every call."""
    node = RunningNode(tmp_path_factory.mktemp("preconditions"))
    node.start()
    assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
    yield node
    node.stop()


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        ("schedules/a", {"call": "Probe/echo", "input": "", "cron": "@yearly"}, "input"),
        ("hooks/a", {"to": "http://127.0.0.1/"}, "to"),
        ("webhooks/a", {"to": "service://Keyed/put", "verify": "none", "key": "k"}, "key"),
        ("limits", {"pattern": "a", "description": ""}, "description"),
        ("limits/members", {"handlers": "Probe/nap", "pool": "@a/"}, "pool"),
        ("views/a", {"content": ""}, "content"),
    ],
)
def test_only_one_of_several_creations_succeeds(
    node: RunningNode, path: str, body: dict[str, Any], field: str
) -> None:
    def put(number: int, query: str = "?if_absent=true") -> Any:
        return node.admin(
            "PUT", f"/perdure/{path}{query}", body | {field: f"{body[field]}{number}"}
        )

    with ThreadPoolExecutor(4) as threads:
        responses = list(threads.map(put, range(4)))
    assert sorted(each.status for each in responses) == [200, 409, 409, 409]
    assert "already exists" in put(4).json()["message"]
    assert put(5, "").status == 200


@pytest.mark.parametrize(
    ("path", "body", "problem"),
    [
        ("limits", {"pattern": "Probe"}, "limits a scope, not the service Probe"),
        ("limits", {"pattern": "Probe/echo"}, "limits a scope, not the service Probe"),
        ("limits", {"pattern": "@Flow"}, "the pool @Flow has no members"),
        ("limits/members", {"handlers": "Prob/*", "pool": "@b"}, "did you mean Probe/*?"),
        ("limits/members", {"handlers": "Probe/eco", "pool": "@b"}, "did you mean Probe/echo?"),
        (
            "limits/members",
            {"handlers": "Probe/echo", "pool": "@c/a"},
            "no rule limits the pool @c",
        ),
        ("hooks/b", {"to": ECHO, "handlers": ["Pro*", "Later"]}, "Later matches no registered"),
    ],
)
def test_pattern_that_matches_nothing_is_reported(
    node: RunningNode, path: str, body: dict[str, Any], problem: str
) -> None:
    before = node.admin("GET", "/perdure/limits").body, node.admin("GET", "/perdure/hooks").body
    refused = node.admin("PUT", f"/perdure/{path}?if_matching=true", body)
    assert refused.status == 404 and problem in refused.json()["message"]
    after = node.admin("GET", "/perdure/limits").body, node.admin("GET", "/perdure/hooks").body
    assert after == before
    assert problem in node.admin("PUT", f"/perdure/{path}", body).json()["problem"]
    assert problem in node.admin("GET", f"/perdure/{path.partition('/')[0]}").body.decode()


def test_advice_for_limiting_a_service_clears_the_problem(node: RunningNode) -> None:
    member = {"handlers": "Keyed/*", "pool": "@Keyed"}
    assert node.admin("PUT", f"{MEMBERS}?if_matching=true", member).status == 200
    assert (
        node.admin("PUT", "/perdure/limits?if_matching=true", {"pattern": "@Keyed"}).status == 200
    )


def test_member_moves_in_one_write(node: RunningNode) -> None:
    def join(pool: str, query: str = "") -> tuple[int, list[str]]:
        response = node.admin("PUT", MEMBERS + query, {"handlers": "Probe/ask", "pool": pool})
        members = node.admin("GET", "/perdure/limits").json()["members"]
        return response.status, [
            each["pool"] for each in members if each["handlers"] == "Probe/ask"
        ]

    join("@old")
    join("@taken")
    query = "?from_pool=@old&if_absent=true"
    assert join("@taken", query) == (409, ["@old", "@taken"])
    assert join("invalid", query) == (422, ["@old", "@taken"])
    assert join("@old/{key}", query) == (200, ["@old/{key}", "@taken"])
    assert join("@new", query) == (200, ["@new", "@taken"])
