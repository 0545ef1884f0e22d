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

from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.operations.actions import LATEST, check_retry, choose, rerun
from perdure.admin.api.operations.retry_decision import (
    Facts,
    Includable,
    SkipCode,
    WarningCode,
    decide,
)
from perdure.admin.api.operations.retry_forwarding import by_partition, post_to_leader
from perdure.admin.api.operations.retry_order import has_newer_success
from perdure.admin.api.rerun_safety.compensations import (
    Cleanup,
    SagaState,
    is_cleanup_run,
    read_saga,
)
from perdure.admin.api.rerun_safety.descendants import Survey, read_work, survey
from perdure.admin.api.rerun_safety.repeated_calls import (
    Repetition,
    calls_of,
    combine,
    find_original,
    find_repetition,
    has_been_stopped,
    has_newer_rerun,
)
from perdure.admin.api.rerun_safety.unreported_sagas import SagaHandlers, may_hide_saga
from perdure.core.errors import NotFound, PerdureError
from perdure.core.ids import InvocationId, PartitionId, format_invocation_id, partition_key_of
from perdure.core.limits import BATCH_INVOCATIONS_MAX
from perdure.engine.commands.apply_version import SAGA_HANDLERS
from perdure.engine.invocations import workflow_uses
from perdure.engine.invocations.shared_calls import find_summary, is_superseded
from perdure.engine.tables.calls import HandlerCall
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Invocation,
    InvocationOutcome,
    SourceKind,
    origin_of,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.access.permissions import Permission
from perdure.proto import service_pb2 as pb

_PATH = "/internal/retries"
ROUTES = Routes("invocations")


class RetryOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How to retry invocations.

    With `resumes`, each one is rerun from its failed compensation instead of from the start.
    `wanted_ids` lists such reruns that are known to need a retry afterwards, and `orphan_ids` the
    invocations whose callers will be skipped.
    """

    deployment: str = LATEST
    include: tuple[Includable, ...] = ()
    dry_run: bool = False
    resumes: bool = False
    wanted_ids: tuple[str, ...] = ()
    orphan_ids: tuple[str, ...] = ()
    uses_at_most_once: bool = True
    saga_handlers: SagaHandlers = SagaHandlers()


class RetryRound(msgspec.Struct):
    """Invocations that can be retried concurrently."""

    invocation_ids: Annotated[list[str], msgspec.Meta(max_length=BATCH_INVOCATIONS_MAX)]
    options: RetryOptions


class RetryVerdict(msgspec.Struct, omit_defaults=True):
    """What became of an invocation: a new run, a skip or an error. A dry run starts no new run.

    - `caller_ids` lists the callers that still have to be retried, so that they repeat their calls.
    - `due` lists the failed compensations that have to be repeated.
    - `refusal` says why one of them couldn't be started.
    """

    id: str
    target: str = ""
    origin_id: str = ""
    run_id: str = ""
    skip: SkipCode | None = None
    error: str = ""
    warnings: tuple[WarningCode, ...] = ()
    caller_ids: tuple[str, ...] = ()
    due: list[Cleanup] = []
    refusal: str = ""

    def explain(self, reason: str) -> str:
        """Adds the refusal, if there was one, to the general reason for a skip."""
        return f"{reason}. The saga wasn't resumed: {self.refusal}" if self.refusal else reason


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
            return await _retry(context, id, options)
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


async def _retry(context: Context, id: str, options: RetryOptions) -> RetryVerdict:
    target = parse_invocation(id)
    store = context.gateway.store(partition_key_of(target))
    if (row := store.invocations.get(target)) is None:
        raise NotFound(f"there is no invocation {id}")
    origin_id = format_invocation_id(origin_of(target, row.spec))
    verdict = RetryVerdict(id, row.spec.target.text(), origin_id)
    if (state := _state_of(row)) != "failed" or not isinstance(row, Completed):
        return replace(verdict, skip=decide(Facts(state=state)).skip)
    if has_newer_rerun(store, target, row):
        owes_cleanup = read_saga(store, target, row).state != "done"
        return replace(verdict, skip="overtaken" if owes_cleanup else "retried")
    if options.resumes:
        return await _resume(context, target, row, verdict, options)
    facts, repeated, sagas = await _read_facts(context, target, row, options)
    if id in options.wanted_ids:
        facts = replace(facts, is_cleanup_only=False)
    verdict.caller_ids = combine([*repeated.values()]).caller_ids
    if (skip := decide(facts, options.include).skip) not in (None, "cancelled", "caller_skipped"):
        return _with_owed_cleanup(replace(verdict, skip=skip), read_saga(store, target, row).state)
    # These facts are expensive, so they come last.
    found = await survey(context, id)
    verdict.due = found.due = found.due or sagas
    facts = replace(
        _add_survey(facts, context, store, found, options),
        has_newer_calls=has_newer_success(store, target, row.spec),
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
    if (
        decision.skip == "cancelled"
        and id in options.wanted_ids
        and has_been_stopped(store, target)
    ):
        verdict.skip = "cleaned_up"  # It no longer counts as failed, so no option would include it.
    if decision.skip is not None:
        return verdict
    if options.dry_run:
        await check_retry(context, target, row, options.deployment)
        return verdict
    input = _input_without(store, target, [each.span for each in repeated if each.span])
    run = await rerun(context, target, 0, options.deployment, is_retry=True, input=input)
    return _with_run(verdict, run)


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
    if saga.call is not None:
        call_id = format_invocation_id(saga.call)
        call, found = await read_work(context, call_id), await survey(context, call_id)
        facts = _add_survey(Facts(), context, store, found, options)
        is_pending = call.state == "failed" and call.has_full_journal and not call.rerun_id
        is_safe = is_pending and decide(facts).skip is None
    if not is_safe:
        return replace(verdict, skip="compensation_failed")
    if options.dry_run:
        return verdict
    run = await rerun(context, target, saga.entry, options.deployment, is_retry=True)
    return _with_run(verdict, run)


def _add_survey(
    facts: Facts, context: Context, store: PartitionStore, work: Survey, options: RetryOptions
) -> Facts:
    """Adds the facts about the work that a retry would repeat."""
    # Until the upgrade is complete, no handlers are recorded, and other nodes may lack the route.
    knows_handlers, catalogue = store.apply_version >= SAGA_HANDLERS, context.registry.catalogue
    return replace(
        facts,
        has_started_step=work.has_started_step,
        may_hide_step=work.has_gaps and options.uses_at_most_once,
        has_succeeded_saga=work.has_succeeded_saga,
        may_hide_saga=knows_handlers and may_hide_saga(work, options.saga_handlers, catalogue),
        cleanup=work.cleanup,
    )


def _with_owed_cleanup(verdict: RetryVerdict, saga: SagaState) -> RetryVerdict:
    """Adds the compensations that a skipped invocation owes, even though it isn't retried."""
    if saga != "done" and verdict.skip in ("repeated", "overtaken"):
        return replace(verdict, skip="overtaken")
    if saga == "resumable":
        verdict.due = [Cleanup(verdict.id, verdict.origin_id, is_saga=True)]
    # If it is left to its caller, that caller's verdict covers the compensations.
    if saga != "done" and verdict.skip != "left_to_caller":
        verdict.warnings = ("only_compensates",) if verdict.due else ("uncompensated",)
    return verdict


def _with_run(verdict: RetryVerdict, run: InvocationId | None) -> RetryVerdict:
    if run is None:  # Another request was faster.
        return replace(verdict, skip="retried", warnings=())
    return replace(verdict, run_id=format_invocation_id(run))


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
    found = {call: await find_repetition(context, call, original, is_stopped) for call in calls}
    repeated = {call: each for call, each in found.items() if each.state != "never"}
    is_repeated = is_complete and len(repeated) == len(calls)
    handled = sum(each.is_handled for each in found.values())
    was_awaited = spec.prefix is not None and spec.prefix.was_awaited
    is_handled_rerun = was_awaited and await _has_starter_carried_on(context, id, row)
    others = [each for call, each in found.items() if not (each.is_handled or call in repeated)]
    is_unwanted = (is_complete or is_handled_rerun) and not others
    is_workflow = spec.target.kind == HandlerKind.WORKFLOW_RUN
    facts = Facts(
        repetition=combine([*repeated.values()]).state if is_repeated else "never",
        handled=("all" if is_unwanted else "some") if handled or is_handled_rerun else "none",
        is_cleanup_only=await _is_cleanup_only(context, id, original),
        is_key_reused=is_workflow and workflow_uses.is_superseded(store, target, spec),
        is_superseded=is_superseded(store, target, spec),
        is_cancelled=is_cancelled,
        is_caller_skipped=is_complete and {each.is_called_off for each in others} == {True},
        is_overtaken=await _is_overtaken(context, target, row),
    )
    sagas = [each.saga for each in found.values() if each.saga is not None]
    return facts, repeated if is_repeated or is_divisible else {}, sagas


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
    return await _has_starter_carried_on(context, id, row)


async def _has_starter_carried_on(context: Context, id: InvocationId, row: Invocation) -> bool:
    """Returns whether the handler that started a workflow has carried on, given its rerun."""
    if (caller := row.spec.source.lineage) is None:
        return False
    call = HandlerCall(id, caller.origin, caller.accepted_lsn, is_awaited=True)
    return (await find_repetition(context, call, row, False)).is_handled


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
