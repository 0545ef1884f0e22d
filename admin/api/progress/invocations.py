"""Reads when invocations last advanced and what they are waiting for, anywhere in the cluster."""

import asyncio
from collections.abc import Iterable
from functools import partial

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import on_receiving_node
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.http.scatter import query_other_nodes
from perdure.admin.api.invocations.reading import InvocationReader
from perdure.admin.api.invocations.reason_json import Reason
from perdure.admin.api.invocations.running_steps import report_of
from perdure.admin.api.invocations.wait_graph import LINKS_MAX
from perdure.admin.problems.stalls import InvocationProgress
from perdure.core.errors import BadRequest
from perdure.core.ids import InvocationId, partition_key_of
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.engine.tables.invocations import Completed, Inboxed, Scheduled, modified_at_ms
from perdure.engine.tables.keys import index_suffix
from perdure.proto.step_reports import decode_timed_report

# The number of invocations that are read in one request, or without yielding to the event loop.
_BATCH = 50
# Limits the cost of following waits through wide call trees.
_AWAITED_MAX = 1_000
_AT = "/perdure/progress/invocations"
IDS = parameters.text("ids", f"Up to {_BATCH} invocation IDs, separated by commas.")
ROUTES = Routes("reading")


class ProgressList(msgspec.Struct):
    """The progress of the requested invocations that are unfinished and led by this node."""

    invocations: list[InvocationProgress]


@ROUTES.add(
    "GET", _AT, permission=Permission.LOOK, routing=on_receiving_node, query=(IDS,), errors=(400,)
)
async def list_progress(context: Context, request: Request) -> ProgressList:
    """Get when invocations on this node last advanced. Nodes use this to detect stalled work."""
    ids = [id for id in (request.get(IDS) or "").split(",") if id]
    if len(ids) > _BATCH:
        raise BadRequest(f"ids: a request is limited to {_BATCH} invocations")
    return ProgressList(_read_local(context, ids))


async def collect_progress(context: Context, ids: Iterable[str]) -> dict[str, InvocationProgress]:
    """Returns the progress of the given invocations, and of those that they are waiting for."""
    progress: dict[str, InvocationProgress] = {}
    level, left = [*dict.fromkeys(ids)], _AWAITED_MAX
    nodes = context.forwarder.other_nodes()
    for _ in range(LINKS_MAX):
        for start in range(0, len(level), _BATCH):
            batch = level[start : start + _BATCH]
            progress.update((each.id, each) for each in _read_local(context, batch))
            if rest := ",".join(id for id in batch if id not in progress):
                query = {IDS.name: rest}
                remote = await query_other_nodes(context, _AT, ProgressList, query, nodes=nodes)
                nodes = [*remote.results]  # A node that hangs would delay every further batch.
                for response in remote.results.values():
                    progress.update((each.id, each) for each in response.invocations)
            await asyncio.sleep(0)
        awaited = (id for each in level if each in progress for id in progress[each].awaited)
        level = [id for id in dict.fromkeys(awaited) if id not in progress][:left]
        left -= len(level)
    return progress


def _read_local(context: Context, ids: list[str]) -> list[InvocationProgress]:
    reader = InvocationReader(context)
    results: list[InvocationProgress] = []
    for text in ids:
        id, link = parse_invocation(text), reader.link(text)
        if link and link.reason and (progress := _progress_of(context, id, text, link.reason)):
            results.append(progress)
    return results


def _progress_of(
    context: Context, id: InvocationId, text: str, reason: Reason
) -> InvocationProgress | None:
    store = context.gateway.store(partition_key_of(id))
    row = store.invocations.get(id)
    if row is None or isinstance(row, Completed):
        return None
    # Failed attempts and suspensions also modify the row, but don't extend the journal.
    recorded_at_ms, target = modified_at_ms(row), row.spec.target
    if not isinstance(row, Scheduled | Inboxed) and (length := row.progress.journal_length):
        entry = store.journal.get(id, index_suffix(length - 1))
        recorded_at_ms = max(entry.appended_at_ms if entry else 0, row.progress.started_at_ms)
    make = partial(InvocationProgress, id=text, target=target.text(), advanced_at_ms=recorded_at_ms)
    if reason.code in ("by_operator", "gave_up"):
        return make(state="paused")
    session = context.gateway.session_of(id)
    attempt = session.attempt if session is not None else None
    steps = session.placement.find_steps() if session is not None else None
    report = report_of(steps)
    is_failing = reason.code in ("failing", "code_changed")
    is_running = reason.code in ("working", "silent") or (attempt is not None and report.step)
    if not (is_failing or is_running) or reason.code in ("limited", "service_busy"):
        return make(state="waiting", awaited=_needed(reason), needs_all=bool(reason.waits_for_all))
    usual_ms = context.activity.history.usual_step_ms(target.service, target.handler, report.step)
    make = partial(make, step=report.step, usual_ms=usual_ms)
    if is_failing or session is None or attempt is None:
        return make(state="failing")
    timeout_ms = decode_timed_report(steps.report).timeout_ms if steps and steps.report else 0
    # Starting yet another attempt isn't progress, but one lost worker doesn't void a timeout.
    failures = session.retry_state.failures_since_command
    is_excused = timeout_ms and report.failure is None and failures < PERSISTENT_FAILURES
    if reason.error and not (report.progress or is_excused):
        return make(state="failing")
    return make(state="running", advanced_at_ms=attempt.active_at_ms, timeout_ms=timeout_ms)


def _needed(reason: Reason) -> tuple[str, ...]:
    """Returns the invocations that a wait depends on. A timeout doesn't excuse a hung call."""
    waits = [each for each in reason.waits_for or () if each.kind != "timer"]
    ids = tuple(each.invocation for each in waits if each.invocation)
    return ids if reason.waits_for_all or len(ids) == len(waits) else ()
