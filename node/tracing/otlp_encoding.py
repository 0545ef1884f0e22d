"""Encodes spans as an OTLP ``ExportTraceServiceRequest``, in the protobuf wire format.

The bytes are written directly, because building OpenTelemetry's objects and messages would add more
than 50% to the cost of a traced call. Most attributes repeat, so their encoded form is cached. The
byte literals are protobuf tags: ``field number << 3 | wire type``.
"""

import struct
from collections.abc import Iterable, Mapping
from functools import lru_cache

from perdure.node.tracing.spans import Span, Value
from perdure.proto.varints import encode_varint

_SCOPE_NAME = b"perdure"
# The fields trace_id, span_id, kind, start_time_unix_nano, end_time_unix_nano and flags.
_FIXED_FIELDS = struct.Struct("<2s16s2s8scBcQcQ2sI")
_TIME = struct.Struct("<cQ")
_FLAGS_OF_ROOT, _FLAGS_OF_CHILD = 0x100, 0x300  # whether the parent is remote
_STATUS_ERROR = b"\x18\x02"
_ATTRIBUTES_CACHED = 2_048
_varint = lru_cache(maxsize=_ATTRIBUTES_CACHED)(encode_varint)


def encode_request(resource: Mapping[str, Value], spans: Iterable[Span]) -> bytes:
    """Encodes the spans and their resource attributes as an OTLP export request."""
    scope = _field(b"\x0a", _field(b"\x0a", _SCOPE_NAME))
    scope_spans = b"".join([scope, *map(_encode_span, spans)])
    described = _field(b"\x0a", _encode_attributes(b"\x0a", resource))
    return _field(b"\x0a", described + _field(b"\x12", scope_spans))


def _encode_span(span: Span) -> bytes:
    context, attributes, parent_id = span.context, span.attributes, span.parent_id
    parts = [
        _FIXED_FIELDS.pack(
            b"\x0a\x10",
            context.trace_id.to_bytes(16),
            b"\x12\x08",
            context.span_id.to_bytes(8),
            b"\x30",
            span.kind,
            b"\x39",
            span.start_ns,
            b"\x41",
            max(span.end_ns, span.start_ns),
            b"\x85\x01",
            _FLAGS_OF_CHILD if parent_id else _FLAGS_OF_ROOT,
        ),
        _encode_name(span.name),
        *map(_encode_span_attribute, attributes, attributes.values()),
    ]
    if parent_id:
        parts.append(b"\x22\x08" + parent_id.to_bytes(8))
    if context.state:
        parts.append(_text(b"\x1a", context.state))
    for event in span.events:
        parts.append(_encode_event(event.name, event.at_ns, event.attributes))
    if span.error is not None:
        parts.append(_encode_event("exception", span.end_ns, {"exception.message": span.error}))
        parts.append(_field(b"\x7a", _text(b"\x12", span.error) + _STATUS_ERROR))
    return _field(b"\x12", b"".join(parts))


@lru_cache(maxsize=_ATTRIBUTES_CACHED)
def _encode_name(name: str) -> bytes:
    return _text(b"\x2a", name)


@lru_cache(maxsize=_ATTRIBUTES_CACHED, typed=True)
def _encode_span_attribute(name: str, value: Value) -> bytes:
    return _field(b"\x4a", _encode_pair(name, value))


def _encode_event(name: str, at_ns: int, attributes: Mapping[str, Value]) -> bytes:
    head = _TIME.pack(b"\x09", at_ns) + _text(b"\x12", name)
    return _field(b"\x5a", head + _encode_attributes(b"\x1a", attributes))


def _encode_attributes(tag: bytes, attributes: Mapping[str, Value]) -> bytes:
    return b"".join([_field(tag, _encode_pair(*each)) for each in attributes.items()])


def _encode_pair(name: str, value: Value) -> bytes:
    if isinstance(value, str):
        content = _text(b"\x0a", value)
    else:
        content = (b"\x10" if isinstance(value, bool) else b"\x18") + _varint(value % 2**64)
    return _text(b"\x0a", name) + _field(b"\x12", content)


def _text(tag: bytes, text: str) -> bytes:
    return _field(tag, text.encode(errors="replace"))  # invalid UTF-8 would spoil the whole batch


def _field(tag: bytes, content: bytes) -> bytes:
    return tag + _varint(len(content)) + content
