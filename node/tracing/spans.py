"""Spans, and the trace contexts that connect them across processes.

A context is sent in the header ``traceparent`` (W3C Trace Context). If a caller sends none, ids are
derived from the invocation's id, so they are the same after a restart.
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
# The value is sent in a header again, so it must be valid there.
_TRACESTATE = re.compile(r"[!-~]([ -~]{0,510}[!-~])?", re.ASCII)

Value = str | int | bool


class SpanKind(IntEnum):
    """A span's side of a call, with the numbers of OTLP."""

    INTERNAL = 1
    SERVER = 2
    CLIENT = 3


class Context(msgspec.Struct, frozen=True, gc=False):
    """A position in a trace. ``state`` has the fields of tracing vendors, which are passed on."""

    trace_id: int
    span_id: int
    is_sampled: bool = True
    state: str = ""

    def traceparent(self) -> str:
        """Returns the header that makes spans of another process children of this one."""
        return f"00-{self.trace_id:032x}-{self.span_id:016x}-{int(self.is_sampled):02x}"


class SpanEvent(msgspec.Struct, frozen=True, gc=False):
    """An event within a span; its time is in nanoseconds since the epoch."""

    name: str
    at_ns: int
    attributes: dict[str, Value]


class Span(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A finished span. ``parent_id`` 0: the root of a trace. ``error`` None: it succeeded."""

    name: str
    kind: SpanKind
    context: Context
    parent_id: int
    start_ns: int
    end_ns: int
    attributes: dict[str, Value]
    events: tuple[SpanEvent, ...] = ()
    error: str | None = None


def parse_traceparent(text: str, state: str = "") -> Context | None:
    """Returns the context in a header, or None if it is invalid.

    A ``state`` that is too long, or that no header can carry, is dropped.
    """
    match = _TRACEPARENT.fullmatch(text.strip())
    if match is None or (match[1] == "00" and match[5] is not None):
        return None
    kept = state if _TRACESTATE.fullmatch(state) else ""
    return Context(int(match[2], 16), int(match[3], 16), bool(int(match[4], 16) & 1), kept)


def is_in_sample(trace_id: int, ratio: float) -> bool:
    """Decides whether to record a new trace. It depends only on the id, so all nodes agree."""
    return trace_id % 2**64 < ratio * 2**64


def trace_of(invocation: InvocationId) -> int:
    """Returns the trace id of an invocation without a caller's context."""
    return _derive(invocation, b"trace", 16)


def invocation_span(invocation: InvocationId) -> int:
    """Returns the id of an invocation's span."""
    return _derive(invocation, b"invocation", 8)


def ingress_span(invocation: InvocationId) -> int:
    """Returns the span id of the ingress request that started an invocation."""
    return _derive(invocation, b"ingress", 8)


def _derive(invocation: InvocationId, role: bytes, size: int) -> int:
    return int.from_bytes(hashlib.blake2b(invocation, digest_size=size, person=role).digest()) or 1
