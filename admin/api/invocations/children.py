"""Endpoints for the status of an invocation's children: its calls and sends."""

from collections.abc import AsyncGenerator

import msgspec

from perdure.access.caller import Caller
from perdure.access.caller_message import to_message
from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import format_time
from perdure.admin.api.http.parameters import Parameter
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request
from perdure.admin.api.invocations.child_counts import ChildCounts, ChildTally
from perdure.admin.api.invocations.child_reading import Child, ChildReader, Children
from perdure.admin.api.invocations.detail import FROM, find_invocation
from perdure.admin.api.invocations.redaction import may_see, visible_reason
from perdure.core.ids import format_invocation_id
from perdure.engine.tables.invocations import Completed

_ENTRIES_MAX = 200
_INDEX_MAX = 0xFFFF_FFFF


def _parse_entries(text: str) -> list[int]:
    parts = text.split(",")
    if len(parts) > _ENTRIES_MAX or not all(each.isascii() and each.isdigit() for each in parts):
        raise ValueError(f"expected up to {_ENTRIES_MAX} journal indexes, separated by commas")
    return sorted({min(int(each), _INDEX_MAX) for each in parts})


ENTRIES: Parameter[list[int] | None] = Parameter(
    "entries",
    {
        "type": "string",
        "description": f"Up to {_ENTRIES_MAX} comma-separated journal indexes, instead of a page.",
    },
    _parse_entries,
    None,
)
ROUTES = Routes("reading")


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/children",
    permission=Permission.LOOK,
    routing=by_invocation,
    query=(FROM, ENTRIES),
    errors=(400, 404),
)
async def list_children(context: Context, request: Request) -> Children:
    """List the child invocations in one page of the journal, with their statuses and errors.

    If the caller is restricted to certain services, calls to other services are omitted.
    """
    parent, _ = find_invocation(context, request)
    reader, entries = ChildReader(context), request.get(ENTRIES)
    if entries is None:
        page = await reader.read_page(parent, request.get(FROM))
    else:
        page = await reader.read(parent, entries)
    page.children = _visible(page.children, limited_viewer(request.caller))
    return page


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/children/counts",
    permission=Permission.LOOK,
    routing=by_invocation,
    errors=(400, 404),
)
async def count_children(context: Context, request: Request) -> ChildCounts:
    """Count an invocation's calls and sends by status, and group the failures by error.

    A large fan-out is counted in the background, and its counts are reused for a while.
    If the caller is restricted to certain services, calls to other services are omitted.
    """
    parent, row = find_invocation(context, request)
    viewer = limited_viewer(request.caller)
    audience = msgspec.msgpack.encode(to_message(viewer)) if viewer is not None else None
    key = ("children", parent, row.spec.accepted_lsn, isinstance(row, Completed), audience)
    empty = ChildTally(format_time(context.clock.now_ms()))
    progress = _count(context, format_invocation_id(parent), viewer, empty)
    tally = await context.scans.read(key, empty, progress)
    return tally.value.to_counts(tally.is_partial)


async def _count(
    context: Context, parent: str, viewer: Caller | None, tally: ChildTally
) -> AsyncGenerator[ChildTally, None]:
    async for page in ChildReader(context).read_pages(parent):
        for child in _visible(page.children, viewer):
            if child.kind != "attach":  # it waits for an invocation, but doesn't start one
                tally.add(child)
        yield tally


def _visible(children: list[Child], viewer: Caller | None) -> list[Child]:
    if viewer is None:
        return children
    return [
        msgspec.structs.replace(child, reason=child.reason and visible_reason(child.reason, viewer))
        for child in children
        if child.target and may_see(viewer, child.target)
    ]
