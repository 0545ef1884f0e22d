"""Lists of unresolved failures include nodes whose release doesn't have that filter."""

import msgspec

from perdure.access.caller import ANONYMOUS
from perdure.admin.api.http.requests import Request
from perdure.admin.api.invocations.filters import filter_of, forwarded_query
from perdure.admin.api.invocations.invocation_json import Invocation
from perdure.admin.api.invocations.unresolved import group_of

AT = "2026-01-01T00:00:00.000Z"


def row(message: str, outcome: str = "failed", **fields: str) -> dict[str, object]:
    return {
        "id": "inv_1", "target": "Post/deliver", "service": "Post", "handler": "deliver",
        "status": "completed", "created_at": AT, "modified_at": AT, "invoked_by": "ingress",
        "result": {"kind": "failure", "message": message, "outcome": outcome}, **fields,
    }  # fmt: skip


def listing(**query: str) -> Request:
    return Request(
        method="GET", version=0, parameters={}, query=query, content_type=None, body=b"",
        caller=ANONYMOUS,
    )  # fmt: skip


def test_other_node_is_asked_for_a_superset_of_a_group() -> None:
    group = group_of(msgspec.convert(row("lost 1"), Invocation))
    request = listing(result="unresolved", error=group)
    criteria = filter_of(request, 0)
    assert forwarded_query(request, criteria) == {"result": "cancelled,failed", "unresolved": group}
    assert criteria.admits_document(row("lost 2"))
    assert not criteria.admits_document(row("lost 2 again"))
    assert not criteria.admits_document(row("lost 2", handler="weigh"))
    assert not criteria.admits_document(row("lost 2", rerun_as="inv_2"))
    assert filter_of(listing(error="lost"), 0).admits_document(row("lost 2", rerun_as="inv_2"))


def test_only_a_deadline_makes_a_cancellation_unresolved() -> None:
    criteria = filter_of(listing(result="unresolved"), 0)
    assert criteria.admits_document(row("canceled", "cancelled", cancel_reason="deadline"))
    assert not criteria.admits_document(row("canceled", "cancelled", cancel_reason="requested"))
