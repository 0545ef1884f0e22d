"""Endpoints that count unresolved failures by error, and a service's invocations by handler.

Both count the first page of an invocation list. The counts therefore agree with the lists that they
link to, respect the caller's restrictions, and include nodes that run an older release.
"""

from collections.abc import Iterable
from functools import partial

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count, Given, Time, given
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.invocations.filters import HANDLER, SERVICE, UNRESOLVED
from perdure.admin.api.invocations.invocation_json import Invocation, Invocations
from perdure.admin.api.invocations.listing import list_invocations, read_by_id
from perdure.admin.api.invocations.unresolved import group_of, message_of, task_of
from perdure.admin.error_patterns import beginning_of, mask
from perdure.core.ids import parse_invocation_id
from perdure.core.limits import OVERVIEW_ROWS_MAX, OVERVIEW_SHARED_MS
from perdure.node.access.caller import Caller
from perdure.node.access.permissions import Permission

# How many invocations are counted, and how many are examined to find them. Failures have the lower
# caps because they accumulate, and the cost of a page mustn't grow with the stored invocations.
_FAILURE_CAPS = {"limit": "100", "scan": "256"}
_IN_FLIGHT_CAPS = {"limit": "500", "scan": str(OVERVIEW_ROWS_MAX)}
_STATES = {
    "running": {"status": "running"},
    "queued": {"status": "pending,ready"},
    "failing": {"status": "backing-off"},
    "paused": {"status": "paused"},
    "failed": {"result": UNRESOLVED},
}
ROUTES = Routes("reading")


class SimilarFailures(msgspec.Struct, kw_only=True):
    """Unresolved failures of one handler or Django task that have the same cause.

    `filter` selects that handler's failures with that cause, in a list or a job. `example` is the
    ID of the newest invocation, and `text` is its error. `has_other_messages` is true if the errors
    differ in more than their numbers and IDs.
    """

    service: str
    handler: str
    task: Given[str] = UNSET
    text: str
    example: str
    last_at: Time
    filter: dict[str, str]
    count: Count = 0
    has_other_messages: bool = False


class FailedGroup(SimilarFailures, kw_only=True):
    """Failed requests of one handler or Django task that have the same cause.

    `calls` groups the failed calls that they have awaited, directly or indirectly. These continue
    along with their callers, and aren't included in `count`.
    """

    calls: list[SimilarFailures] = msgspec.field(default_factory=list[SimilarFailures])


class FailedGroups(msgspec.Struct, kw_only=True):
    """The newest unresolved failures, with the largest group first.

    If `is_complete` is false, the counts are lower bounds, and there may be other groups.
    """

    groups: list[FailedGroup]
    is_complete: bool


class HandlerActivity(msgspec.Struct, kw_only=True):
    """The number of invocations of one handler or Django task, by state."""

    service: str
    handler: str
    task: Given[str] = UNSET
    counts: dict[str, Count]


class ActivityState(msgspec.Struct, kw_only=True):
    """A state and its list filter. If `is_complete` is false, its counts are lower bounds."""

    name: str
    filter: dict[str, str]
    is_complete: bool


class CurrentActivity(msgspec.Struct, kw_only=True):
    """What handlers are doing. Those for which nothing was counted are omitted."""

    states: list[ActivityState]
    handlers: list[HandlerActivity]


@ROUTES.add("GET", "/perdure/overview/failed", permission=Permission.LOOK, is_filtered=True)
async def get_failed_groups(context: Context, request: Request) -> FailedGroups:
    """Group the newest failures and missed deadlines that haven't been retried, by error."""
    name = f"failed {_restrictions(request.caller)}"
    collect = partial(_group_failures, context, request.caller)
    return await context.shared.get(name, OVERVIEW_SHARED_MS / 1000, collect)


@ROUTES.add(
    "GET",
    "/perdure/overview/handlers",
    permission=Permission.LOOK,
    is_filtered=True,
    query=(SERVICE, HANDLER),
)
async def get_handler_activity(context: Context, request: Request) -> CurrentActivity:
    """Count running, queued, failing, paused and failed invocations by handler or Django task."""
    query = {each.name: value for each in (SERVICE, HANDLER) if (value := request.get(each))}
    name = f"handlers {query} {_restrictions(request.caller)}"
    collect = partial(_count_by_handler, context, request.caller, query)
    return await context.shared.get(name, OVERVIEW_SHARED_MS / 1000, collect)


def _restrictions(caller: Caller) -> object:
    return None if limited_viewer(caller) is None else caller.grants


async def _group_failures(context: Context, caller: Caller) -> FailedGroups:
    page = await _read_newest(context, caller, _STATES["failed"])
    failures = {row.id: row for row in page.invocations}
    # A call is newer than its caller, so a full page may have room for the call alone.
    unlisted = {id for row in page.invocations for id in row.left_to or () if id not in failures}
    failures |= await _read_failed(context, caller, unlisted)
    by_request: dict[str, list[Invocation]] = {}
    for row in failures.values():
        by_request.setdefault(_find_request(row, failures).id, []).append(row)
    groups: list[FailedGroup] = []
    for requests in _by_error(failures[id] for id in by_request):
        calls = (call for row in requests for call in by_request[row.id] if call is not row)
        fields = msgspec.structs.asdict(_summarize(requests))
        groups.append(FailedGroup(**fields, calls=[*map(_summarize, _by_error(calls))]))
    return FailedGroups(groups=groups, is_complete=_is_complete(page))


async def _read_failed(context: Context, caller: Caller, ids: set[str]) -> dict[str, Invocation]:
    """Looks up those of some callers that have failed or missed their deadline."""
    wanted = [*map(parse_invocation_id, sorted(ids)[:OVERVIEW_ROWS_MAX])]
    found, _ = await read_by_id(context, wanted, limited_viewer(caller))
    rows = (msgspec.convert(each, Invocation) for each in found.values())
    return {
        row.id: row
        for row in rows
        if row.result and (row.result.outcome == "failed" or row.cancel_reason == "deadline")
    }


def _find_request(row: Invocation, failures: dict[str, Invocation]) -> Invocation:
    """Returns the failed caller that a call has to continue with, or else ``row`` itself."""
    seen = {row.id}  # Calls that share a unique key can form a cycle.
    request = row
    while request.left_to:
        # The direct caller comes first, because it may have been sent by the others.
        ids = (request.invoked_by_id or "", *request.left_to)
        if (above := next((failures[id] for id in ids if id in failures), None)) is None:
            break
        if above.id in seen:
            return row
        seen.add(above.id)
        request = above
    return request


def _by_error(rows: Iterable[Invocation]) -> list[list[Invocation]]:
    """Groups failures by handler and cause, with the largest group first."""
    groups: dict[str, list[Invocation]] = {}
    for row in sorted(rows, key=lambda each: each.created_at, reverse=True):
        groups.setdefault(group_of(row), []).append(row)
    return sorted(groups.values(), key=len, reverse=True)


def _summarize(rows: list[Invocation]) -> SimilarFailures:
    newest, task = rows[0], task_of(rows[0])
    # A retry skips cancelled invocations unless its filter asks for them.
    result = "cancelled" if newest.cancel_reason == "deadline" else "failed"
    target = {"service": newest.service} | ({"key": task} if task else {})
    return SimilarFailures(
        service=newest.service,
        handler=newest.handler,
        task=given(task),
        text=beginning_of(message_of(newest)),
        example=newest.id,
        last_at=max(row.modified_at for row in rows),
        filter=target | {"result": result, "error": group_of(newest)},
        count=len(rows),
        has_other_messages=len({mask(beginning_of(message_of(row))) for row in rows}) > 1,
    )


async def _count_by_handler(
    context: Context, caller: Caller, query: dict[str, str]
) -> CurrentActivity:
    states: list[ActivityState] = []
    handlers: dict[tuple[str, str, str], dict[str, int]] = {}
    for name, criteria in _STATES.items():
        page = await _read_newest(context, caller, query | criteria)
        states.append(ActivityState(name=name, filter=criteria, is_complete=_is_complete(page)))
        for row in page.invocations:
            counts = handlers.setdefault((row.service, row.handler, task_of(row) or ""), {})
            counts[name] = counts.get(name, 0) + 1
    rows = [
        HandlerActivity(service=service, handler=handler, task=task or UNSET, counts=counts)
        for (service, handler, task), counts in sorted(handlers.items())
    ]
    return CurrentActivity(states=states, handlers=rows)


async def _read_newest(context: Context, caller: Caller, criteria: dict[str, str]) -> Invocations:
    caps = _FAILURE_CAPS if "result" in criteria else _IN_FLIGHT_CAPS
    request = Request(
        method="GET",
        version=0,
        parameters={},
        query=criteria | caps | {"order": "newest", "partial": "true", "brief": "true"},
        content_type=None,
        body=b"",
        caller=caller,
    )
    response = await list_invocations(context, request)
    return msgspec.json.decode(response.body, type=Invocations)


def _is_complete(page: Invocations) -> bool:
    return not page.cursor and not page.missing
