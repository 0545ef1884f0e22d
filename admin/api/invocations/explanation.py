"""The ``why`` endpoint, which explains why an invocation is waiting or has failed.

The cause often lies elsewhere: A waits for its call to B, which is queued behind C, which keeps
failing. Such a sequence is called a wait chain, and each invocation in it is a link.
"""

import asyncio
from urllib.parse import quote

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ForwardRequest, by_invocation
from perdure.admin.api.http.json_types import Given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.other_signals import (
    describe_other_signals,
    describe_unread_signal,
)
from perdure.admin.api.invocations.reading import ENTRIES_SHOWN, InvocationReader, link_of
from perdure.admin.api.invocations.reason_json import Action
from perdure.admin.api.invocations.redaction import visible_link
from perdure.admin.api.invocations.root_cause import find_leads, trace_failure
from perdure.admin.api.invocations.status_reason import actions_on
from perdure.admin.api.invocations.wait_graph import (
    LINKS_MAX,
    Chain,
    Link,
    describe,
    objects_of,
    traverse,
)
from perdure.core.errors import NotFound, PerdureError
from perdure.core.ids import parse_invocation_id, partition_key_of, partition_of
from perdure.engine.invocations.key_holders import find_predecessor
from perdure.engine.tables.invocations import Completed, Invocation, Scheduled

# Timeout for following a chain of waiting invocations through other nodes.
WHY_MS_MAX = 200


_ALONE = 1
LINKS = parameters.number(
    "links",
    "The maximum length of the chain. Use `1` for this invocation only.",
    _ALONE,
    LINKS_MAX,
    LINKS_MAX,
)
ROUTES = Routes("reading")


class Why(msgspec.Struct, kw_only=True):
    """The reason for an invocation's status, and the invocations that it is waiting for.

    `chain` starts with this invocation, and each entry is waiting for the next. It ends at the
    invocation that most needs attention or, for a failed invocation, at the call that caused the
    failure.

    - `sentence` describes the whole chain.
    - `actions` lists what an operator can do with this invocation.
    - `circle` lists the invocations in a deadlock, if there is one.
    - `objects` lists the objects that the deadlocked invocations are waiting for. A unique key is
      listed under the name of its handler.
    - `is_cut` is true if the chain was truncated.
    - `is_partial` is true while the invocation's calls are still being searched.
    """

    id: str
    sentence: str
    actions: list[Action]
    chain: list[Link]
    circle: Given[list[str]] = msgspec.UNSET
    objects: Given[list[str]] = msgspec.UNSET
    is_cut: bool = False
    is_partial: Given[bool] = msgspec.UNSET


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/why",
    permission=Permission.LOOK,
    routing=by_invocation,
    query=(LINKS,),
    errors=(400, 404),
)
async def explain_invocation(context: Context, request: Request) -> Why:
    """Explain an invocation's status, including the chain of invocations it is waiting for.

    If the caller is restricted to certain services, the names of other services are hidden.
    """
    target = parse_invocation(request.parameters["id"])
    reader = InvocationReader(context, ENTRIES_SHOWN, caller=request.caller)
    await reader.query_pool(target)
    store = context.gateway.store(partition_key_of(target))
    row = store.invocations.get(target)
    if row is None:
        raise NotFound(f"there is no invocation {request.parameters['id']}, or it has expired")
    summary = reader.summary(target, row)
    lacks_host = summary.reason is not msgspec.UNSET and summary.reason.code == "host_missing"
    start = link_of(summary)
    remark = describe_other_signals(store, target, start.reason) if start.reason else ""
    remark += describe_unread_signal(store, target, row, start.reason) if start.reason else ""
    actions = actions_on(row, reader.session(target, row), lacks_host)
    if isinstance(row, Scheduled) and find_predecessor(store, target, row) is not None:
        actions.remove("start")
    chain, is_partial = Chain([start], [], False), False
    if request.get(LINKS) > _ALONE:
        chain, is_partial = await _find_chain(context, reader, start, row)
    viewer = limited_viewer(request.caller)
    if viewer is not None:
        links = [visible_link(each, viewer) for each in chain.links]
        chain = Chain(links, chain.circle, chain.is_cut)
    objects = objects_of(each for each in chain.links if each.id in chain.circle)
    return Why(
        id=start.id,
        sentence=describe(chain) + (remark if len(chain.links) == 1 else ""),
        actions=actions,
        chain=chain.links,
        circle=chain.circle or msgspec.UNSET,
        objects=objects or msgspec.UNSET,
        is_cut=chain.is_cut,
        is_partial=is_partial or msgspec.UNSET,
    )


async def _find_chain(
    context: Context, reader: InvocationReader, start: Link, row: Invocation
) -> tuple[Chain, bool]:
    """Finds the chain of invocations that explains why ``start`` is waiting or has failed.

    Returns ``(chain, is_partial)``. The search runs in the background. While it is still running,
    ``is_partial`` is true and the chain is the best one found so far.
    """
    key = ("why", start.id, row.spec.accepted_lsn, isinstance(row, Completed))
    if isinstance(row, Completed):
        causes = await context.scans.read(key, [start], trace_failure(context, start))
        return Chain(causes.value, [], len(causes.value) == LINKS_MAX), causes.is_partial
    # The search result may be seconds old, so it only selects the path. Each link is reread.
    leads = await context.scans.read(key, dict[str, str](), find_leads(context, start))
    chain = await _walk_chain(context, reader, start, leads.value)
    return chain, leads.is_partial or leads.is_stale


async def _walk_chain(
    context: Context, reader: InvocationReader, start: Link, leads: dict[str, str] | None = None
) -> Chain:
    """Follows the wait chain, querying other nodes for invocations in remote partitions."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WHY_MS_MAX / 1000
    search = traverse(start, leads)
    try:
        next_id = next(search)
        while True:
            partition = partition_of(
                partition_key_of(parse_invocation_id(next_id)), context.gateway.partition_count
            )
            if context.forwarder.is_local(partition):
                link = reader.link(next_id)
            else:
                link = await _request(context, partition, next_id, deadline - loop.time())
            next_id = search.send(link)
    except StopIteration as end:
        chain: Chain = end.value
        return chain


async def _request(context: Context, partition: int, id: str, seconds: float) -> Link:
    """Fetches an invocation's status from the node that leads its partition.

    If the request fails or takes longer than ``seconds``, the result has no status, and its
    ``unknown`` field says why.
    """
    target = f"/perdure/invocations/{quote(id)}/why?{LINKS.name}={_ALONE}"
    request = ForwardRequest(partition, "GET", target)
    try:
        async with asyncio.timeout(max(seconds, 0)):
            document = await context.forwarder.query_leader(request)
    except PerdureError as error:
        return Link(id=id, unknown=str(error))
    except TimeoutError:
        return Link(id=id, unknown=f"the leader of partition {partition} did not respond in time")
    return msgspec.convert(document, Why).chain[0]
