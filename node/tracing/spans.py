"""Spans, and the W3C trace contexts that link them across processes.

A context is propagated in the ``traceparent`` header. If the caller doesn't send one, trace and
span IDs are derived from the invocation ID, so they are stable across restarts.
"""

import hashlib
import re
from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId

TRACEPARENT = "traceparent"
TRACESTATE = "tracestate"
_TRACEPARENT = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?",
    re.ASCII,
)
# The state is forwarded to services, so it must be a valid header value.
_TRACESTATE = re.compile(r"[!-~]([ -~]{0,510}[!-~])?", re.ASCII)

Value = str | int | bool


class SpanKind(IntEnum):
    """A span's role in a call. The values match OTLP's."""

    INTERNAL = 1
    SERVER = 2
    CLIENT = 3


class Context(msgspec.Struct, frozen=True, gc=False):
    """The trace context that identifies a span."""

    trace_id: int
    span_id: int
    is_sampled: bool = True
    # The vendor-specific ``tracestate``, which is propagated unchanged.
    state: str = ""

    def traceparent(self) -> str:
        """Formats this context as a ``traceparent`` header value."""
        return f"00-{self.trace_id:032x}-{self.span_id:016x}-{int(self.is_sampled):02x}"


class SpanEvent(msgspec.Struct, frozen=True, gc=False):
    """An event within a span. ``at_ns`` is a Unix timestamp in nanoseconds."""

    name: str
    at_ns: int
    attributes: dict[str, Value]


class Span(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A finished span."""

    name: str
    kind: SpanKind
    context: Context
    # 0 for the root span of a trace.
    parent_id: int
    start_ns: int
    end_ns: int
    attributes: dict[str, Value]
    events: tuple[SpanEvent, ...] = ()
    # None if the operation succeeded.
    error: str | None = None


def parse_traceparent(text: str, state: str = "") -> Context | None:
    """Parses a ``traceparent`` header, returning None if the header is invalid.

    ``state`` is the accompanying ``tracestate`` header. An invalid or oversized ``state`` is
    dropped.
    """
    match = _TRACEPARENT.fullmatch(text.strip())
    if match is None or (match[1] == "00" and match[5] is not None):
        return None
    kept = state if _TRACESTATE.fullmatch(state) else ""
    return Context(int(match[2], 16), int(match[3], 16), bool(int(match[4], 16) & 1), kept)


def is_in_sample(trace_id: int, ratio: float) -> bool:
    """Returns whether to sample a new trace. The result is deterministic, so all nodes agree."""
    return trace_id % 2**64 < ratio * 2**64


def trace_of(invocation: InvocationId) -> int:
    """Derives the trace ID for an invocation whose caller sent no trace context."""
    return _derive(invocation, b"trace", 16)


def invocation_span(invocation: InvocationId) -> int:
    """Derives an invocation's span ID from its invocation ID."""
    return _derive(invocation, b"invocation", 8)


def ingress_span(invocation: InvocationId) -> int:
    """Returns the span id of the ingress request that started an invocation."""
    return _derive(invocation, b"ingress", 8)


def _derive(invocation: InvocationId, role: bytes, size: int) -> int:
    return int.from_bytes(hashlib.blake2b(invocation, digest_size=size, person=role).digest()) or 1
