"""Endpoints for listing, reading and deleting streams. Writes go through the ingress."""

import asyncio
from collections.abc import AsyncGenerator

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import Count, format_time
from perdure.admin.api.http.requests import Request, Response
from perdure.admin.api.http.routes import Success
from perdure.core import limits
from perdure.core.errors import PerdureError
from perdure.node.ingress import stream_responses
from perdure.node.ingress.event_stream import COMMENT, is_text, next_cursor, to_events
from perdure.node.ingress.stream_requests import parse_read
from perdure.node.streams.offsets import parse_offset
from perdure.node.streams.requests import START, Delete, Read, StreamResponse, StreamSummary
from perdure.node.streams.stream_access import StreamAccess

_SANDBOX = (b"content-security-policy", b"sandbox; default-src 'none'")

PREFIX = parameters.text("prefix", "Return only streams whose names start with this prefix.")
AFTER = parameters.text("after", "The `next` value from the previous page.")
LIMIT = parameters.number("limit", "The maximum number of streams to return.", 1, 1000, 100)
OFFSET = parameters.text(
    "offset", "The offset to start from: the `stream-next-offset` of the previous response."
)
REWIND = parameters.flag(
    "rewind",
    "If content that was already read is retracted, report how much remains valid and continue.",
)
ROUTES = Routes("streams")
_GONE = (404, 410)


class StreamItem(msgspec.Struct, kw_only=True):
    """A stream's metadata.

    `length` is the number of messages in a JSON stream, or the number of bytes in any other stream.
    """

    name: str
    content_type: str
    length: Count
    bytes: Count
    is_closed: bool
    created_at: str
    written_at: str
    expires_at: str | None
    status: str | None


class StreamList(msgspec.Struct, kw_only=True):
    """A page of streams, sorted by name. `next` is the cursor for the next page, if any."""

    streams: list[StreamItem]
    next: str | None = None


@ROUTES.add("GET", "/perdure/streams", permission=Permission.LOOK, query=(PREFIX, AFTER, LIMIT))
async def list_streams(context: Context, request: Request) -> StreamList:
    """List streams that don't belong to an invocation."""
    limit = request.get(LIMIT)
    prefix, after = request.get(PREFIX) or "", request.get(AFTER) or ""
    streams = await context.streams.access.list(prefix, after, limit)
    following = streams[-1].name if len(streams) == limit else None
    return StreamList(streams=[*map(_item, streams)], next=following)


@ROUTES.add(
    "GET", "/perdure/invocations/{id}/streams", permission=Permission.LOOK, routing=by_invocation
)
async def list_invocation_streams(context: Context, request: Request) -> StreamList:
    """List the streams that an invocation has published."""
    streams = await context.streams.access.list(
        request.parameters["id"], "", limits.STREAMS_PER_INVOCATION_MAX
    )
    return StreamList(streams=[*map(_item, streams)])


@ROUTES.add(
    "GET",
    "/perdure/streams/{name}/text",
    permission=Permission.READ,
    query=(OFFSET,),
    meaning="The content, with the stream's content type.",
    errors=_GONE,
)
async def read_stream(context: Context, request: Request) -> Response:
    """Read a stream, up to 1 MiB per request."""
    offset = request.get(OFFSET)
    at = parse_offset(offset) if offset is not None else START
    reply = await context.streams.access.request(
        Read(request.parameters["name"], at, limits.STREAM_READ_BYTES_MAX)
    )
    response = stream_responses.read(
        reply, request.parameters["name"], b"", is_public=False, is_tail=True
    )
    return Response(response.status, [*response.headers, _SANDBOX], response.body)


@ROUTES.add(
    "GET",
    "/perdure/streams/{name}/events",
    permission=Permission.READ,
    query=(OFFSET, REWIND),
    returns=(
        Success(200, meaning="A stream of events (`text/event-stream`)."),
        Success(204, meaning="The stream is closed, and the client has read all of it."),
    ),
    errors=_GONE,
)
async def follow_stream(context: Context, request: Request) -> Response:
    """Follow a stream as server-sent events.

    A `data` event carries content, a `control` event reports the offset and whether the stream has
    ended, and a `rewind` event reports that content was retracted. A browser's `EventSource`
    reconnects automatically.
    """
    read = parse_read(request.target, [*request.headers, (b"accept", b"text/event-stream")])
    access, name = context.streams.access, request.parameters["name"]
    rewinds = request.get(REWIND)
    first = Read(name, read.at, limits.STREAM_READ_BYTES_MAX, 0, rewinds)
    response = await access.request(first)
    if not response.is_done:
        rejected = stream_responses.rejected(response)
        return Response(rejected.status, rejected.headers, rejected.body)
    if read.is_browser and response.is_closed and not response.payload:
        return Response(204, [])  # stops an EventSource from reconnecting
    headers = stream_responses.event_headers(is_text=is_text(response.content_type))
    cursor = next_cursor(context.clock.now_ms(), read.cursor, context.entropy)
    return Response(
        200, headers, to_events(response, cursor), _events(access, first, response, cursor)
    )


async def _events(
    access: StreamAccess, request: Read, response: StreamResponse, cursor: str
) -> AsyncGenerator[bytes, None]:
    """Yields appended data as server-sent events, with keep-alive comments when idle.

    Stops when the stream is closed, a read fails, or ``STREAM_EVENTS_MS`` has elapsed.
    """
    loop = asyncio.get_running_loop()
    ends_at = loop.time() + limits.STREAM_EVENTS_MS / 1000
    while not response.is_closed and loop.time() < ends_at:
        before = response.at
        request = msgspec.structs.replace(request, at=before, wait_ms=limits.STREAM_COMMENT_MS)
        try:
            response = await access.request(request)
        except PerdureError:
            return  # the client sees the error when it reconnects
        if not response.is_done:
            return
        is_news = response.at != before or response.is_closed or response.rewound >= 0
        yield to_events(response, cursor) if is_news else COMMENT


@ROUTES.add(
    "DELETE",
    "/perdure/streams/{name}",
    permission=Permission.EDIT,
    returns=(Success(204),),
    errors=_GONE,
)
async def delete_stream(context: Context, request: Request) -> Response:
    """Delete a stream. Its forks retain the data that they inherited."""
    reply = await context.streams.access.request(Delete(request.parameters["name"]))
    response = stream_responses.deleted(reply)
    return Response(response.status, response.headers, response.body)


def _item(summary: StreamSummary) -> StreamItem:
    return StreamItem(
        name=summary.name,
        content_type=summary.content_type,
        length=summary.length,
        bytes=summary.size,
        is_closed=summary.is_closed,
        created_at=format_time(summary.created_at_ms),
        written_at=format_time(summary.written_at_ms),
        expires_at=format_time(summary.expires_at_ms) if summary.expires_at_ms else None,
        status=summary.outcome or None,
    )
