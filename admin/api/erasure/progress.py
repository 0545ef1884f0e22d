"""Reports whether erased data has been removed from every node's files, or when it will be."""

import asyncio
from contextlib import suppress

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.erasure.missed_erasures import read_waiting_nodes
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, OtherNode, on_receiving_node
from perdure.admin.api.http.json_types import Count, Time, format_time
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.admin.problems.scrub_progress import estimate_wait_ms, find_stuck_scrubs
from perdure.core.errors import PerdureError
from perdure.node.upkeep.scrubber import SCRUB_TARGETS

ERASURE_AT = "/perdure/erasure"
_FOLLOWER_WAIT_S = 3.0  # followers apply records a moment after their leader
_PINS_WAIT_S = 3.0
ROUTES = Routes("invocations")


class NodeErasure(msgspec.Struct, kw_only=True):
    """The progress of removing erased data from one node's files.

    `pending` has an entry for each location that may still hold the data: `tables`, `log` or
    `snapshots`. Its value is when the data is expected to be gone, or null if that is unknown.

    `lsns` gives the log position of the last erasure in each of the node's partitions.
    """

    node: str
    pending: dict[str, Time | None]
    problems: list[str]
    lsns: dict[str, Count] = {}


class ErasureStatus(msgspec.Struct, kw_only=True):
    """The progress of removing erased data from the files of all nodes.

    `pending` maps each location that may still hold the data (`tables`, `log` or `snapshots`) to
    the time when the last node expects to finish, or null if that is unknown. Once it is empty, the
    data is gone. `pinned_sets` lists the manually pinned snapshot sets that hold erased data: the
    erasure isn't complete until they are unpinned. `former_destinations` lists the backups that may
    hold it, but are out of reach because `snapshots.destination` has changed.
    """

    pending: dict[str, Time | None]
    nodes: list[NodeErasure]
    pinned_sets: list[str] = []
    former_destinations: list[str] = []


class FormerDestination(msgspec.Struct):
    """A snapshot destination that is no longer used, as listed in `former_destinations`."""

    url: str


@ROUTES.add(
    "GET", ERASURE_AT, permission=Permission.LOOK, is_filtered=True, routing=on_receiving_node
)
async def get_erasure_status(context: Context, request: Request) -> ErasureStatus:
    """Check whether erased data is gone from the tables, log and snapshots, or when it will be."""
    return await read_status(context, is_local=request.get(ONE_PARTITION) is not None)


@ROUTES.add(
    "POST",
    f"{ERASURE_AT}/forget-destination",
    permission=Permission.OWN,
    body=FormerDestination,
    errors=(400, 404, 415, 422, 503),
)
async def forget_destination(context: Context, request: Request) -> ErasureStatus:
    """Confirm that you have deleted a former destination's backup, so that erasures can complete.

    This deletes nothing. The nodes notice the change within ten seconds.
    """
    await context.scrubber.destinations.forget(request.json(FormerDestination).url)
    return await read_status(context)


async def read_status(context: Context, *, is_local: bool = False) -> ErasureStatus:
    """Returns the erasure status of all nodes, including those that are down.

    If ``is_local`` is true, only this node is included.
    """
    # This comes first, because a node schedules its scrub just before it leaves this list.
    unredacted = {} if is_local else await _find_unredacted(context)
    nodes = [await _read_local(context)] if is_local else await _read_nodes(context)
    for node in nodes:
        if node.node in unredacted:
            node.pending["log"] = None
            node.problems.append(unredacted[node.node])
    pending: dict[str, Time | None] = {}
    for scrub_target in SCRUB_TARGETS:
        if times := [node.pending[scrub_target] for node in nodes if scrub_target in node.pending]:
            pending[scrub_target] = None if None in times else max(filter(None, times))
    pinned = await _read_pinned(context, nodes) if "snapshots" in pending and not is_local else []
    former = await _read_former(context, nodes) if "snapshots" in pending and not is_local else []
    if pinned or former:
        pending["snapshots"] = None
    return ErasureStatus(
        pending=pending, nodes=nodes, pinned_sets=pinned, former_destinations=former
    )


async def _read_former(context: Context, nodes: list[NodeErasure]) -> list[str]:
    """Returns the destinations that hold up the erasure, even before its scrub is due."""
    lsns = {int(partition): lsn for partition, lsn in _last_erasures(nodes).items()}
    with suppress(PerdureError):  # The snapshots stay pending, and the scrub reports the failure.
        return await context.scrubber.destinations.find_out_of_reach(lsns)
    return []


async def _find_unredacted(context: Context) -> dict[str, str]:
    """Returns a problem for each node that has yet to redact its audit log, by node name."""
    if (plane := context.cluster.control_plane) is None:
        return {}
    try:
        waiting = await read_waiting_nodes(context.metadata)
        names = {node.name for id, node in plane.membership.nodes.items() if id in waiting}
        problem = "its audit log hasn't been redacted yet"
    except PerdureError as error:
        names = {context.config.node_name}
        problem = f"it can't tell whether all audit logs have been redacted: {error.message}"
    return dict.fromkeys(names, problem)


async def _read_pinned(context: Context, nodes: list[NodeErasure]) -> list[str]:
    """Returns the names of the pinned snapshot sets that still contain erased data.

    Sets are reported even before the data is due for removal. Returns an empty list if the snapshot
    store can't be read.
    """
    if context.snapshotter is not None:
        lsns = {int(partition): lsn for partition, lsn in _last_erasures(nodes).items()}
        # If the store fails, so does the scrub: the snapshots stay pending, with that reason.
        with suppress(PerdureError, TimeoutError):
            async with asyncio.timeout(_PINS_WAIT_S):
                return await context.snapshotter.pins.holding_erased(lsns)
    return []


async def read_last_erasures(context: Context) -> dict[str, int]:
    """Returns the LSN of the last erasure in each partition."""
    return _last_erasures(await _read_nodes(context, wait_s=0))


def _last_erasures(nodes: list[NodeErasure]) -> dict[str, int]:
    lsns = dict[str, int]()
    for node in nodes:
        lsns |= {each: lsn for each, lsn in node.lsns.items() if lsn > lsns.get(each, 0)}
    return lsns


async def _read_nodes(context: Context, wait_s: float = _FOLLOWER_WAIT_S) -> list[NodeErasure]:
    if (plane := context.cluster.control_plane) is None:
        return [await _read_local(context)]
    other_ids = sorted({*plane.membership.members()} - {context.runtime.identity.node_id})
    others = [OtherNode(node_id, None) for node_id in other_ids]
    names, loop = plane.membership.nodes, asyncio.get_running_loop()
    deadline = loop.time() + wait_s
    while True:
        remote = await query_other_nodes(context, ERASURE_AT, ErasureStatus, {}, nodes=others)
        nodes = [await _read_local(context)]
        for other in others:
            status = remote.results.get(other)
            nodes.append(
                _unreachable(names[other.node].name) if status is None else status.nodes[0]
            )
        behind = [node for node in nodes if not node.problems and _is_behind(node, nodes)]
        if not behind or loop.time() >= deadline:
            break
        await asyncio.sleep(_FOLLOWER_WAIT_S / 10)
    for node in behind:
        node.pending = dict.fromkeys(SCRUB_TARGETS)
        node.problems.append("it missed the last erasure. If this persists, run the erasure again")
    return nodes


def _is_behind(node: NodeErasure, nodes: list[NodeErasure]) -> bool:
    if not node.lsns:  # a node without tables may still store log records
        return any(lsn for other in nodes for lsn in other.lsns.values())
    return any(other.lsns.get(p, 0) > lsn for other in nodes for p, lsn in node.lsns.items())


def _unreachable(name: str) -> NodeErasure:
    problem = "it is down or not responding, and will scrub its files when it returns"
    return NodeErasure(node=name, pending=dict.fromkeys(SCRUB_TARGETS), problems=[problem])


async def _read_local(context: Context) -> NodeErasure:
    scrubber, pending = context.scrubber, dict[str, Time | None]()
    stuck = find_stuck_scrubs(context)
    for scrub_target in SCRUB_TARGETS:
        if (scrubs := scrubber.pending(scrub_target)) and (
            scrub_target != "snapshots" or await _has_backups(context)
        ):
            last = max(scrubs, key=lambda scrub: scrub.due_ms)
            is_forced = last.forced_lsn == last.lsn and last.is_urgent(context.clock.now_ms())
            wait_ms = (
                None
                if scrub_target in stuck
                else estimate_wait_ms(context, scrub_target, is_forced=is_forced)
            )
            due_ms = max(last.due_ms, scrubber.began_ms.get(scrub_target, 0))
            pending[scrub_target] = None if wait_ms is None else format_time(due_ms + wait_ms)
    return NodeErasure(
        node=context.config.node_name,
        pending=pending,
        problems=[f"{scrub_target}: {reason}" for scrub_target, reason in stuck.items()],
        lsns={str(each): scrub.lsn for each, scrub in scrubber.scrubs().items()},
    )


async def _has_backups(context: Context) -> bool:
    """Returns whether any backup may hold erased data, even if this node makes none."""
    if context.snapshotter is None:
        lsns = {partition: scrub.lsn for partition, scrub in context.scrubber.scrubs().items()}
        with suppress(PerdureError):
            return bool(await context.scrubber.destinations.find_out_of_reach(lsns))
    return True
