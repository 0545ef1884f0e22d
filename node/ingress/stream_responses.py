"""Builds the responses of the Durable Streams protocol."""

from datetime import UTC, datetime

from perdure.core.errors import (
    BadRequest,
    Conflict,
    Gone,
    NotFound,
    PerdureError,
    StreamWriterReplaced,
)
from perdure.engine.commands.stream_commands import StreamResult
from perdure.engine.tables.streams import JSON, split_stream_name
from perdure.node.ingress.responses import Response, rejection
from perdure.node.streams.offsets import format_offset
from perdure.node.streams.requests import StreamResponse, Write
from perdure.web.codec_interface import Headers

EXPOSED = (
    b"stream-next-offset, stream-cursor, stream-up-to-date, stream-closed, stream-ttl, "
    b"stream-expires-at, stream-sse-data-encoding, producer-epoch, producer-seq, "
    b"producer-expected-seq, producer-received-seq, etag, location, x-perdure-rewind, "
    b"x-perdure-status"
)
"""The response headers that cross-origin scripts may read."""

_BROWSER = [
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"cross-origin"),
]
_NO_STORE = (b"cache-control", b"no-store")
_NO_CACHE = (b"cache-control", b"no-cache")
_CLOSED = (b"stream-closed", b"true")
_TIME_MS_MAX = 253_402_300_799_000

_REJECTIONS: dict[StreamResult, PerdureError] = {
    StreamResult.MISSING: NotFound("there is no such stream: create it with PUT"),
    StreamResult.DELETED: Gone("the stream was deleted, and is retained only for its forks"),
    StreamResult.CLOSED: Conflict("the stream is closed"),
    StreamResult.TAKEN: Conflict(
        "a stream with this name already exists with different properties"
    ),
    StreamResult.EPOCH_START: BadRequest("a new Producer-Epoch must start with Producer-Seq 0"),
    StreamResult.SEQUENCE_GAP: Conflict("earlier requests from this producer are missing"),
    StreamResult.SEQUENCE_OLD: Conflict("Stream-Seq must be greater than in the previous append"),
    StreamResult.STALE_ATTEMPT: Conflict(
        "a later attempt of the invocation has taken over the stream"
    ),
    StreamResult.OTHER_TYPE: Conflict("the stream has a different content type"),
    StreamResult.BAD_OFFSET: Gone(
        "the content before this offset has changed: discard it, and read again from offset=-1"
    ),
    StreamResult.STILL_OPEN: Conflict(
        "an invocation's stream can't be forked until the invocation has completed"
    ),
    StreamResult.STALE_EPOCH: StreamWriterReplaced(
        "a later epoch of this producer has taken over the stream"
    ),
}


def add_browser_headers(response: Response) -> Response:
    """Returns a copy of ``response`` that forbids MIME sniffing and allows cross-origin loading."""
    return Response(response.status, [*response.headers, *_BROWSER], response.body)


def rejected(reply: StreamResponse) -> Response:
    """Returns the error response for a rejected stream request."""
    result = StreamResult(reply.result)
    response = rejection(_REJECTIONS[result])
    headers = response.headers
    if result in (StreamResult.CLOSED, StreamResult.STALE_ATTEMPT):
        headers += [_CLOSED, _next_offset(reply)]
        if reply.outcome:
            headers.append((b"x-perdure-status", reply.outcome.encode()))
    elif result is StreamResult.STALE_EPOCH:
        headers.append((b"producer-epoch", b"%d" % reply.epoch))
    return response


def created(response: StreamResponse, location: str) -> Response:
    """Returns the response to a stream creation request."""
    result = StreamResult(response.result)
    if result is StreamResult.DELETED:  # The fork's source was deleted.
        return rejection(
            Conflict("the source was deleted, and is retained only for its other forks")
        )
    if result is StreamResult.BAD_OFFSET:
        return rejection(BadRequest("the source has no such offset"))
    if result not in (StreamResult.DONE, StreamResult.EXISTS):
        return rejected(response)
    headers = [(b"content-type", response.content_type.encode()), _next_offset(response)]
    if response.is_closed:
        headers.append(_CLOSED)
    if result is StreamResult.EXISTS:
        return Response(200, headers)
    return Response(201, [*headers, (b"location", location.encode())])


def written(reply: StreamResponse, request: Write) -> Response:
    """Returns the HTTP response for appending to a stream or closing it."""
    result, producer = StreamResult(reply.result), request.producer
    if result not in (StreamResult.DONE, StreamResult.DUPLICATE):
        response = rejected(reply)
        if result is StreamResult.SEQUENCE_GAP and producer is not None:
            expected, received = reply.sequence + 1, producer.sequence
            response.headers.append((b"producer-expected-seq", b"%d" % expected))
            response.headers.append((b"producer-received-seq", b"%d" % received))
        return response
    headers = [_next_offset(reply)]
    if reply.is_closed:
        headers.append(_CLOSED)
    if producer is None:
        return Response(204, headers)
    headers += [
        (b"producer-epoch", b"%d" % reply.epoch),
        (b"producer-seq", b"%d" % reply.sequence),
    ]
    is_new = result is StreamResult.DONE and request.count > 0
    return Response(200 if is_new else 204, headers)


def deleted(response: StreamResponse) -> Response:
    return Response(204, []) if response.is_done else rejected(response)


def described(response: StreamResponse) -> Response:
    """Returns the response to a HEAD request, with the stream's metadata in the headers."""
    if not response.is_done:
        return rejected(response)
    headers = [(b"content-type", response.content_type.encode()), _next_offset(response), _NO_STORE]
    if response.is_closed:
        headers.append(_CLOSED)
    if response.outcome:
        headers.append((b"x-perdure-status", response.outcome.encode()))
    if response.expires_at_ms:
        moment = datetime.fromtimestamp(min(response.expires_at_ms, _TIME_MS_MAX) / 1000, UTC)
        text = moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        headers.append((b"stream-expires-at", text.encode()))
    if response.lifetime_ms:
        headers.append((b"stream-ttl", b"%d" % (response.lifetime_ms // 1000)))
    return Response(200, headers)


def read(
    response: StreamResponse, name: str, known_tags: bytes, *, is_public: bool, is_tail: bool
) -> Response:
    """Returns the response to a catch-up read, which doesn't wait for new data.

    ``known_tags`` is the ``If-None-Match`` header. ``is_tail`` is true if the client asked for the
    current end of the stream. The end moves as data arrives, so such a response must not be cached.
    """
    if not response.is_done:
        return rejected(response)
    headers = read_headers(response)
    headers.append(_NO_STORE if is_tail else _caching(response, name, is_public=is_public))
    if is_tail:
        return Response(200, headers, _body(response))
    at = response.at
    closed = b"c" if response.is_closed else b""
    tag = b'"%d-%d-%d%b"' % (at.number, response.begin, at.position, closed)
    headers.append((b"etag", tag))
    if tag in known_tags.replace(b"W/", b"").replace(b",", b" ").split():
        return Response(304, headers)
    return Response(200, headers, _body(response))


def polled(response: StreamResponse, name: str, cursor: str, *, is_public: bool) -> Response:
    """Returns the response to a long poll."""
    if not response.is_done:
        return rejected(response)
    headers = [*read_headers(response), (b"stream-cursor", cursor.encode())]
    if not response.payload and response.rewound < 0:
        return Response(204, [*headers, _NO_STORE])
    headers.append(_caching(response, name, is_public=is_public))
    return Response(200, headers, _body(response))


def _caching(response: StreamResponse, name: str, *, is_public: bool) -> tuple[bytes, bytes]:
    """Returns the ``Cache-Control`` header for stream data."""
    # An invocation's stream can be rewound until it is closed.
    if split_stream_name(name) is not None and not response.is_closed:
        return _NO_CACHE
    scope = b"public" if is_public else b"private"
    return b"cache-control", scope + b", max-age=60, stale-while-revalidate=300"


def read_headers(response: StreamResponse) -> Headers:
    headers = [(b"content-type", response.content_type.encode()), _next_offset(response)]
    if response.is_end:
        headers.append((b"stream-up-to-date", b"true"))
    if response.is_closed:
        headers.append(_CLOSED)
    if response.outcome:
        headers.append((b"x-perdure-status", response.outcome.encode()))
    if response.rewound >= 0:
        headers.append((b"x-perdure-rewind", b"%d" % response.rewound))
    return headers


def event_headers(*, is_text: bool) -> Headers:
    """Returns the headers for a server-sent events response."""
    headers = [(b"content-type", b"text/event-stream"), _NO_CACHE, *_BROWSER]
    return headers if is_text else [*headers, (b"stream-sse-data-encoding", b"base64")]


def _next_offset(response: StreamResponse) -> tuple[bytes, bytes]:
    return b"stream-next-offset", format_offset(response.at).encode()


def _body(response: StreamResponse) -> bytes:
    return b"[" + response.payload + b"]" if response.content_type == JSON else response.payload
