"""Lists and chains whose parts other nodes lead: without a leader, or with an older release."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from tests.admin.api.remote_partitions import PARTITION_COUNT, Document, node, request, row

from perdure.access.caller import ANONYMOUS, Caller
from perdure.access.permissions import make_grant
from perdure.admin.api.http.forwarding import ForwardedResponse, ForwardRequest, LeaderForwarder
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.requests import Request, error_response
from perdure.admin.api.invocations import explanation
from perdure.admin.api.invocations.awaited import AwaitedStep
from perdure.admin.api.invocations.explanation import Why
from perdure.admin.api.invocations.input_previews import preview_inputs
from perdure.admin.api.invocations.listing import list_invocations, look_up_invocations
from perdure.admin.api.invocations.reason_json import Reason
from perdure.admin.api.invocations.wait_graph import Link
from perdure.admin.api.triggers.schedules import list_schedules
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import NotFound, NotImplementedHere, PartitionUnavailable
from perdure.core.ids import PartitionId


def page(context: Any, asked: Request) -> Document:
    found: Document = msgspec.json.decode(asyncio.run(list_invocations(context, asked)).body)
    return found


def without_leader(asked: ForwardRequest) -> Document:
    if asked.partition == 2:
        raise PartitionUnavailable("partition 2 has no leader")
    return {"invocations": [row(asked.partition, 10 + asked.partition)]}


def test_partition_without_leader_is_named() -> None:
    found = page(node(without_leader), request(order="newest", partial="true"))
    assert [each["created_at"] for each in found["invocations"]] == [
        format_time(number) for number in (13, 11, 10)
    ]
    assert found["missing"] == [2]
    with pytest.raises(PartitionUnavailable):
        page(node(without_leader), request(order="newest"))


def test_lookup_names_what_it_could_not_read() -> None:
    ids = [row(partition, 10 + partition)["id"] for partition in range(PARTITION_COUNT)]
    asked = request("POST", {"ids": ids})
    found = msgspec.to_builtins(asyncio.run(look_up_invocations(node(without_leader), asked)))
    assert [each["id"] for each in found["invocations"]] == [ids[0], ids[1], ids[3]]
    assert found["missing"] == [2]


def test_other_leaders_hide_schedules_that_a_caller_may_not_see() -> None:
    viewer = Caller("key/shop", [make_grant("viewer", services=["Shop"])])
    viewers: list[Caller | None] = []

    async def get_part(*_: object, viewer: Caller | None = None, **__: object) -> Document:
        viewers.append(viewer)
        return {"schedules": []}

    context = node(without_leader)
    context.forwarder.get_part = get_part
    for caller, asked in ((viewer, viewer), (ANONYMOUS, None)):
        asyncio.run(list_schedules(context, msgspec.structs.replace(request(), caller=caller)))
        assert viewers == [asked] * PARTITION_COUNT  # None: for a caller that may see all
        viewers.clear()


@pytest.mark.parametrize("order", ["none", "newest"])
def test_children_are_hidden_although_the_leader_ignores_the_filter(order: str) -> None:
    def respond(asked: ForwardRequest) -> Document:
        rows = [row(0, 9, invoked_by="service"), row(0, 8), row(0, 7, invoked_by="schedule")]
        return {"invocations": rows if asked.partition == 0 else []}

    listed = page(node(respond), request(order=order, children="hide"))["invocations"]
    assert [each["invoked_by"] for each in listed] == ["ingress", "schedule"]


def test_other_leaders_receive_status_names_instead_of_displayed_words() -> None:
    async def get_part(partition: int, path: str, query: Any, **_: object) -> Document:
        assert query["status"] == "backing-off,pending,ready"
        return {"invocations": []}

    context = node(without_leader)
    context.forwarder.get_part = get_part
    assert page(context, request(status="Failing,queued")) == {"invocations": []}


def test_other_leaders_preview_inputs_with_the_permissions_of_the_caller() -> None:
    caller = Caller("key/a", [make_grant("viewer"), make_grant(None, ["read"], ["Shop"])])
    ids = [row(partition, 10)["id"] for partition in (0, 2)]

    async def get_part(partition: int, path: str, query: Any, **options: object) -> Document:
        assert options["viewer"] is caller
        if partition == 2:
            raise NotImplementedHere("its release doesn't support this request")
        return {"previews": {query["ids"]: {"kind": "binary", "size": 3}}, "missing": []}

    context = node(without_leader)
    context.forwarder.get_part = get_part
    asked = msgspec.structs.replace(request(ids=",".join(ids)), caller=caller)
    response = asyncio.run(preview_inputs(context, asked))
    assert ([*response.previews], response.missing) == ([ids[0]], [2])


@pytest.mark.parametrize(
    ("query", "numbers"),
    [
        ({"not_service": "Shop"}, []),
        ({"deployment": "dp_1"}, [8]),
        ({"error": "REFUSED"}, [9]),
        ({"result": "failed"}, [9]),
        ({"result": "succeeded"}, [8]),
        ({"result": "cancelled"}, [7]),
        ({"attention": "true"}, [6, 5]),
    ],
)
def test_filters_that_an_older_release_ignores_hold(
    query: dict[str, str], numbers: list[int]
) -> None:
    rows = [
        row(0, 9, result={"kind": "failure", "code": 500, "message": "it was refused"}),
        row(0, 8, result={"kind": "success"}, deployment="dp_1"),
        row(0, 7, result={"kind": "failure", "code": 409, "message": "canceled"}),
        row(0, 6, status="paused"),
        row(0, 5, status="backing-off", retry_count=0, failures_in_a_row=3),
        row(0, 4, status="backing-off", retry_count=2, failures_in_a_row=2),
    ]

    def answer(asked: ForwardRequest) -> Document:
        return {"invocations": rows if asked.partition == 0 else []}

    for order in ("newest", "none"):
        found = page(node(answer), request(order=order, **query))["invocations"]
        assert [each["created_at"] for each in found] == [format_time(each) for each in numbers]


def waiting_row(partition: int, number: int, awaited: Document) -> Document:
    waits_for = [{"kind": "call", "invocation": awaited["id"]}]
    reason = {"code": "call", "short": "", "sentence": "", "since": "", "waits_for": waits_for}
    return row(partition, number, status="suspended", reason=reason)


@pytest.mark.parametrize("order", ["none", "newest"])
@pytest.mark.parametrize(
    ("status", "code", "leaderless", "blocker"),
    [
        ("backing-off", "failing", None, "failing"),
        ("paused", "gave_up", None, "paused"),
        ("running", "working", None, None),
        ("paused", "gave_up", 2, None),
    ],
)
def test_list_finds_blockers_on_other_nodes(order, status, code, leaderless, blocker) -> None:
    reason = {"code": code, "short": "", "sentence": "", "since": ""}
    grandchild = row(2, 1, status=status, reason=reason)
    child = waiting_row(1, 2, grandchild)
    parents = [waiting_row(0, number, child) for number in (4, 3)]
    lookups = []

    def answer(asked: ForwardRequest) -> Document:
        if asked.method == "GET":
            return {"invocations": parents if asked.partition == 0 else []}
        lookups.append(asked.partition)
        if asked.partition == leaderless:
            raise PartitionUnavailable("it has no leader")
        return {"invocations": [child if asked.partition == 1 else grandchild]}

    listed = page(node(answer), request(order=order))["invocations"]
    assert [each["reason"].get("blocker") for each in listed] == [blocker] * 2
    assert lookups == [1, 2]


def test_chain_goes_through_other_nodes() -> None:
    """One leader says that its invocation waits for the next; another one doesn't answer."""
    ids = [row(partition, partition)["id"] for partition in range(3)]

    def link(id: str, *waits_for: str) -> Link:
        awaited = [AwaitedStep(kind="call", invocation=each) for each in waits_for]
        reason = Reason(
            code="call", short="", sentence="waits", since="", waits_for=awaited, waits_for_count=1
        )
        return Link(id=id, status="suspended", reason=reason)

    def answer(asked: ForwardRequest) -> Document:
        if asked.partition == 2:
            raise PartitionUnavailable("partition 2 has no leader")
        found = Why(id=ids[1], sentence="", actions=[], chain=[link(ids[1], ids[2])])
        document: Document = msgspec.to_builtins(found)
        return document

    reader: Any = None  # nothing is read here
    chain = asyncio.run(explanation._walk_chain(node(answer), reader, link(ids[0], ids[1])))
    assert [each.id for each in chain.links] == ids
    assert "no leader" in str(chain.links[2].unknown)


@pytest.mark.parametrize(
    ("error", "is_older"),
    [
        ("there is nothing at /perdure/invocations/inv_1/why", True),
        ("there is no invocation inv_1", False),
    ],
)
def test_route_that_an_older_release_lacks_is_named(error: str, is_older: bool) -> None:
    refusal = error_response(NotFound(error))

    async def respond(*_: object) -> ForwardedResponse:
        return ForwardedResponse(refusal.status, tuple(refusal.headers), refusal.body)

    members: Any = SimpleNamespace(
        me=NodeId(1),
        leader_of=lambda _: NodeId(2),
        transport=SimpleNamespace(serve=lambda *_: None, request=respond),
    )
    gateway: Any = SimpleNamespace(leads=lambda _: False, partition_count=PARTITION_COUNT)
    forwarder = LeaderForwarder(gateway, members)
    asked = ForwardRequest(PartitionId(1), "GET", "/perdure/invocations/inv_1/why", None, None, b"")
    if is_older:
        with pytest.raises(NotImplementedHere, match="release"):
            asyncio.run(forwarder.forward(asked))
    else:
        assert asyncio.run(forwarder.forward(asked)).status == 404


@pytest.mark.parametrize("order", ["none", "newest"])
def test_label_filter_holds_if_an_older_leader_ignores_it(order: str) -> None:
    context = node(lambda asked: {"invocations": [row(asked.partition, 1)]})
    assert page(context, request(label="customer=acme", order=order))["invocations"] == []
