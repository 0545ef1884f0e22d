"""Server-sent event encoding for streams, and cache-busting cursors for live reads."""

import base64
import re

import msgspec

from perdure.core.entropy import Entropy
from perdure.engine.tables.streams import JSON, media_type
from perdure.node.streams.offsets import format_offset
from perdure.node.streams.requests import StreamResponse

COMMENT = b":\n\n"
"""An empty SSE comment, sent as a keep-alive."""

_LINE_ENDS = re.compile(rb"\r\n|\r|\n")
# The protocol's epoch for cursor intervals is 9 October 2024, 00:00 UTC.
_CURSOR_EPOCH_MS = 1_728_432_000_000
_CURSOR_INTERVAL_MS = 20_000
_CURSOR_STEPS_MAX = 180  # an hour


class _Control(msgspec.Struct, omit_defaults=True, rename="camel"):
    stream_next_offset: str
    stream_cursor: str = ""
    up_to_date: bool = False
    stream_closed: bool = False
    status: str = ""


_ENCODE = msgspec.json.Encoder().encode


def is_text(content_type: str) -> bool:
    """Returns whether content of this type is sent verbatim in events, rather than as base64."""
    kind = media_type(content_type)
    return kind == JSON or kind.startswith("text/")


def to_events(response: StreamResponse, cursor: str) -> bytes:
    """Encodes the result of a read as server-sent events.

    Each event's ID is the stream offset after that event. A reconnecting browser sends back the
    last ID, and so resumes at the right place.
    """
    offset, rewind, data = format_offset(response.at), b"", b""
    if response.rewound >= 0:
        at = format_offset(msgspec.structs.replace(response.at, position=response.rewound))
        rewind = b"id:%b\nevent: rewind\ndata:%d\n\n" % (at.encode(), response.rewound)
    if response.payload:
        data = b"event: data\n%b\n\n" % _data_lines(response)
    control = _Control(
        offset,
        "" if response.is_closed else cursor,
        response.is_end,
        response.is_closed,
        response.outcome,
    )
    events = (rewind, offset.encode(), data, _ENCODE(control))
    return b"%bid:%b\n%bevent: control\ndata:%b\n\n" % events


def _data_lines(response: StreamResponse) -> bytes:
    """Encodes a response's payload as the data of a server-sent event.

    Each line gets its own ``data:`` prefix, so that line breaks can't end the event early. Binary
    content is sent as base64.
    """
    text = response.payload
    if response.content_type == JSON:
        text = b"[" + text + b"]"
    elif not is_text(response.content_type):
        return b"data:" + base64.b64encode(text)
    if b"\n" not in text and b"\r" not in text and text[:1] != b" ":
        return b"data:" + text
    lines = _LINE_ENDS.split(text)
    # Clients strip one space after the colon, so double a leading space.
    return b"\n".join([b"data: " + each if each[:1] == b" " else b"data:" + each for each in lines])


def next_cursor(now_ms: int, known: str, entropy: Entropy) -> str:
    """Returns a cache-busting cursor for the client to include in its next live read.

    The cursor is normally the number of the current 20-second interval, and is always greater than
    the one that the client sent (``known``). The next request therefore has a new URL, so an HTTP
    cache can't serve the same response again.
    """
    interval = (now_ms - _CURSOR_EPOCH_MS) // _CURSOR_INTERVAL_MS
    if known.isdecimal() and len(known) < 16 and int(known) >= interval:
        return str(int(known) + 1 + int(entropy.jitter(_CURSOR_STEPS_MAX)))
    return str(interval)
