"""Text of a stream as server-sent events, and the cursors of live reads. Pure."""

import base64
import re

import msgspec

from perdure.core.entropy import Entropy
from perdure.engine.tables.streams import JSON, media_type
from perdure.node.streams.offsets import format_offset
from perdure.node.streams.requests import StreamResponse

COMMENT = b":\n\n"
"""Shows a reader that the connection is alive."""

_LINE_ENDS = re.compile(rb"\r\n|\r|\n")
# The protocol counts intervals from this moment: 9 October 2024, 00:00 UTC.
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
    """Returns whether events can have the text as it is. Other content is in base64."""
    kind = media_type(content_type)
    return kind == JSON or kind.startswith("text/")


def to_events(response: StreamResponse, cursor: str) -> bytes:
    """Returns the events for what a reader gets next.

    Each has the offset after it as its id, so that an ``EventSource`` continues there.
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
    """Returns the text as lines of an event. A line end in it can't end the event."""
    text = response.payload
    if response.content_type == JSON:
        text = b"[" + text + b"]"
    elif not is_text(response.content_type):
        return b"data:" + base64.b64encode(text)
    if b"\n" not in text and b"\r" not in text and text[:1] != b" ":
        return b"data:" + text
    lines = _LINE_ENDS.split(text)
    # Readers remove one blank after the colon.
    return b"\n".join([b"data: " + each if each[:1] == b" " else b"data:" + each for each in lines])


def next_cursor(now_ms: int, known: str, entropy: Entropy) -> str:
    """Returns the cursor of a live response: the number of the present interval.

    It is always greater than the client's. So no cache can answer a client with its own request.
    """
    interval = (now_ms - _CURSOR_EPOCH_MS) // _CURSOR_INTERVAL_MS
    if known.isdigit() and len(known) < 16 and int(known) >= interval:
        return str(int(known) + 1 + int(entropy.jitter(_CURSOR_STEPS_MAX)))
    return str(interval)
