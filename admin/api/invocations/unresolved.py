"""Decides which failures still need a retry, and which of them have the same cause.

A failure is *unresolved* if the invocation failed or missed its deadline, and neither a rerun of
its own nor one of its caller has repeated it. If the rerun fails too, it counts instead. An
archived call is also resolved if its callers have received the failure and carried on.
"""

import asyncio
import hashlib

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.invocations.invocation_json import Invocation
from perdure.admin.api.reruns.safety.repeated_calls import (
    NEVER,
    Repetition,
    calls_of,
    combine,
    find_original,
    find_repetition,
    has_been_stopped,
)
from perdure.admin.error_patterns import find_origin, find_step_origin, pattern_of
from perdure.core.django_tasks import task_name
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId, partition_key_of
from perdure.core.labels import DEADLINE_MESSAGE
from perdure.engine.tables import invocations

_CALLER_TIMEOUT_S = 1.0


def task_of(invocation: Invocation) -> str | None:
    """Returns the name of the Django task that an invocation runs, if any."""
    return task_name(invocation.service, invocation.key or None)


def message_of(invocation: Invocation) -> str:
    """Returns the error with which an invocation ended."""
    if invocation.cancel_reason == "deadline":  # SDKs word this in different ways
        return DEADLINE_MESSAGE
    return invocation.result.message or "" if invocation.result else ""


def group_of(invocation: Invocation) -> str:
    """Returns the ``error`` filter for the failures with the same handler, task and cause.

    This is a digest, because one error's text may be part of another's. It also spares a retry from
    selecting by handler, which would include failures that a caller has handled.
    """
    message, task = message_of(invocation), task_of(invocation)
    cause = find_origin(message) or find_step_origin(message)
    # A task is a single step, whose final error starts with its class and has no location.
    if cause is None and task and (name := message.partition(": ")[0]).isidentifier():
        cause = name
    is_late = invocation.cancel_reason == "deadline"
    parts = (invocation.service, invocation.handler, task, is_late, cause or pattern_of(message))
    return f"group:{hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:16]}"


class RepeatedCalls:
    """Finds the failed calls that a rerun of their caller has repeated. Create one per page."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_reachable = True

    async def examine(
        self, id: InvocationId, row: invocations.Invocation, shown: Invocation
    ) -> bool:
        """Returns whether all calls to a local invocation are known to have been repeated.

        For an archived invocation, it is enough that they were all handled.

        If they were awaited, and have yet to be repeated, this sets ``shown.left_to``.

        Once a caller is unreachable, the rest of the page counts as unresolved, so that an outage
        neither hides failures nor delays each row.
        """
        context = self._context
        store = context.gateway.store(partition_key_of(id))
        origin, original = find_original(store, id, row)
        calls, is_complete = calls_of(context, origin, original)
        if not is_complete or not self._is_reachable:
            return False
        is_stopped = has_been_stopped(store, id)
        is_handled = isinstance(row, invocations.Completed) and row.is_archived
        found: list[Repetition] = []
        try:
            async with asyncio.timeout(_CALLER_TIMEOUT_S):
                for call in calls:
                    found.append(await find_repetition(context, call, original, is_stopped))
                    is_handled &= found[-1].is_handled and not call.is_cleanup
                    if found[-1].state == NEVER.state and not is_handled:
                        return False
        except (PerdureError, TimeoutError):
            self._is_reachable = False
            return False
        if is_handled or any(each.state == NEVER.state for each in found):
            return is_handled
        callers = combine(found).caller_ids
        if callers and all(call.is_awaited for call in calls):
            shown.left_to = [*callers]
        # A rerun that has failed counts in its own right, whatever became of the original call.
        return origin == id and not callers
