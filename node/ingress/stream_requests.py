"""Request parsing for version 1.0 of the Durable Streams protocol."""

import re
from datetime import datetime
from enum import Enum
from urllib.parse import parse_qs, unquote, unquote_to_bytes

import msgspec

from perdure.core.errors import BadRequest, BodyTooLarge
from perdure.core.limits import STREAM_NAME_BYTES_MAX, STREAM_REQUEST_BYTES_MAX
from perdure.engine.commands.stream_commands import Producer
from perdure.engine.tables.streams import (
    JSON,
    ForkOrigin,
    StreamRewrite,
    media_type,
    split_stream_name,
)
from perdure.node.streams.offsets import parse_offset
from perdure.node.streams.requests import START, Create, Write
from perdure.proto.raw_json import read_raw_items, read_raw_value
from perdure.web.codec_interface import Headers
from perdure.web.header_fields import combine

PREFIX = "/perdure/streams/"
STREAMS = "perdure.Streams"
"""The pseudo-service used in permissions for standalone streams. Its keys are stream names."""

_RESERVED = "__ds"
_FOR_WORKERS = re.compile(r"/__ds/(jwks\.json|subscriptions/[^/]+/(callback|ack|release))$")
_NUMBER = re.compile(r"0|[1-9][0-9]{0,15}")
_NUMBER_MAX = (1 << 53) - 1  # JavaScript's Number.MAX_SAFE_INTEGER
_TRUE = "true"
_DEFAULT_TYPE = "application/octet-stream"


class Live(Enum):
    """The ``live`` parameter, which selects how a reader waits for new data."""

    NO = ""
    LONG_POLL = "long-poll"
    EVENTS = "sse"


class ReadRequest(msgspec.Struct, frozen=True):
    """A parsed request to read a stream."""

    # The offset to read from, or None to start at the tail.
    at: StreamRewrite | None
    live: Live
    cursor: str
    rewinds: bool
    # True if the client is an ``EventSource`` that has reconnected automatically.
    is_browser: bool = False


def parse_name(target: str) -> str:
    """Extracts and percent-decodes the stream name from a request target.

    Raises:
        BadRequest: The name is missing or malformed.
    """
    raw = target.partition("?")[0][len(PREFIX) :].rstrip("/")
    try:
        name = unquote_to_bytes(raw).decode()
    except UnicodeDecodeError as error:
        raise BadRequest("the stream name is not UTF-8 after percent-decoding") from error
    if not name or "\0" in name:
        raise BadRequest(f"bad path: expected {PREFIX}{{name}}")
    if len(name.encode()) > STREAM_NAME_BYTES_MAX:
        raise BadRequest(f"the stream name exceeds {STREAM_NAME_BYTES_MAX} bytes")
    return name


class ControlPath(msgspec.Struct, frozen=True):
    """A path in the stream subscription API, which has the form ``{root}/__ds/{parts}``."""

    # The prefix that stream names in the request are relative to.
    root: str
    parts: list[str]


def split_control(name: str) -> ControlPath | None:
    """Parses a subscription API path, or returns None if ``name`` is an ordinary stream name.

    Subscription paths are recognized by the reserved segment ``__ds``.
    """
    if _RESERVED not in name:
        return None
    segments = name.split("/")
    if _RESERVED not in segments:
        return None
    at = segments.index(_RESERVED)
    return ControlPath("".join(f"{each}/" for each in segments[:at]), segments[at + 1 :])


def is_for_worker(target: str) -> bool:
    """Returns whether stream consumers may request ``target`` without an API key.

    This applies to routes authenticated by a consumer token, and to the public JSON Web Key Set.
    """
    return target.startswith(PREFIX) and _FOR_WORKERS.search(target.partition("?")[0]) is not None


def split_token(name: str) -> tuple[str, str]:
    """Separates a stream name from its embedded write token, and returns ``(name, token)``.

    For example, ``inv_1…~abc/log`` becomes ``("inv_1…/log", "abc")``. The token lets a running
    attempt write to the invocation's streams. A name without a token gives ``(name, "")``.
    """
    owner, mark, rest = name.partition("~")
    if not mark or split_stream_name(owner) is None or "/" in owner:
        return name, ""
    token, slash, further = rest.partition("/")
    return f"{owner}{slash}{further}", token


def has_token(target: str) -> bool:
    """Returns whether the stream name in a URL embeds a write token. See ``split_token``."""
    raw = target.partition("?")[0]
    if not raw.startswith(f"{PREFIX}inv_"):
        return False
    return bool(split_token(unquote(raw[len(PREFIX) :]))[1])


def parse_read(target: str, headers: Headers) -> ReadRequest:
    """Parses a read request's offset and live mode.

    Raises:
        BadRequest: A parameter is malformed, or a live read has no offset.
    """
    query = parse_qs(target.partition("?")[2], keep_blank_values=True)
    fields = dict(headers)
    rewinds = query.get("rewind") == [_TRUE]
    cursor = query.get("cursor", [""])[0]
    mode = query.get("live", [""])[0]
    if mode not in ("", "long-poll", "sse"):
        raise BadRequest(f"live={mode}: choose long-poll or sse")
    offsets = query.get("offset")
    last = fields.get(b"last-event-id", b"").decode("latin-1")
    # An EventSource reconnects to its original URL, so Last-Event-ID overrides the offset.
    if last:
        return ReadRequest(parse_offset(last), Live.EVENTS, cursor, rewinds, is_browser=True)
    is_browser = b"text/event-stream" in fields.get(b"accept", b"")
    if offsets is None:
        if not mode and is_browser:
            return ReadRequest(START, Live.EVENTS, cursor, rewinds)
        if mode:
            raise BadRequest(f"live={mode} needs an offset: send -1 to read from the beginning")
        return ReadRequest(START, Live.NO, cursor, rewinds)
    if len(offsets) > 1:
        raise BadRequest("there is more than one offset")
    return ReadRequest(parse_offset(offsets[0]), Live(mode), cursor, rewinds)


def parse_create(name: str, headers: Headers, body: bytes) -> Create:
    """Parses a request to create a stream.

    Raises:
        BadRequest: A header or the body is malformed.
        BodyTooLarge: The body exceeds the size limit.
    """
    fields = combine(headers)
    origin = _parse_origin(fields)
    content_type = parse_type(fields.get("content-type", ""))
    if not content_type and origin is None:
        content_type = _DEFAULT_TYPE
    closes = _is_closing(fields)
    if origin is not None and closes:
        raise BadRequest("a fork can't be created closed: close it with a second request")
    if "stream-ttl" in fields and "stream-expires-at" in fields:
        raise BadRequest("send either Stream-TTL or Stream-Expires-At")
    seconds = _number("Stream-TTL", fields["stream-ttl"]) if "stream-ttl" in fields else 0
    payload, count = read_items(content_type, body, is_create=True)
    if origin is not None and body and not content_type:
        raise BadRequest("a fork with a body needs a content-type")
    return Create(
        name,
        content_type,
        # Internally, 0 means no TTL, so an explicit TTL of 0 becomes 1 ms.
        seconds * 1000 if seconds else int("stream-ttl" in fields),
        _moment(fields["stream-expires-at"]) if "stream-expires-at" in fields else 0,
        payload,
        count,
        closes,
        origin,
    )


def parse_write(name: str, headers: Headers, body: bytes) -> Write:
    """Parses a request to append to a stream or close it.

    Raises:
        BadRequest: A header or the body is malformed.
        BodyTooLarge: The body exceeds the size limit.
    """
    fields = combine(headers)
    closes = _is_closing(fields)
    producer = _parse_producer(fields)
    chunk = _parse_chunk(fields.get("x-perdure-piece", ""))
    if not body:
        if not closes:
            raise BadRequest("there is nothing to append: send a body, or Stream-Closed: true")
        return Write(
            name, content_type="", payload=b"", count=0, producer=producer, sequence="", closes=True
        )
    content_type = parse_type(fields.get("content-type", ""))
    if not content_type:
        raise BadRequest("the content-type header is missing: send the stream's content type")
    payload, count = read_items(content_type, body)
    sequence = fields.get("stream-seq", "")
    return Write(name, content_type, payload, count, producer, sequence, closes, "", *chunk)


def parse_type(text: str) -> str:
    """Normalizes a content type. Parameters are dropped if the type is JSON.

    Raises:
        BadRequest: The content type is malformed.
    """
    if not text:
        return ""
    kind, mark, rest = text.partition(";")
    kind = kind.strip().lower()
    if not re.fullmatch(r"[!-.0-~]+/[!-.0-~]+", kind):
        raise BadRequest(f"{text!r} is not a content type")
    return kind if kind == JSON or not rest.strip() else f"{kind}{mark}{rest}"


def read_items(content_type: str, body: bytes, *, is_create: bool = False) -> tuple[bytes, int]:
    """Converts a request body to a stream's storage format, and returns ``(data, length)``.

    For a JSON stream, the data is a comma-separated sequence of messages, and the length is the
    number of messages. Each element of a top-level array becomes one message, without being
    re-encoded. For any other stream, the body is unchanged and the length is in bytes.

    Raises:
        BadRequest: The body is invalid JSON, or an append contains an empty array.
        BodyTooLarge: The body exceeds the size limit.
    """
    if len(body) > STREAM_REQUEST_BYTES_MAX:
        raise BodyTooLarge(
            f"the body exceeds {STREAM_REQUEST_BYTES_MAX} bytes: split it into several requests"
        )
    if media_type(content_type) != JSON or not body:
        return body, len(body)
    try:
        if not body.isascii():
            body.decode()
        whole = read_raw_value(body)
        if not whole.startswith(b"["):
            return whole, 1
        messages = read_raw_items(whole)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"the body is not JSON: {error}") from error
    if not messages and not is_create:
        raise BadRequest("the array is empty: there is nothing to append")
    return b",".join(map(bytes, messages)), len(messages)


def _parse_chunk(text: str) -> tuple[str, int, str]:
    """Parses the ``x-perdure-piece`` header, which identifies the chunk being written.

    Returns the chunk's name and the ``try`` and ``id`` parameters. For example, ``answer; try=2;
    id=9f`` gives ``("answer", 2, "9f")``. The parameters default to 0 and an empty string.
    """
    chunk, *parameters = map(str.strip, text.split(";"))
    fields = dict(each.partition("=")[::2] for each in parameters)
    if len(text) > STREAM_NAME_BYTES_MAX or not fields.keys() <= {"try", "id"}:
        raise BadRequest(
            "x-perdure-piece: expected a name, optionally followed by parameters such as `; "
            "try=2; id=9f`"
        )
    return chunk, _number("x-perdure-piece", fields.get("try", "0")), fields.get("id", "")


def _is_closing(fields: dict[str, str]) -> bool:
    return fields.get("stream-closed", "").strip().lower() == _TRUE


def _parse_producer(fields: dict[str, str]) -> Producer | None:
    name = fields.get("producer-id")
    epoch, sequence = fields.get("producer-epoch"), fields.get("producer-seq")
    if name is None and epoch is None and sequence is None:
        return None
    if not name or epoch is None or sequence is None:
        raise BadRequest("Producer-Id, Producer-Epoch and Producer-Seq must be sent together")
    return Producer(name, _number("Producer-Epoch", epoch), _number("Producer-Seq", sequence))


def _parse_origin(fields: dict[str, str]) -> ForkOrigin | None:
    source = fields.get("stream-forked-from")
    further = fields.get("stream-fork-sub-offset")
    if source is None:
        if further is not None:
            raise BadRequest("Stream-Fork-Sub-Offset needs Stream-Forked-From")
        return None
    path = source if source.startswith(PREFIX) else PREFIX + source.lstrip("/")
    offset = fields.get("stream-fork-offset")
    return ForkOrigin(
        parse_name(path),
        parse_offset(offset) if offset is not None else None,
        _number("Stream-Fork-Sub-Offset", further) if further is not None else 0,
    )


def _number(header: str, text: str) -> int:
    if _NUMBER.fullmatch(text) is None or int(text) > _NUMBER_MAX:
        raise BadRequest(f"{header}: {text!r} is not a whole number from 0 to 2^53-1")
    return int(text)


def _moment(text: str) -> int:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise BadRequest(
            f"Stream-Expires-At: {text!r} is not a valid timestamp, such as 2027-01-31T12:00:00Z"
        )
    return max(int(moment.timestamp() * 1000), 1)
