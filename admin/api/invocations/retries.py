"""Retries failed invocations from the start, each of them at most once."""

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.http.parameters import parse_time
from perdure.admin.api.invocations.actions import rerun
from perdure.admin.api.invocations.invocation_json import Invocation, Outcome
from perdure.admin.api.invocations.listing import read_by_id
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    parse_invocation_id,
    partition_key_of,
)
from perdure.engine.tables.invocations import FROM_SERVICES, Completed


async def retry(context: Context, target: InvocationId, deployment: str) -> InvocationId | str:
    """Starts a failed invocation again. Returns the new run's id, or the reason to skip it.

    Raises:
        PerdureError: as for ``rerun``.
    """
    row = context.gateway.store(partition_key_of(target)).invocations.get(target)
    if row is not None and not isinstance(row, Completed):
        return "it has not completed"
    if row is not None and row.is_success:
        return "it has succeeded"
    if row is not None and row.rerun_as is None and await _has_failed_caller(context, row):
        return "its caller has failed too, or has already been rerun"
    fresh = await rerun(context, target, 0, deployment, is_retry=True)
    return "it has been retried before" if fresh is None else fresh


async def _has_failed_caller(context: Context, row: Completed) -> bool:
    """Returns whether a direct or indirect caller has failed, or is a workflow that was rerun."""
    source, created_at_ms = row.spec.source, row.spec.created_at_ms
    caller = source.invocation if source.kind in FROM_SERVICES else None
    seen: set[InvocationId] = set()  # ids that follow from keys may be used again
    while caller is not None and caller not in seen:
        seen.add(caller)
        rows, unread = await read_by_id(context, [caller], None)
        if unread:
            raise PartitionUnavailable("the partition of its caller can't be read at the moment")
        caller_row = rows.get(format_invocation_id(caller))
        if caller_row is None:
            return False
        shown = (
            caller_row
            if isinstance(caller_row, Invocation)
            else msgspec.convert(caller_row, Invocation)
        )
        if isinstance(shown.result, Outcome) and shown.result.kind != "success":
            return True
        if shown.invoked_by == "restart_as_new":
            return parse_time(shown.created_at) > created_at_ms
        is_called = shown.invoked_by == "service" and isinstance(shown.invoked_by_id, str)
        caller = parse_invocation_id(str(shown.invoked_by_id)) if is_called else None
    return False
