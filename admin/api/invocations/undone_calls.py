"""Refuses a rerun that would attach to work that a saga has compensated.

A workflow runs only once, and so does a call with an idempotency key. A rerun that repeats such a
call gets the old result, and would confirm a booking that has been cancelled. The call and the saga
may each be in a descendant, so the search follows every call that the rerun would repeat. Only a
partition's leader can read a journal, so other nodes use an internal route.
"""

import asyncio
from typing import Literal

import msgspec

from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ForwardRequest, by_invocation
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.rerun_points import undone_entries
from perdure.core.errors import Unprocessable
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of, partition_of
from perdure.engine.commands.apply_version import RERUNS_AWAIT_CLEANUP
from perdure.engine.invocations.children import calls_in
from perdure.engine.outcomes import ALREADY_INVOKED
from perdure.engine.tables.invocations import Completed, HandlerKind, SourceKind
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.access.permissions import Permission

_PATH = "/internal/invocations/{id}/undone-calls"
# A batch checks all of its invocations concurrently, so each one reads only a few journals at once.
_CONCURRENT_READS_MAX = 8
_IDS_SHOWN_MAX = 10
ROUTES = Routes("invocations")


class OutgoingCall(msgspec.Struct, frozen=True):
    """A call that an invocation has made.

    `undone_at_ms` is the time by which a saga had compensated the call, or 0 if none has.
    """

    callee: str
    has_idempotency_key: bool
    undone_at_ms: int


class LatestRun(msgspec.Struct, frozen=True):
    """The latest run of an invocation, or of its reruns, and the calls that it has made."""

    kind: Literal["missing", "call", "workflow", "reusable_workflow"] = "missing"
    created_at_ms: int = 0
    is_rerun: bool = False
    has_failed: bool = False
    calls: tuple[OutgoingCall, ...] = ()


@ROUTES.add("GET", _PATH, permission=Permission.LOOK, routing=by_invocation, errors=(400, 503))
async def get_undone_calls(context: Context, request: Request) -> LatestRun:
    """List an invocation's calls, and whether a saga has compensated them. Used by reruns."""
    id = parse_invocation(request.parameters["id"])
    return _read_local(context.gateway.store(partition_key_of(id)), id)


async def check_undone_calls(context: Context, target: InvocationId, cut: int) -> None:
    """Checks that a rerun that retains ``cut`` entries wouldn't attach to compensated work.

    Raises:
        Unprocessable: It would.
        PerdureError: A descendant's partition can't be read.
    """
    if undone := await _find_undone(context, target, cut):
        calls = "a call" if len(undone) == 1 else f"{len(undone)} calls"
        ids = " ".join(undone[:_IDS_SHOWN_MAX])
        rest = " to list the rest" if len(undone) > _IDS_SHOWN_MAX else ""
        raise Unprocessable(
            f"a saga has compensated the work of {calls}. A workflow or a call with an idempotency "
            "key runs only once, so the rerun would get the old result without redoing that work. "
            f"Run `perdure invocations purge {ids}`, and then rerun{rest}"
        )


async def _find_undone(context: Context, target: InvocationId, cut: int) -> list[str]:
    store = context.gateway.store(partition_key_of(target))
    # Until the upgrade is complete, other nodes may lack the route.
    asks_others = store.apply_version >= RERUNS_AWAIT_CLEANUP
    calls = _calls_of(store, target, cut)
    row = store.invocations.get(target)
    if isinstance(row, Completed) and row.rerun_as is not None:  # It may have undone them again.
        kept = {each.callee for each in _calls_of(store, target, 1)}
        kept -= {each.callee for each in calls}
        calls += tuple(each for each in _read_local(store, target).calls if each.callee not in kept)
    # Each entry also says whether ``target`` made the call directly.
    pending = [(call, True) for call in calls]
    seen, undone = set(pending), dict[str, None]()
    while batch := pending[-_CONCURRENT_READS_MAX:]:
        del pending[-_CONCURRENT_READS_MAX:]
        runs = await asyncio.gather(*(_read(context, call, asks_others) for call, _ in batch))
        for (call, is_direct), run in zip(batch, runs, strict=True):
            if _attaches(call, run, is_direct):
                if run.has_failed or not call.undone_at_ms:
                    continue  # The result that the rerun gets is still true.
                if not _is_redone(run, call.undone_at_ms):
                    undone[call.callee] = None
                    continue
            for inner in run.calls:
                at_ms = max(call.undone_at_ms, inner.undone_at_ms)
                entry = msgspec.structs.replace(inner, undone_at_ms=at_ms), False
                if entry not in seen:
                    seen.add(entry)
                    pending.append(entry)
    return list(undone)


def _attaches(call: OutgoingCall, run: LatestRun, is_direct: bool) -> bool:
    """Returns whether repeating a call yields the existing invocation instead of a new one."""
    if call.has_idempotency_key:
        return run.kind != "missing"
    return run.kind == "workflow" or (run.kind == "reusable_workflow" and is_direct)


def _is_redone(run: LatestRun, undone_at_ms: int) -> bool:
    return run.created_at_ms > undone_at_ms or (run.is_rerun and run.created_at_ms == undone_at_ms)


async def _read(context: Context, call: OutgoingCall, asks_others: bool) -> LatestRun:
    id = parse_invocation(call.callee)
    partition = partition_of(partition_key_of(id), context.gateway.partition_count)
    if context.forwarder.is_local(partition):
        return _read_local(context.gateway.store(partition_key_of(id)), id)
    if not asks_others:
        return LatestRun()
    request = ForwardRequest(partition, "GET", _PATH.format(id=call.callee), None, None, b"")
    document = await context.forwarder.query_leader(request, wait_for_leader=True)
    return msgspec.convert(document, LatestRun)


def _read_local(store: PartitionStore, id: InvocationId) -> LatestRun:
    if (row := store.invocations.get(id)) is None:
        return LatestRun()
    while isinstance(row, Completed) and row.rerun_as is not None:
        if (rerun := store.invocations.get(row.rerun_as)) is None:
            break
        id, row = row.rerun_as, rerun
    run = LatestRun(
        kind="call",
        created_at_ms=row.spec.created_at_ms,
        is_rerun=row.spec.source.kind == SourceKind.RESTART,
        has_failed=isinstance(row, Completed) and not row.is_success,
        calls=_calls_of(store, id, 1),
    )
    if row.spec.target.kind != HandlerKind.WORKFLOW_RUN:
        return run
    kind = "reusable_workflow" if store.workflow_uses.get(id) else "workflow"
    return msgspec.structs.replace(run, kind=kind)


def _calls_of(store: PartitionStore, id: InvocationId, cut: int) -> tuple[OutgoingCall, ...]:
    """Returns the calls from entry ``cut`` on, except those to another caller's workflow."""
    journal = [entry for _, entry in store.journal.scan(id)]
    undone = undone_entries(journal)
    return tuple(
        OutgoingCall(
            format_invocation_id(call.callee),
            call.has_idempotency_key,
            journal[-1].appended_at_ms if call.index in undone else 0,
        )
        for call in calls_in(journal)
        if call.index >= cut
        and (call.result is None or call.result.failure.message != ALREADY_INVOKED.message)
    )
