"""Finds the invocations that occupy the slots of workers and pools, on all nodes.

They are read from the invokers' sessions, whose number is limited, however long the queues are.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from typing import Literal

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import on_receiving_node
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.admin.api.invocations.running_steps import report_of
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.pools import innermost_pools, path_of
from perdure.node.invoker.session.invocation_session import InvocationSession

# Each node lists only its most recently active holders, which are the least likely to be hung.
_EXAMPLES_MAX = 8
_AT = "/perdure/progress/slots"
ROUTES = Routes("reading")

SlotKind = Literal["handler", "service", "deployment", "pool"]
SlotKey = tuple[SlotKind, str]


class SlotHolders(msgspec.Struct, frozen=True):
    """The invocations that hold slots for one handler, service, deployment or pool.

    `active_at_ms` is when any of them was last active, and `examples` lists some of their IDs.
    """

    kind: SlotKind
    name: str
    count: int
    active_at_ms: int
    examples: tuple[str, ...]


class SlotHolderList(msgspec.Struct):
    """The slots that are held by invocations in the partitions that this node leads."""

    holders: list[SlotHolders]


@ROUTES.add("GET", _AT, permission=Permission.LOOK, routing=on_receiving_node)
async def list_slot_holders(context: Context, request: Request) -> SlotHolderList:
    """List the invocations on this node that hold slots. Nodes use this to detect stalled work."""
    return await _read_local(context)


async def collect_holders(context: Context) -> dict[SlotKey, SlotHolders]:
    """Returns the holders on all nodes, or none if a node with some of them doesn't respond."""
    remote = await query_other_nodes(context, _AT, SlotHolderList, {})
    if remote.missing:
        return {}
    groups = defaultdict[SlotKey, list[SlotHolders]](list)
    for response in (await _read_local(context), *remote.results.values()):
        for holders in response.holders:
            groups[holders.kind, holders.name].append(holders)
    return {
        key: SlotHolders(
            *key,
            sum(each.count for each in parts),
            max(each.active_at_ms for each in parts),
            # Sorted, so that all nodes report the same example.
            tuple(sorted(id for each in parts for id in each.examples)),
        )
        for key, parts in groups.items()
    }


async def _read_local(context: Context) -> SlotHolderList:
    groups = defaultdict[SlotKey, list[tuple[int, InvocationId]]](list)
    for local in context.runtime.partitions:
        for session in local.leader.invoker.sessions():
            attempt = session.attempt
            active_at_ms = attempt.active_at_ms if attempt else session.last_start_at_ms
            for key in _slots_of(session):
                groups[key].append((active_at_ms, session.id))
        await asyncio.sleep(0)
    holders: list[SlotHolders] = []
    for key, group in groups.items():
        group.sort(reverse=True)
        examples = tuple(format_invocation_id(id) for _, id in group[:_EXAMPLES_MAX])
        holders.append(SlotHolders(*key, len(group), group[0][0], examples))
    return SlotHolderList(holders)


def _slots_of(session: InvocationSession) -> Iterator[SlotKey]:
    store = session.ports.store
    row = store.invocations.get(session.id) if store.ruleset.rules else None
    if row is not None and row.spec.flow is not None and not store.released_slots.get(session.id):
        for pool in innermost_pools(row.spec.flow):
            yield from (("pool", key.decode()) for key in path_of(pool))
    if (attempt := session.attempt) is None:
        return
    report = report_of(session.placement.find_steps())
    if report.awaited_limit or (not report.step and attempt.can_suspend):
        return
    yield "handler", session.handler
    if report.step:  # Only steps occupy the slots that handlers share in a worker.
        yield "service", session.handler.partition("/")[0]
        yield "deployment", attempt.route.deployment_id
