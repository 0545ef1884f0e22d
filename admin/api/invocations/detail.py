"""Endpoints for a single invocation's details and journal entries."""

import asyncio
from typing import cast

from perdure.access.authenticator import check_permission
from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.payload_response import RANGE, payload_response
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, Response, json_response, parse_invocation
from perdure.admin.api.invocations import invocation_json
from perdure.admin.api.invocations.attempt_reading import count_attempts, renumber_steps
from perdure.admin.api.invocations.definitions import find_definition
from perdure.admin.api.invocations.entry_json import EntryDetail, entry_detail, payload_of
from perdure.admin.api.invocations.invocation_json import (
    FirstFailure,
    InvocationDetail,
    InvocationEvent,
    JournalEntry,
)
from perdure.admin.api.invocations.reading import ENTRIES_SHOWN, EncodedRows, InvocationReader
from perdure.admin.api.invocations.running_steps import attempts_of, report_of
from perdure.admin.api.invocations.skipped_cleanup import read_saga_reports
from perdure.core.errors import NotFound
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of
from perdure.core.limits import (
    INSPECTION_BYTES_PER_ITERATION,
    INSPECTION_PAGE_MAX,
    PAYLOAD_SHOWN_BYTES,
    PAYLOAD_SHOWN_BYTES_MAX,
)
from perdure.engine.invocations.replaced_failures import find_replaced
from perdure.engine.invocations.shared_calls import find_joined
from perdure.engine.tables import calls
from perdure.engine.tables.invocations import Inboxed, Invocation, Scheduled, Started
from perdure.engine.tables.keys import index_suffix
from perdure.node.registry.versions import SOURCE

_JOURNAL_PAGE_COUNT = 100
_EVENTS_COUNT = 100
_JOURNAL_INDEX_MAX = 0xFFFF_FFFF
_ENTRY_OVERHEAD_BYTES = 256

FROM = parameters.number("from", "The journal index to start from.", 0, _JOURNAL_INDEX_MAX, 0)
LIMIT = parameters.number(
    "limit",
    "The maximum number of journal entries to return.",
    1,
    INSPECTION_PAGE_MAX,
    _JOURNAL_PAGE_COUNT,
)
LAST = parameters.number(
    "last",
    "Return this many entries from the end of the journal, instead of a page.",
    1,
    INSPECTION_PAGE_MAX,
    None,
)
JOINED = parameters.flag(
    "joined",
    "Also accept the ID of a call that has joined another invocation, and return that invocation.",
)
PART = parameters.choice(
    "part", "Use `value` to return the raw bytes of the value.", ("entry", "value"), "entry"
)
PAYLOAD_BYTES = parameters.number(
    "bytes",
    "How much of the value to return.",
    0,
    PAYLOAD_SHOWN_BYTES_MAX,
    PAYLOAD_SHOWN_BYTES,
)
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}",
    permission=Permission.LOOK,
    routing=by_invocation,
    query=(FROM, LIMIT, LAST, JOINED),
    errors=(400, 404),
)
async def get_invocation(context: Context, request: Request) -> InvocationDetail:
    """Get an invocation with a page of its journal and its latest events."""
    viewer = limited_viewer(request.caller)
    reader = InvocationReader(context, ENTRIES_SHOWN, viewer, caller=request.caller)
    target = parse_invocation(request.parameters["id"])
    if request.get(JOINED):
        target = follow_joined(context, target)
    await reader.query_pool(target)
    row = _find_row(context, target)
    session = reader.session(target, row)
    invocation = invocation_json.detail(
        reader.summary(target, row), row, session, shows_progress=reader.shows_progress(row)
    )
    store = context.gateway.store(partition_key_of(target))
    if session is None and invocation.step_attempts and isinstance(row, Started):
        steps = renumber_steps(store, target, row.progress.steps, None)
        invocation.step_attempts = attempts_of(report_of(steps))
    if attempt_count := count_attempts(store, target, row, reader.session(target, row)):
        invocation.attempt_count = attempt_count
    if reader.shows_progress(row) and (reports := read_saga_reports(row)):
        invocation.saga_reports = reports
    if isinstance(first := store.calls.get(target, calls.FIRST_FAILURE), calls.FirstFailure):
        invocation.first_failure = FirstFailure(format_time(first.at_ms), first.code, first.message)
    if (replaced := find_replaced(store, target, row.spec)) is not None:
        invocation.replaced_failure = format_invocation_id(replaced)
    events = EncodedRows(_EVENTS_COUNT)
    for _, event in reversed(store.events.scan(target)[-_EVENTS_COUNT:]):
        if not events.is_full:
            events.add(invocation_json.event_json(event))
    length, last = _journal_length(row), request.get(LAST)
    if definition := find_definition(store, target, length):
        invocation.previous_definition = definition
    registry = context.registry.catalogue.registry
    deployment_id = invocation.deployment or registry.latest.get(row.spec.target.service, "")
    if (deployment := registry.deployments.get(deployment_id)) and SOURCE in deployment.metadata:
        invocation.program_source = deployment.metadata[SOURCE]
    journal = EncodedRows(request.get(LIMIT) if last is None else last)
    index = request.get(FROM) if last is None else max(length - last, 0)
    read_bytes = 0
    while index < length and not journal.is_full:
        entry = store.journal.get(target, index_suffix(index))
        if entry is None:
            break  # purged in the meantime
        journal.add(invocation_json.entry_json(index, entry))
        index += 1
        read_bytes += len(entry.payload) + _ENTRY_OVERHEAD_BYTES
        if read_bytes > INSPECTION_BYTES_PER_ITERATION:
            read_bytes = 0
            await asyncio.sleep(0)
    invocation.journal = cast("list[JournalEntry]", journal.rows)
    invocation.events = cast("list[InvocationEvent]", events.rows[::-1])
    if journal.is_full and index < length:
        invocation.next_from = index
    return invocation


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/journal/{index}",
    permission=Permission.LOOK,
    routing=by_invocation,
    query=(PART, PAYLOAD_BYTES, RANGE),
    returns=EntryDetail,
    errors=(400, 404),
)
async def get_journal_entry(context: Context, request: Request) -> Response:
    """Get a journal entry with its value, or just the value's raw bytes.

    Without the `read` permission, only the size of the value is returned.
    """
    target, row = find_invocation(context, request)
    text = request.parameters["index"]
    is_index = text.isascii() and text.isdecimal() and int(text) < _journal_length(row)
    store = context.gateway.store(partition_key_of(target))
    entry = store.journal.get(target, index_suffix(int(text))) if is_index else None
    if entry is None:
        raise NotFound(f"the journal of {format_invocation_id(target)} has no entry {text!r}")
    index, seen = int(text), row.spec.target
    of_target = (seen.service, seen.handler, seen.key)
    if request.get(PART) == "entry":
        has_payload = request.caller.may(Permission.READ, *of_target)
        return json_response(
            200, entry_detail(index, entry, request.get(PAYLOAD_BYTES), has_payload=has_payload)
        )
    check_permission(request.caller, Permission.READ, *of_target)
    name = f"{format_invocation_id(target)}-{index}"
    return payload_response(payload_of(entry), name, request.get(RANGE))


def find_invocation(context: Context, request: Request) -> tuple[InvocationId, Invocation]:
    """Returns the ID and row of the invocation in the request's path.

    Raises:
        NotFound: The invocation doesn't exist.
    """
    target = parse_invocation(request.parameters["id"])
    return target, _find_row(context, target)


def follow_joined(context: Context, call: InvocationId) -> InvocationId:
    """Returns the ID of the invocation that a call has joined, or else the call's own ID."""
    store = context.gateway.store(partition_key_of(call))
    return call if store.invocations.get(call) is not None else find_joined(store, call) or call


def _find_row(context: Context, target: InvocationId) -> Invocation:
    row = context.gateway.store(partition_key_of(target)).invocations.get(target)
    if row is None:
        raise NotFound(f"there is no invocation {format_invocation_id(target)}, or it has expired")
    return row


def _journal_length(row: Invocation) -> int:
    return 1 if isinstance(row, Scheduled | Inboxed) else row.progress.journal_length
