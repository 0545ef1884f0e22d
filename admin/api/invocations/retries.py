"""Retries failed invocations from the start, without running any call twice.

When a failed caller is retried, it makes its calls again (see ``repeated_calls.py``). Retrying one
of the called invocations directly would run it a second time, so it is skipped.

An invocation can serve several calls, as a batch does. It is skipped only if all of those calls are
made again. If only some are, their inputs are removed from the batch, and the rest is rerun.

An invocation is also skipped if a retry could repeat an at-most-once step (``started_steps.py``).
"""

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.invocations.actions import rerun
from perdure.admin.api.invocations.repeated_calls import (
    NEVER,
    Repetition,
    calls_of,
    combine,
    find_repetition,
    has_been_stopped,
)
from perdure.admin.api.invocations.started_steps import find_started_step
from perdure.core.ids import InvocationId, partition_key_of
from perdure.engine.invocations import workflow_uses
from perdure.engine.invocations.shared_calls import find_summary, is_superseded
from perdure.engine.tables.calls import HandlerCall
from perdure.engine.tables.invocations import Completed, HandlerKind
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb

_RETRIED_BEFORE = "it has been retried before"


class Retry(msgspec.Struct, frozen=True):
    """The outcome of a retry: either a new run, or the reason for skipping it."""

    target: InvocationId
    run: InvocationId | None = None
    skip_reason: str = ""
    # Callers that still have to be retried, because they are expected to repeat their calls.
    caller_ids: tuple[str, ...] = ()
    # True if a person has to decide whether to rerun the invocation.
    needs_review: bool = False


async def retry(context: Context, target: InvocationId, deployment: str) -> Retry:
    """Reruns a failed invocation from the start, or returns the reason for skipping it.

    Raises:
        PerdureError: ``rerun`` failed, or a caller's partition can't be read.
    """
    store = context.gateway.store(partition_key_of(target))
    row = store.invocations.get(target)
    input, caller_ids = None, tuple[str, ...]()
    if row is not None:
        if not isinstance(row, Completed):
            return Retry(target, skip_reason="it has not completed")
        if row.is_success:
            return Retry(target, skip_reason="it has succeeded")
        if row.rerun_as is not None:
            return Retry(target, skip_reason=_RETRIED_BEFORE)
        repeated, is_all = await _find_repeated_calls(context, target, row)
        caller_ids = combine([*repeated.values()]).caller_ids
        if is_all and caller_ids:
            reason = "retrying its caller repeats the call, so the caller has to be retried"
            return Retry(target, None, reason, caller_ids)
        if is_all:
            return Retry(target, skip_reason="a rerun of its caller has repeated the call")
        is_workflow = row.spec.target.kind == HandlerKind.WORKFLOW_RUN
        if is_workflow and workflow_uses.is_superseded(store, target, row.spec):
            return Retry(target, skip_reason="its key has been used again")
        if is_superseded(store, target, row.spec):
            return Retry(target, skip_reason="a newer call with its unique key has replaced it")
        if (started := await find_started_step(context, target)) is not None:
            subject = "it" if started == target else "a call that it would repeat"
            reason = f"{subject} has started an at-most-once step: check the outcome, then rerun it"
            return Retry(target, skip_reason=reason, needs_review=True)
        input = _input_without(store, target, [each.span for each in repeated if each.span])
    run = await rerun(context, target, 0, deployment, is_retry=True, input=input)
    return Retry(target, run, "" if run else _RETRIED_BEFORE, caller_ids)


async def _find_repeated_calls(
    context: Context, target: InvocationId, row: Completed
) -> tuple[dict[HandlerCall, Repetition], bool]:
    """Finds the calls to ``target`` that a retry of their caller will repeat, or has repeated.

    Returns ``(repeated, is_all)``. ``is_all`` is true if every call is repeated, in which case
    ``target`` needs no retry.

    Otherwise, ``repeated`` holds the calls whose inputs should be left out of the retry. It is
    empty unless ``target`` is a batch from which individual inputs can be removed.
    """
    store = context.gateway.store(partition_key_of(target))
    calls, is_all = calls_of(context, target, row)
    summary, is_stopped = find_summary(store, target), has_been_stopped(store, target)
    # Calls can be separated only while each has its own part of the input.
    is_divisible = (
        summary is not None
        and summary.accepted_lsn == row.spec.accepted_lsn
        and any(call.span for call in calls)
    )
    repeated: dict[HandlerCall, Repetition] = {}
    for call in calls if is_all or is_divisible else ():
        repetition = await find_repetition(context, call, row, is_stopped)
        if repetition != NEVER:
            repeated[call] = repetition
        elif is_divisible:
            is_all = False
        else:
            return {}, False
    return repeated, is_all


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
