"""The table of requests and callers: each cell is the status that the caller gets.

``make generate`` writes the table again. Read the
difference: it is the review of who may do what.
"""

import re
from pathlib import Path

import pytest
from tests.access.conftest import KEYS, bearer
from tests.admin.api.running_node import RunningNode, request

from perdure.access.permissions import Role
from perdure.admin.api.application import ROUTES
from perdure.core.hashing import idempotent_invocation_id
from perdure.core.ids import format_awakeable_id, format_invocation_id

TABLE = Path(__file__).with_name("permissions.txt")
CALLERS = ("nobody", "expired", "limited", *Role)
UNKNOWN = idempotent_invocation_id("Probe", None, "echo", "unknown")
# Values of a path that name nothing, or something of another service than the limited key's.
VALUES = {
    "service": "Probe",
    "handler": "echo",
    "key": "us-1",
    "invocation": format_invocation_id(UNKNOWN),
    "call": format_invocation_id(UNKNOWN),
    "awakeable": format_awakeable_id(UNKNOWN, 17),
}
# The stream of events doesn't end by itself, unless the topics are unknown.
QUERIES = {"/perdure/watch": "?topics=none"}

INGRESS = (
    "GET /restate/health",
    "POST /Probe/step",
    "POST /Probe/unknown",
    "POST /Unknown/handler",
    "POST /Keyed/us-1/put",
    "POST /Keyed/eu-1/unknown",
    "POST /Keyed/us-1/put/send-many",
    "POST /Keyed/eu-1/put/send-many",
    "POST /restate/call/Probe/unknown",
    "POST /restate/send/Probe/unknown",
    "POST /restate/scope/a/call/Probe/unknown",
    "GET /restate/invocation/{invocation}/attach",
    "GET /restate/invocation/{invocation}/output",
    "GET /restate/invocation/Keyed/eu-1/put/key/output",
    "GET /restate/workflow/Flow/us-1/output",
    "GET /restate/attach/{invocation}",
    "GET /restate/output/{invocation}",
    "GET /restate/status/{invocation}",
    "POST /restate/attach",
    "POST /restate/output",
    "POST /restate/lookup",
    "POST /restate/awakeables/{awakeable}/resolve",
    "POST /restate/a/{awakeable}/reject",
    "GET /perdure/health",
    "POST /perdure/call/Probe/unknown",
    "POST /perdure/awakeables/{awakeable}/resolve",
    "GET /perdure/invocations/{invocation}/attach",
    "POST /perdure/invocations/{invocation}/cancel",
    "POST /perdure/invocations/{invocation}/signals/paid/resolve",
    "GET /perdure/streams/us-1",
    "POST /perdure/streams/us-1",
    "GET /perdure/streams/{invocation}",
    "GET /perdure/connect/hash-seed",
    "GET /restate/nothing",
    "OPTIONS /Probe/step",
)


def _admin_requests() -> list[str]:
    return sorted(f"{route.method} {route.pattern}" for route in ROUTES)


def _path(pattern: str) -> str:
    pattern = pattern.replace("/invocations/{id}", "/invocations/{invocation}")
    path = re.sub(r"\{(\w+)\}", lambda found: VALUES.get(found[1], "x"), pattern)
    return path + QUERIES.get(pattern, "")


def _row(name: str, statuses: list[int]) -> str:
    return f"{name:66}" + "".join(f"{status:>10}" for status in statuses)


def _measure(node: RunningNode) -> str:
    """Sends each request as each caller, and returns the table of statuses."""
    parts = []
    for title, url, names in (
        ("admin port", node.admin_url, _admin_requests()),
        ("ingress", node.ingress_url, INGRESS),
    ):
        head = f"{title:66}" + "".join(f"{caller:>10}" for caller in CALLERS)
        rows = []
        for name in names:
            method, pattern = name.split(" ")
            statuses = [
                request(url, method, _path(pattern), b"", bearer(caller)).status
                for caller in CALLERS
            ]
            rows.append(_row(name, statuses))
        parts.append("\n".join([head, *rows]))
    return "\n\n".join(parts) + "\n"


@pytest.mark.long
def test_callers_get_the_statuses_of_the_table(
    closed_node: RunningNode, pytestconfig: pytest.Config
) -> None:
    found = _measure(closed_node)
    if pytestconfig.getoption("--rewrite"):
        TABLE.write_text(found)
    assert found == TABLE.read_text()


def test_the_table_has_a_row_for_each_route_and_caller() -> None:
    rows = {" ".join(line.split()[:2]) for line in TABLE.read_text().splitlines()}
    assert rows >= {*_admin_requests(), *INGRESS}
    assert set(KEYS) < set(CALLERS)
