"""Endpoints that count unresolved failures by error, and a service's invocations by handler.

Both count the rows of an invocation list. The counts therefore agree with the lists that they link
to and respect the caller's restrictions.
"""

from collections import Counter
from collections.abc import Iterable
from functools import partial

import msgspec
from msgspec import UNSET

from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.admin.api.dashboard.failure_counts import (
    Failure,
    FailureCount,
    HandlerName,
    combine,
    read_callers,
    read_newest,
    read_page,
    read_scan,
    restrictions_of,
)
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.json_types import Count, Given, Time, given
from perdure.admin.api.http.requests import Request
from perdure.admin.api.invocations.filters import HANDLER, SERVICE, UNRESOLVED
from perdure.admin.api.invocations.unresolved import task_of
from perdure.core.limits import OVERVIEW_ROWS_MAX, OVERVIEW_SHARED_MS

# Every failure may have a different error, so a response lists only this many groups, in addition
# to each handler's largest group and those with the newest failures.
_GROUPS_MAX = 200
# How many in-flight invocations are counted in each state, and how many are examined to find them.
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


class UncheckedHandler(msgspec.Struct, kw_only=True):
    """A handler or Django task that has failed in the last 30 days, but has no counted failures.

    Its failures may have been resolved or have expired. `filter` lists those that remain. An entry
    with empty names stands for the handlers that have no statistics of their own.
    """

    service: str
    handler: str
    task: Given[str] = UNSET
    filter: dict[str, str]


class FailedGroups(msgspec.Struct, kw_only=True):
    """The newest 10,000 unresolved failures, with each handler's largest group first.

    If `is_complete` is false, the counts are lower bounds, and there may be other groups.

    - `counted_at` is when the failures beyond the newest 100 were counted, if there are any.
    - `is_counting` is true while they are being counted, so a newer result will soon be available.
    - `counted_since` is set if the count stopped at the invocations created at that time.
      `unchecked` then lists the other handlers that have failed.
    """

    groups: list[FailedGroup]
    is_complete: bool
    counted_at: Given[Time] = UNSET
    is_counting: bool = False
    counted_since: Given[Time] = UNSET
    unchecked: list[UncheckedHandler] = []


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
    scan = await read_scan(context, request.caller)
    # A finished scan replaces the cached result immediately.
    name = f"failed {restrictions_of(request.caller)} {scan.is_partial or scan.value.started_at}"
    collect = partial(_collect_failures, context, request.caller, scan.value)
    failed = await context.shared.get(name, OVERVIEW_SHARED_MS / 1000, collect)
    return msgspec.structs.replace(failed, is_counting=scan.is_stale and bool(failed.counted_at))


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
    name = f"handlers {query} {restrictions_of(request.caller)}"
    collect = partial(_count_by_handler, context, request.caller, query)
    return await context.shared.get(name, OVERVIEW_SHARED_MS / 1000, collect)


async def _collect_failures(context: Context, caller: Caller, scan: FailureCount) -> FailedGroups:
    newest = await read_newest(context, caller, {})
    count = combine(newest, scan)
    failures = count.failures | await read_callers(context, caller, newest.failures)
    groups, is_complete = _group(failures, {each.group for each in newest.failures.values()})
    counted = {each.name for each in failures.values()}
    return FailedGroups(
        groups=groups,
        is_complete=is_complete and count.is_complete,
        counted_at=count.started_at if newest.stopped_at else UNSET,
        counted_since=given(count.stopped_at),
        unchecked=[_unchecked(name) for name in count.failed_handlers if name not in counted],
    )


def _group(failures: dict[str, Failure], newest: set[str]) -> tuple[list[FailedGroup], bool]:
    """Returns the groups to show, and whether there are no others.

    Each handler's largest group comes first, so that one handler's errors can't hide another's.
    The groups in ``newest`` are never omitted.
    """
    requests: list[Failure] = []
    calls: dict[str, list[Failure]] = {}
    for failure in failures.values():
        if (request := _find_request(failure, failures)) is failure:
            requests.append(failure)
        else:
            calls.setdefault(request.group, []).append(failure)
    largest: dict[HandlerName, list[Failure]] = {}
    others = [
        rows for rows in _by_error(requests) if largest.setdefault(rows[0].name, rows) is not rows
    ]
    shown = [rows for n, rows in enumerate(others) if n < _GROUPS_MAX or rows[0].group in newest]
    groups = [
        FailedGroup(
            **msgspec.structs.asdict(_summarize(rows)),
            calls=[*map(_summarize, _by_error(calls.get(rows[0].group, ()))[:_GROUPS_MAX])],
        )
        for rows in (*largest.values(), *shown)
    ]
    return groups, len(shown) == len(others)


def _find_request(failure: Failure, failures: dict[str, Failure]) -> Failure:
    """Returns the failed caller that a call has to continue with, or else ``failure`` itself."""
    seen = {failure.id}  # Calls that share a unique key can form a cycle.
    request = failure
    while request.caller_ids:
        above = next((failures[id] for id in request.caller_ids if id in failures), None)
        if above is None:
            break
        if above.id in seen:
            return failure
        seen.add(above.id)
        request = above
    return request


def _by_error(rows: Iterable[Failure]) -> list[list[Failure]]:
    """Groups failures by handler and cause, with the largest group first."""
    groups: dict[str, list[Failure]] = {}
    for row in sorted(rows, key=lambda each: each.created_at, reverse=True):
        groups.setdefault(row.group, []).append(row)
    return sorted(groups.values(), key=len, reverse=True)


def _summarize(rows: list[Failure]) -> SimilarFailures:
    newest = rows[0]
    service, handler, task = newest.name
    # A retry skips cancelled invocations unless its filter asks for them.
    result = "cancelled" if newest.has_missed_deadline else "failed"
    target = {"service": service} | ({"key": task} if task else {})
    return SimilarFailures(
        service=service,
        handler=handler,
        task=task or UNSET,
        text=newest.text,
        example=newest.id,
        last_at=max(row.modified_at for row in rows),
        filter=target | {"result": result, "error": newest.group},
        count=len(rows),
        has_other_messages=any(row.masked_text != newest.masked_text for row in rows),
    )


def _unchecked(name: HandlerName) -> UncheckedHandler:
    service, handler, task = name
    criteria = {"service": service, "handler": handler, "key": task, "result": UNRESOLVED}
    return UncheckedHandler(
        service=service,
        handler=handler,
        task=task or UNSET,
        filter={field: value for field, value in criteria.items() if value},
    )


async def _count_by_handler(
    context: Context, caller: Caller, query: dict[str, str]
) -> CurrentActivity:
    states: list[ActivityState] = []
    handlers: dict[HandlerName, dict[str, int]] = {}
    for state, criteria in _STATES.items():
        if state == "failed":
            names, is_complete = await _list_failed(context, caller, query)
        else:
            names, is_complete = await _list_in_flight(context, caller, query | criteria)
        states.append(ActivityState(name=state, filter=criteria, is_complete=is_complete))
        for name, count in Counter(names).items():
            handlers.setdefault(name, {})[state] = count
    rows = [
        HandlerActivity(service=service, handler=handler, task=task or UNSET, counts=counts)
        for (service, handler, task), counts in sorted(handlers.items())
    ]
    return CurrentActivity(states=states, handlers=rows)


async def _list_in_flight(
    context: Context, caller: Caller, query: dict[str, str]
) -> tuple[list[HandlerName], bool]:
    """Returns the handler of each matching invocation, and whether all were found."""
    page = await read_page(context, caller, query | _IN_FLIGHT_CAPS)
    names = [(row.service, row.handler, task_of(row) or "") for row in page.invocations]
    return names, not page.cursor and not page.missing


async def _list_failed(
    context: Context, caller: Caller, query: dict[str, str]
) -> tuple[list[HandlerName], bool]:
    """Returns the handler of each matching unresolved failure, and whether all were found."""
    count = await read_newest(context, caller, query)
    if count.stopped_at is not None:
        count = combine(count, (await read_scan(context, caller)).value)
    names = [
        (service, handler, task)
        for service, handler, task in (each.name for each in count.failures.values())
        if query.get(SERVICE.name) in (None, service) and query.get(HANDLER.name) in (None, handler)
    ]
    return names, count.is_complete
