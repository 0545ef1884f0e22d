"""The part of a bulk retry that runs on an invocation's leader.

It collects the facts for ``retry_decision.py``, and reruns the invocation unless it is skipped.

An invocation can serve several calls, as a batch does. If retries of its callers make only some of
those calls again, their inputs are removed from the batch, and the rest is rerun.
"""

import asyncio
from collections.abc import Iterable
from itertools import chain
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.deployment_choice import LATEST, choose
from perdure.admin.api.reruns.continuing import continue_tree, find_point
from perdure.admin.api.reruns.retry_decision import Facts, decide, explain_skip, list_overridden
from perdure.admin.api.reruns.retry_forwarding import by_partition, post_to_leader
from perdure.admin.api.reruns.retry_messages import (
    RetryOptions,
    RetryVerdict,
    Risk,
    WaitingCaller,
    with_run,
)
from perdure.admin.api.reruns.retry_order import has_newer_success
from perdure.admin.api.reruns.risks import find_own_risks
from perdure.admin.api.reruns.safety import evidence
from perdure.admin.api.reruns.safety.compensations import (
    Cleanup,
    SagaState,
    is_cleanup_run,
    read_operations,
    read_saga,
)
from perdure.admin.api.reruns.safety.descendants import Survey, read_work, survey
from perdure.admin.api.reruns.safety.failure_points import FailurePoint, Obstacle
from perdure.admin.api.reruns.safety.repeated_calls import (
    NEVER,
    Repetition,
    calls_of,
    combine,
    find_original,
    find_repetition,
    has_been_stopped,
    has_lost_callers,
    has_newer_rerun,
)
from perdure.admin.api.reruns.safety.rerun_points import find_cut
from perdure.admin.api.reruns.safety.undone_calls import find_expired_calls
from perdure.admin.api.reruns.safety.unreported_sagas import may_hide_saga, may_hide_unique_calls
from perdure.admin.api.reruns.starting import Retry, prepare_retry, start_retry
from perdure.core.errors import NotFound, PerdureError, Unprocessable
from perdure.core.ids import InvocationId, PartitionId, format_invocation_id, partition_key_of
from perdure.core.limits import BATCH_INVOCATIONS_MAX, ROUTE_RESULT_RETENTION_MS
from perdure.engine.invocations import workflow_uses
from perdure.engine.invocations.cancellation import is_cancelling
from perdure.engine.invocations.children import calls_in
from perdure.engine.invocations.shared_calls import find_summary, is_superseded
from perdure.engine.tables.calls import HandlerCall
from perdure.engine.tables.invocations import (
    CancelReason,
    Completed,
    HandlerKind,
    Invocation,
    InvocationOutcome,
    SourceKind,
    origin_of,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb

_PATH = "/internal/retries"
_SEVERAL_COMPENSATIONS = (
    "several compensations have failed, and only the first would keep its idempotency key. If "
    "none took effect, use `perdure invocations rerun --from-step` with the first"
)
ROUTES = Routes("invocations")


class RetryRound(msgspec.Struct):
    """Invocations that can be retried concurrently."""

    invocation_ids: Annotated[list[str], msgspec.Meta(max_length=BATCH_INVOCATIONS_MAX)]
    options: RetryOptions


class RetryVerdicts(msgspec.Struct):
    """The verdicts for a round of a bulk retry."""

    verdicts: list[RetryVerdict]


@ROUTES.add("POST", _PATH, permission=Permission.ACT, body=RetryRound, errors=(400, 415, 422))
async def run_retry_round(context: Context, request: Request) -> RetryVerdicts:
    """Run one round of a bulk retry. Used internally between nodes."""
    body = request.json(RetryRound)
    options = replace(body.options, deployment=choose(body.options.deployment, LATEST))
    return RetryVerdicts(await submit(context, body.invocation_ids, options))


async def submit(context: Context, ids: Iterable[str], options: RetryOptions) -> list[RetryVerdict]:
    """Has each invocation's leader retry or skip it, in no particular order."""

    async def retry_here(id: str) -> RetryVerdict:
        try:
            return await (_retry_callee if options.caller_path else _retry)(context, id, options)
        except PerdureError as error:
            return RetryVerdict(id, error=str(error))

    async def submit_to(partition: PartitionId, ids: list[str]) -> list[RetryVerdict]:
        if context.forwarder.is_local(partition):
            return await asyncio.gather(*map(retry_here, ids))
        try:
            body = RetryRound(ids, options)
            return (await post_to_leader(context, partition, _PATH, body, RetryVerdicts)).verdicts
        except PerdureError as error:
            return [RetryVerdict(id, error=str(error)) for id in ids]

    requests = (
        submit_to(partition, group[start : start + BATCH_INVOCATIONS_MAX])
        for partition, group in by_partition(context, ids).items()
        for start in range(0, len(group), BATCH_INVOCATIONS_MAX)
    )
    return [*chain.from_iterable(await asyncio.gather(*requests))]


async def _retry_callee(context: Context, id: str, options: RetryOptions) -> RetryVerdict:
    """Continues the latest rerun of a call, for a caller that is about to attach to it."""
    target = parse_invocation(id)
    store = context.gateway.store(partition_key_of(target))
    row = store.invocations.get(target)
    if row is not None and _is_replacement(id, row, options.caller):
        return RetryVerdict(id, error="it has expired, and a new call has reused its key")
    if isinstance(row, Completed) and not row.is_success and find_summary(store, target):
        return RetryVerdict(id, error="it is debounced, batched or unique, so it may be shared")
    while isinstance(row, Completed) and not row.is_success and row.rerun_as is not None:
        row = store.invocations.get(target := row.rerun_as)
    latest = format_invocation_id(target)
    if row is None or (isinstance(row, Completed) and not _can_be_used(row)):
        return RetryVerdict(id, error="it has expired, or its journal has")
    is_stopped = has_been_stopped(store, target) or is_cancelling(store, target)
    if is_stopped and not _has_missed_deadline(row):
        return RetryVerdict(id, error="it was cancelled or killed")
    if latest in options.caller_path:
        return RetryVerdict(id, error="it is waiting for its own caller")
    if latest in options.resumed_ids and not isinstance(row, Completed):
        return RetryVerdict(id, skip="compensating")
    return await _retry(context, latest, options)


def _is_replacement(id: str, row: Invocation, caller: WaitingCaller) -> bool:
    """Returns whether somebody else created ``row`` after ``caller`` had stopped waiting for it."""
    if row.spec.created_at_ms <= caller.waited_until_ms.get(id, row.spec.created_at_ms):
        return False
    starter = row.spec.source.caller_lineage()
    return starter is None or format_invocation_id(starter.origin) not in caller.ids


def _has_missed_deadline(row: Invocation) -> bool:
    """Returns whether a run was ended by its deadline, which says nothing against the work."""
    if not isinstance(row, Completed) or row.outcome == InvocationOutcome.KILLED:
        return False
    cancellation = row.progress.cancellation
    return cancellation is not None and cancellation.reason == CancelReason.DEADLINE


def _can_be_used(callee: Completed) -> bool:
    return callee.is_success or callee.progress.journal_length > 0


async def _retry(context: Context, id: str, options: RetryOptions) -> RetryVerdict:
    target = parse_invocation(id)
    store = context.gateway.store(partition_key_of(target))
    if (row := store.invocations.get(target)) is None:
        raise NotFound(f"there is no invocation {id}")
    origin_id = format_invocation_id(origin_of(target, row.spec))
    verdict = RetryVerdict(id, row.spec.target.text(), origin_id)
    if (state := _state_of(row)) != "failed" or not isinstance(row, Completed):
        return replace(verdict, skip=decide(Facts(state=state)).skip)
    if _is_held_for_client(row):
        return replace(verdict, skip="not_retained")
    if has_newer_rerun(store, target, row):
        owes_cleanup = read_saga(store, target, row).state != "done"
        return replace(verdict, skip="overtaken" if owes_cleanup else "retried")
    if options.resumes:
        return await _resume(context, target, row, verdict, options)
    repeated: dict[HandlerCall, Repetition]
    if options.caller_path:  # It is wanted, whatever its other callers have done.
        facts, repeated, sagas = _read_own_facts(context, target, row), {}, list[Cleanup]()
        facts = replace(facts, is_cancelled=facts.is_cancelled and not _has_missed_deadline(row))
    else:
        facts, repeated, sagas = await _read_facts(context, target, row, options)
    if id in options.wanted_ids:
        facts = replace(facts, is_cleanup_only=False)
    verdict.caller_ids = combine([*repeated.values()]).caller_ids
    if (skip := decide(facts, options.include).skip) not in (None, "cancelled", "caller_skipped"):
        verdict = replace(verdict, skip=skip, reason=explain_skip(facts, skip))
        return _with_owed_cleanup(
            verdict, read_saga(store, target, row).state, facts.may_be_repeated
        )
    point = find_point(context, target, row) if options.from_failure else None
    if point is not None and repeated:  # A continued batch couldn't leave out these inputs.
        return replace(
            verdict, skip=decide(Facts(repetition=combine([*repeated.values()]).state)).skip
        )
    if isinstance(point, Obstacle):
        verdict.skip, verdict.refusal = point
        return _with_owed_cleanup(verdict, read_saga(store, target, row).state)
    # These facts are expensive, so they come last.
    found = await _survey_repeated(context, target, row, point)
    facts = await _add_expired_calls(facts, context, target, row, point, options)
    verdict = _judge(context, target, row, verdict, facts, found, sagas, options)
    if verdict.skip is not None:
        return verdict
    if point is not None:
        return await continue_tree(context, target, row, point, verdict, options, submit)
    input = _input_without(store, target, [each.span for each in repeated if each.span])
    return await _start(
        context, Retry(target, row, options.deployment, input=input), verdict, options
    )


def _is_held_for_client(row: Completed) -> bool:
    """Returns whether only the result is retained, for a client that may have missed it."""
    is_brief = row.spec.completion_retention_ms <= ROUTE_RESULT_RETENTION_MS
    return is_brief and not row.progress.journal_length


async def _start(
    context: Context, retry: Retry, verdict: RetryVerdict, options: RetryOptions
) -> RetryVerdict:
    """Starts a retry or, in a dry run, only checks it."""
    verdict = replace(verdict, risks=(*verdict.risks, *find_own_risks(retry.row.spec)))
    if options.dry_run:
        await prepare_retry(context, retry)
        return verdict
    return with_run(verdict, await start_retry(context, retry))


async def _survey_repeated(
    context: Context, target: InvocationId, row: Completed, point: FailurePoint | None
) -> Survey:
    """Surveys the work that runs again. When continuing, that is at most a saga's block."""
    id, store = format_invocation_id(target), context.gateway.store(partition_key_of(target))
    if point is None:
        return await survey(context, id)
    if not point.restarts_saga and read_saga(store, target, row).state == "done":
        return Survey()
    calls = calls_in([entry for _, entry in store.journal.scan(target)])
    kept = {format_invocation_id(each.callee) for each in calls if each.index < point.cut}
    return await survey(context, id, kept, cut=point.cut)


async def _add_expired_calls(
    facts: Facts,
    context: Context,
    target: InvocationId,
    row: Completed,
    point: FailurePoint | None,
    options: RetryOptions,
) -> Facts:
    if point is not None and not point.restarts_saga:
        return facts
    cut = 1 if point is None else point.cut
    expired = await find_expired_calls(context, target, row, cut, retries_children=point is None)
    handlers = {
        f"{each.partition('/')[0]}/{each.rpartition('/')[2]}" for each in expired.compensated
    }
    may_hide = may_hide_unique_calls(handlers, options.saga_handlers)
    return replace(
        facts,
        has_expired_calls=bool(may_hide or expired.workflows_and_keyed or expired.ordinary),
        has_stranded_child=bool(expired.stranded) and "handled" not in options.include,
    )


def _judge(
    context: Context,
    target: InvocationId,
    row: Completed,
    verdict: RetryVerdict,
    facts: Facts,
    found: Survey,
    sagas: list[Cleanup],
    options: RetryOptions,
) -> RetryVerdict:
    """Adds the decision about an invocation that is still wanted to its verdict."""
    id, store = verdict.id, context.gateway.store(partition_key_of(target))
    verdict.due = found.due = found.due or sagas
    may_hide_success = evidence.may_hide_newer_calls(context, target, row)
    facts = replace(
        _add_survey(facts, context, found, options),
        has_step_in_doubt=found.has_step_in_doubt and options.from_failure,
        has_newer_calls=may_hide_success or has_newer_success(store, target, row.spec),
        is_caller_skipped=facts.is_caller_skipped or id in options.orphan_ids,
    )
    decision = decide(facts, options.include)
    if options.dry_run and decision.skip == "compensating" and verdict.due:
        if verdict.due == sagas:
            return replace(verdict, skip="repeated")
        decision = decide(replace(facts, cleanup="done"), options.include)
    if options.dry_run and verdict.due:
        decision = replace(decision, warnings=(*decision.warnings, "compensates"))
    verdict.skip, verdict.warnings = decision.skip, decision.warnings
    if decision.skip in ("saga_succeeded", "unverified") and not options.from_failure:
        point = find_point(context, target, row)
        can_continue = isinstance(point, FailurePoint) and not point.restarts_saga
        facts = replace(facts, can_continue=can_continue)
    verdict.reason = explain_skip(facts, decision.skip)
    verdict.risks += tuple(Risk(*each) for each in list_overridden(facts))
    if (
        decision.skip == "cancelled"
        and id in options.wanted_ids
        and has_been_stopped(store, target)
    ):
        verdict.skip = "cleaned_up"  # It no longer counts as failed, so no option would include it.
    return verdict


async def _resume(
    context: Context,
    target: InvocationId,
    row: Completed,
    verdict: RetryVerdict,
    options: RetryOptions,
) -> RetryVerdict:
    """Reruns an invocation from its failed compensation, if that is safe to repeat."""
    store = context.gateway.store(partition_key_of(target))
    saga = read_saga(store, target, row)
    is_safe = saga.state == "resumable"
    if is_safe and options.from_failure:  # The compensation itself must not start over either.
        journal = [entry for _, entry in store.journal.scan(target)]
        find_cut(journal, saga.entry)  # refuses a block that an outer saga has compensated
        if any(each.entry > saga.entry for each in read_operations(journal)):
            # A key depends on a step's position, which changes once the first one succeeds.
            raise Unprocessable(_SEVERAL_COMPENSATIONS)
        calls = (*filter(None, [saga.call]),)
        steps = () if calls else (saga.entry,)
        point = FailurePoint(saga.entry + 1, calls, compensation=saga.entry, steps=steps)
        options = replace(options, resumes=False)
        return await continue_tree(context, target, row, point, verdict, options, submit)
    if saga.call is not None:
        call_id = format_invocation_id(saga.call)
        call, found = await read_work(context, call_id), await survey(context, call_id)
        facts = _add_survey(Facts(), context, found, options)
        is_pending = call.state == "failed" and call.has_full_journal and not call.rerun_id
        is_safe = is_pending and decide(facts).skip is None
    if not is_safe:
        return replace(verdict, skip="compensation_failed")
    return await _start(
        context, Retry(target, row, options.deployment, saga.entry), verdict, options
    )


def _add_survey(facts: Facts, context: Context, work: Survey, options: RetryOptions) -> Facts:
    """Adds the facts about the work that a retry would repeat."""
    # A saga that has resumed under its own ID looks like any other running call.
    is_resuming = work.cleanup == "done" and not work.unfinished.isdisjoint(options.resumed_ids)
    return replace(
        facts,
        has_started_step=work.has_started_step,
        may_hide_step=work.has_gaps and options.uses_at_most_once,
        has_succeeded_saga=work.has_succeeded_saga,
        may_hide_saga=may_hide_saga(work, options.saga_handlers, context.registry.catalogue),
        cleanup="running" if is_resuming else work.cleanup,
    )


def _with_owed_cleanup(
    verdict: RetryVerdict, saga: SagaState, may_be_repeated: bool = False
) -> RetryVerdict:
    """Adds the compensations that a skipped invocation owes, even though it isn't retried."""
    if saga != "done" and (may_be_repeated or verdict.skip in ("repeated", "overtaken")):
        return replace(verdict, skip="overtaken", reason="")
    if saga == "resumable":
        verdict.due = [Cleanup(verdict.id, verdict.origin_id, is_saga=True)]
    # If it is left to its caller, that caller's verdict covers the compensations.
    if saga != "done" and verdict.skip != "left_to_caller":
        verdict.warnings = ("only_compensates",) if verdict.due else ("uncompensated",)
    return verdict


def _state_of(row: Invocation) -> Literal["failed", "unfinished", "succeeded", "retried"]:
    if not isinstance(row, Completed):
        return "unfinished"
    if row.is_success:
        return "succeeded"
    return "failed" if row.rerun_as is None else "retried"


async def _read_facts(
    context: Context, target: InvocationId, row: Completed, options: RetryOptions
) -> tuple[Facts, dict[HandlerCall, Repetition], list[Cleanup]]:
    """Examines an invocation and its callers, and returns ``(facts, repeated, sagas)``.

    ``repeated`` holds the calls that are left to their callers. Those are either all calls or none,
    unless individual inputs can be removed from a batch. ``sagas`` lists the callers to resume if
    the invocation is a compensation.
    """
    store, spec = context.gateway.store(partition_key_of(target)), row.spec
    id, original = find_original(store, target, row)
    calls, is_complete = calls_of(context, id, original)
    summary, is_stopped = find_summary(store, id), has_been_stopped(store, target)
    is_cancelled = _is_cancelled(row)
    if is_cancelled and "cancelled" not in options.include:
        is_stopped = False  # It was selected as a failure, so its cancelled callers weren't.
    # Calls can be separated only while each has its own part of the input.
    is_divisible = (
        summary is not None
        and summary.accepted_lsn == original.spec.accepted_lsn
        and any(call.span for call in calls)
    )
    found = {
        call: await find_repetition(
            context,
            call,
            original,
            is_stopped,
            from_failure=options.from_failure and not call.is_awaited,
        )
        for call in calls
    }
    repeated = {call: each for call, each in found.items() if each.state != "never"}
    is_repeated = is_complete and len(repeated) == len(calls)
    handled = sum(each.is_handled for each in found.values())
    was_awaited = spec.prefix is not None and spec.prefix.was_awaited
    starter = await _examine_starter(context, id, row) if was_awaited else NEVER
    others = [each for call, each in found.items() if not (each.is_handled or call in repeated)]
    is_caller_missing = any(each.is_missing for each in (*found.values(), starter))
    # A missing caller may be the only one that the invocation had.
    may_be_complete = is_complete or (is_caller_missing and summary is None)
    is_unwanted = (may_be_complete or starter.is_handled) and not others
    # Unless all of its calls can be left to their callers, it is retried whatever those have done.
    unverified = [
        each for each in found.values() if each.is_unverified and (is_complete or is_divisible)
    ]
    is_cut_off = has_lost_callers(context, id, original)
    facts = replace(
        _read_own_facts(context, target, row),
        is_caller_missing=is_caller_missing,
        has_lost_caller=is_cut_off or any(not each.is_handled for each in unverified),
        may_be_repeated=is_cut_off or bool(unverified),
        repetition=combine([*repeated.values()]).state if is_repeated else "never",
        handled=("all" if is_unwanted else "some") if handled or starter.is_handled else "none",
        is_cleanup_only=await _is_cleanup_only(context, id, original),
        is_caller_skipped=is_complete and {each.is_called_off for each in others} == {True},
        is_overtaken=await _is_overtaken(context, target, row),
    )
    sagas = [each.saga for each in found.values() if each.saga is not None]
    return facts, repeated if is_repeated or is_divisible else {}, sagas


def _read_own_facts(context: Context, target: InvocationId, row: Completed) -> Facts:
    """Returns the facts that don't depend on an invocation's callers."""
    store = context.gateway.store(partition_key_of(target))
    is_workflow = row.spec.target.kind == HandlerKind.WORKFLOW_RUN
    return Facts(
        is_key_reused=is_workflow and workflow_uses.is_superseded(store, target, row.spec),
        has_outlived_workflow=evidence.has_outlived_workflow(context, target, row),
        is_superseded=is_superseded(store, target, row.spec),
        is_cancelled=_is_cancelled(row),
    )


def _is_cancelled(row: Completed) -> bool:
    """Returns whether a run received a cancellation, or retained one, and wasn't then killed."""
    if row.outcome == InvocationOutcome.KILLED:
        return False
    if row.progress.cancellation is not None:
        return True
    return row.spec.run is not None and bool(row.spec.run.earlier_cancels)


async def _is_overtaken(context: Context, target: InvocationId, row: Completed) -> bool:
    """Returns whether a compensation, or a rerun of one, could undo its caller's newer work."""
    id = origin_of(target, row.spec)
    if (origin := context.gateway.store(partition_key_of(id)).invocations.get(id)) is None:
        return False
    for call in calls_of(context, id, origin)[0]:
        if call.is_cleanup and (await find_repetition(context, call, origin, False)).is_overtaken:
            return True
    return False


async def _is_cleanup_only(context: Context, id: InvocationId, row: Invocation) -> bool:
    """Returns whether ``row`` is a resumed saga that may no longer be needed by anyone."""
    if row.spec.source.kind != SourceKind.RESTART:
        return False  # An interrupting rerun keeps its callers.
    if not is_cleanup_run(context.gateway.store(partition_key_of(id)), id, row):
        return False
    if row.spec.target.kind != HandlerKind.WORKFLOW_RUN:
        return True  # The original run is gone, and with it the link to any caller.
    # Reruns from earlier releases don't know whether they were awaited.
    return (await _examine_starter(context, id, row)).is_handled


async def _examine_starter(context: Context, id: InvocationId, row: Invocation) -> Repetition:
    """Finds out whether the handler that started a workflow has carried on, given its rerun."""
    if (caller := row.spec.source.lineage) is None:
        return NEVER
    call = HandlerCall(id, caller.origin, caller.accepted_lsn, is_awaited=True)
    return await find_repetition(context, call, row, is_stopped=False)


def _input_without(
    store: PartitionStore, target: InvocationId, spans: list[tuple[int, int]]
) -> bytes | None:
    """Returns a batch's JSON input array with the byte ranges in ``spans`` removed.

    Returns None if there is nothing to remove, or if the input is no longer stored.
    """
    entry = store.journal.get(target, index_suffix(0)) if spans else None
    if entry is None:
        return None
    array = pb.InputCommandMessage.FromString(entry.payload).value.content
    parts, position = [], len(b"[")
    for start, end in sorted(spans):
        if start < end:
            parts.append(array[position:start])
            position = end
    parts.append(array[position : -len(b"]")])
    return b"[" + b",".join(filter(None, (part.strip(b",") for part in parts))) + b"]"
