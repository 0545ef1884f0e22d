"""Surveys the work that retrying an invocation would repeat.

A retry starts from the beginning and makes its calls again, so the at-most-once steps and sagas of
its descendants count as well as its own. Only a partition's leader can read a journal, so other
nodes use an internal route.
"""

import asyncio
from collections.abc import Container
from typing import Any, Literal, NamedTuple

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ForwardRequest, by_invocation
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.reruns.safety.compensations import (
    Cleanup,
    SagaState,
    has_succeeded_saga,
    kept_commands,
    read_operations,
    read_saga,
    was_cut_short,
)
from perdure.admin.api.reruns.safety.failure_points import find_covered_span
from perdure.admin.api.reruns.safety.repeated_calls import has_been_stopped
from perdure.admin.api.reruns.safety.started_steps import has_started_step
from perdure.admin.api.reruns.safety.used_keys import find_steps_in_doubt
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of, partition_of
from perdure.engine.invocations.children import calls_in
from perdure.engine.outcomes import CANCELED, QUEUE_FULL
from perdure.engine.tables.calls import REPEATED
from perdure.engine.tables.invocations import (
    CancelReason,
    Completed,
    HandlerKind,
    Invocation,
    Started,
    origin_of,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.journal_commands import decode_entry

_PATH = "/internal/invocations/{id}/work"
# A batch checks all of its invocations concurrently, so each one reads only a few journals at once.
_CONCURRENT_READS_MAX = 8
# The results of calls that were dropped before they started, and therefore have no row.
_UNSTARTED = {(each.code, each.message) for each in (CANCELED, QUEUE_FULL)}
ROUTES = Routes("invocations")

_State = Literal["gone", "unfinished", "cancelling", "succeeded", "failed", "stopped"]
_Role = Literal["call", "compensation", "failed_compensation", "resumed_saga"]


class CallTrace(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a caller's journal shows about a call, even after the callee has expired."""

    handler: str = ""
    failure: Literal["none", "unstarted", "failed"] = "none"
    has_idempotency_key: bool = False
    is_compensated: bool = False


class InvocationWork(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one invocation has done, as far as it matters to a bulk retry.

    - `has_started_step` is true if it has started an at-most-once step.
    - `has_full_journal` is false if part of its work is no longer, or not yet, in its journal.
    - `has_succeeded_saga` is true if it has reported a saga whose work still stands.
    - `has_inherited_flag` is true if it left a saga incomplete before it continued as new.
    - `was_cut_short` is true if it has done work, but hasn't reported on its sagas.
    - `step_in_doubt` is the entry of its last step whose outcome is unknown, if that step has read
      its idempotency key and no saga has certainly compensated for it. Otherwise, it is 0.
    - `is_withdrawn` is true if its callers have cancelled it.
    - `calls` maps the ID of each callee to the purpose of the call, and `traces` to its details.
    - `origin_id` is the first invocation in its chain of reruns, and `rerun_id` is the next one.
    """

    state: _State = "gone"
    kind: Literal["call", "workflow", "reusable_workflow"] = "call"
    has_started_step: bool = False
    has_journal: bool = False
    has_full_journal: bool = False
    is_cleanup: bool = False
    is_withdrawn: bool = False
    saga: SagaState = "done"
    calls: dict[str, _Role] = {}
    origin_id: str = ""
    rerun_id: str = ""
    handler: str = ""
    has_succeeded_saga: bool = False
    was_cut_short: bool = False
    traces: dict[str, CallTrace] = {}
    has_inherited_flag: bool = False
    step_in_doubt: int = 0


class Survey(msgspec.Struct):
    """The combined findings for an invocation and the descendants that its retry would repeat."""

    has_started_step: bool = False
    has_gaps: bool = False
    is_cleaning_up: bool = False
    is_stuck: bool = False
    due: list[Cleanup] = []
    has_succeeded_saga: bool = False
    # The handlers of the runs that have no complete report on their sagas.
    unreported: set[str] = set()
    # The handlers of the failed calls whose journals are gone.
    lost_failures: set[str] = set()
    # The handlers of the calls whose own calls can no longer all be found.
    lost_callers: set[str] = set()
    # The IDs of the ordinary calls that are still running.
    unfinished: set[str] = set()
    # A step may have an effect that still stands, and would run again with a new idempotency key.
    has_step_in_doubt: bool = False

    @property
    def cleanup(self) -> Literal["done", "due", "running", "stuck"]:
        if self.is_stuck:
            return "stuck"
        if self.due:
            return "due"
        return "running" if self.is_cleaning_up else "done"


class _Visit(NamedTuple):
    id: str
    role: _Role = "call"
    # The invocation that is being retried made this call itself.
    is_child: bool = False
    is_caller_cleanup: bool = False
    trace: CallTrace = CallTrace()
    # False for compensations, for the reruns of calls with a key, and for their descendants.
    repeats_sagas: bool = True
    # A saga further up has compensated for the whole call.
    is_compensated: bool = False


@ROUTES.add("GET", _PATH, permission=Permission.LOOK, routing=by_invocation, errors=(400, 503))
async def get_invocation_work(context: Context, request: Request) -> InvocationWork:
    """Get an invocation's calls, compensations and at-most-once steps. Used by bulk retries."""
    id = parse_invocation(request.parameters["id"])
    return _read_local(context.gateway.store(partition_key_of(id)), id)


async def survey(
    context: Context, target: str, kept_ids: Container[str] = (), *, cut: int = 0
) -> Survey:
    """Examines ``target`` and the descendants that retrying it would repeat.

    Calls with an idempotency key count as repeated, because the key may be random. The callees in
    ``kept_ids`` don't, because a rerun from a step retains their calls. Such a rerun can also pass
    the number of retained entries as ``cut``, if it checks the target's remaining at-most-once
    steps itself.

    Raises:
        PerdureError: A descendant's partition can't be read.
    """
    found, pending, seen = Survey(), [_Visit(target)], {_Visit(target)}
    while batch := pending[-_CONCURRENT_READS_MAX:]:
        del pending[-_CONCURRENT_READS_MAX:]
        results = await asyncio.gather(*(read_work(context, visit.id) for visit in batch))
        for visit, work in zip(batch, results, strict=True):
            if visit.id == target and cut:
                step = work.step_in_doubt if work.step_in_doubt >= cut else 0
                work = msgspec.structs.replace(work, has_started_step=False, step_in_doubt=step)
            unseen = [each for each in _add(found, visit, work, target) if each not in seen]
            seen.update(unseen)
            pending += (each for each in unseen if each.id not in kept_ids)
    return found


def _add(found: Survey, visit: _Visit, work: InvocationWork, target: str) -> list[_Visit]:
    """Adds one invocation to ``found``, and returns the invocations to visit next."""
    is_target, role = visit.id == target, visit.role
    # A handler can make an ordinary call before it notices its cancellation, and then withdraws it.
    is_cleanup = work.is_cleanup and not work.is_withdrawn
    if role == "call" and is_cleanup and not (visit.is_caller_cleanup or is_target):
        role = "compensation"  # The caller has cleaned up after a cancellation, without a saga.
    if not (work.rerun_id or is_target):
        _add_cleanup(found, visit.id, role, work)
    found.is_stuck |= work.saga == "stuck"
    if work.saga == "resumable":
        found.due.append(Cleanup(visit.id, work.origin_id, is_saga=True))
    is_attached = work.kind == "workflow" or (work.kind != "call" and visit.is_child)
    if is_attached and not is_target:
        return []  # The retry attaches to this workflow instead of starting it again.
    found.has_started_step |= work.has_started_step
    found.has_gaps |= not (work.has_full_journal or is_target)
    is_covered = work.is_cleanup or work.saga != "done"
    if repeats_sagas := visit.repeats_sagas and role in ("call", "resumed_saga"):
        _add_sagas(found, visit.trace, work, is_target=is_target)
    is_compensated = visit.is_compensated or visit.trace.is_compensated
    # A rerun has taken over the steps of its original, and has either settled them or not.
    if repeats_sagas and not (is_compensated or work.rerun_id):
        found.has_step_in_doubt |= work.step_in_doubt > 0
    below = _Visit("", "call", is_target, is_covered, CallTrace(), repeats_sagas, is_compensated)
    visits = [
        below._replace(id=id, role=purpose, trace=work.traces.get(id, CallTrace()))
        for id, purpose in work.calls.items()
    ]
    if work.rerun_id:
        role = "resumed_saga" if role == "call" and work.saga == "resumed" else role
        # A call with a key is retried before its caller, so that the caller attaches to the rerun.
        repeats_sagas &= not visit.trace.has_idempotency_key
        rerun = _Visit(work.rerun_id, role, trace=visit.trace, is_compensated=is_compensated)
        visits.append(rerun._replace(repeats_sagas=repeats_sagas))
    return visits


def _add_sagas(found: Survey, trace: CallTrace, work: InvocationWork, *, is_target: bool) -> None:
    found.has_succeeded_saga |= work.has_succeeded_saga
    # A callee starts again from its first run, whereas the target repeats only its last one.
    found.is_stuck |= work.has_inherited_flag and not is_target
    handler = work.handler or trace.handler
    if not handler or (work.state == "gone" and trace.failure == "unstarted"):
        return
    has_gap = not (work.has_full_journal or is_target)
    # A rerun from a step replays the sagas, and reports on them itself.
    if has_gap or (work.was_cut_short and work.saga != "resumed"):
        found.unreported.add(handler)
    if has_gap:
        found.lost_callers.add(handler)
    if trace.failure == "failed" and not work.has_journal:
        found.lost_failures.add(handler)


def _add_cleanup(found: Survey, id: str, role: _Role, work: InvocationWork) -> None:
    match role, work.state:
        case ("call", "unfinished"):
            found.unfinished.add(id)
        case (_, "unfinished" | "cancelling"):
            found.is_cleaning_up = True
        case ("compensation" | "failed_compensation", "failed"):
            found.due.append(Cleanup(id, work.origin_id))
        case ("compensation" | "failed_compensation", "stopped"):
            found.is_stuck = True
        case ("failed_compensation" | "resumed_saga", "gone"):
            found.is_stuck = True


async def read_work(context: Context, text: str) -> InvocationWork:
    """Reads what an invocation has done, from whichever node leads its partition."""
    id = parse_invocation(text)
    partition = partition_of(partition_key_of(id), context.gateway.partition_count)
    if context.forwarder.is_local(partition):
        return _read_local(context.gateway.store(partition_key_of(id)), id)
    request = ForwardRequest(partition, "GET", _PATH.format(id=text))
    try:
        document = await context.forwarder.query_leader(request, wait_for_leader=True)
    except PerdureError as error:
        raise PartitionUnavailable(
            f"its calls in partition {partition} can't be checked for at-most-once steps and "
            "compensations: retry when that partition is available"
        ) from error
    return msgspec.convert(document, InvocationWork)


def _read_local(store: PartitionStore, id: InvocationId) -> InvocationWork:
    if (row := store.invocations.get(id)) is None:
        return InvocationWork()
    journal = [entry for _, entry in store.journal.scan(id)]
    rerun = row.rerun_as if isinstance(row, Completed) else None
    saga = read_saga(store, id, row)
    # A rerun from a step takes over the compensations: it either retains them or repeats them.
    is_taken_over = rerun is not None and kept_commands(store.invocations.get(rerun)) > 0
    calls: dict[str, _Role] = {}
    for call in read_operations(journal):
        if call.callee is None:
            continue
        role: _Role = "call"
        if call.is_compensation and not is_taken_over and call.callee != saga.call:
            role = "failed_compensation" if call.has_failed else "compensation"
        calls[format_invocation_id(call.callee)] = role
    has_continued = row.spec.run is not None and row.spec.run.continued_lsn > 0
    has_lost_runs = has_continued or store.calls.get(id, REPEATED) is not None
    prefix, covered = row.spec.prefix, find_covered_span(journal)
    work = InvocationWork(
        state=_state_of(store, id, row),
        has_started_step=has_started_step(journal),
        has_journal=bool(journal),
        has_full_journal=isinstance(row, Completed) and bool(journal) and not has_lost_runs,
        is_cleanup=row.spec.source.is_cleanup,
        is_withdrawn=_is_withdrawn(row),
        saga="resumed" if is_taken_over else saga.state,
        calls=calls,
        origin_id=format_invocation_id(origin_of(id, row.spec)),
        rerun_id=format_invocation_id(rerun) if rerun is not None else "",
        handler=row.spec.target.handler_name(),
        has_succeeded_saga=has_succeeded_saga(store, id, row),
        was_cut_short=was_cut_short(journal),
        traces=_read_traces(journal, covered),
        step_in_doubt=max(
            (at for at in find_steps_in_doubt(journal) if at not in covered), default=0
        ),
        has_inherited_flag=has_continued and prefix is not None and prefix.saga_flag is not None,
    )
    if row.spec.target.kind != HandlerKind.WORKFLOW_RUN:
        return work
    kind = "reusable_workflow" if store.workflow_uses.get(id) else "workflow"
    return msgspec.structs.replace(work, kind=kind)


def _read_traces(journal: list[Entry], covered: range) -> dict[str, CallTrace]:
    traces = {}
    for call in calls_in(journal):
        entry = journal[call.index]
        message: Any = decode_entry(entry.type, entry.payload)
        handler = f"{message.service_name}/{message.handler_name}"
        trace = CallTrace(handler, "none", call.has_idempotency_key, call.index in covered)
        if call.result is not None and call.result.HasField("failure"):
            has_started = (call.result.failure.code, call.result.failure.message) not in _UNSTARTED
            trace = msgspec.structs.replace(trace, failure="failed" if has_started else "unstarted")
        traces[format_invocation_id(call.callee)] = trace
    return traces


def _is_withdrawn(row: Invocation) -> bool:
    request = row.progress.cancellation if isinstance(row, Started | Completed) else None
    return request is not None and request.reason in (CancelReason.PARENT, CancelReason.ABANDONED)


def _state_of(store: PartitionStore, id: InvocationId, row: Invocation) -> _State:
    if not isinstance(row, Completed):
        is_cancelling = isinstance(row, Started) and row.progress.cancellation is not None
        return "cancelling" if is_cancelling else "unfinished"
    if row.is_success:
        return "succeeded"
    return "stopped" if has_been_stopped(store, id) else "failed"
