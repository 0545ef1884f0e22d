"""Creates spans for ingress requests, invocations, attempts and steps.

A span is built only when it ends, so an operation in progress needs just a few fields. Components
hold a ``Tracer | None``, so disabled tracing costs one comparison per call site.
"""

from collections import OrderedDict
from collections.abc import Callable

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.labels import LABEL_METADATA
from perdure.engine.outcomes import OUTCOME_NAMES
from perdure.engine.tables.invocations import (
    Failure,
    InvocationOutcome,
    Result,
    SourceKind,
    Spec,
    continued_at_ms,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.catalogue import Route
from perdure.node.tracing.attempt_spans import AttemptTrace
from perdure.node.tracing.spans import (
    TRACEPARENT,
    TRACESTATE,
    Context,
    Span,
    SpanKind,
    Value,
    ingress_span,
    invocation_span,
    is_in_sample,
    parse_traceparent,
    trace_of,
)
from perdure.proto import service_pb2 as pb
from perdure.web.codec_interface import Headers
from perdure.web.header_fields import combine

# The size of the LRU cache of trace contexts. On a miss, the context is read from the tables.
TRACE_CONTEXTS_MAX = 10_000


INVOCATION_ID = "restate.invocation.id"
TARGET = "restate.invocation.target"
_CLOCK_DRIFT_NS_MAX = 50_000_000


class Tracer:
    """Builds and emits a node's spans. It must be used only from the event loop."""

    def __init__(
        self, emit: Callable[[Span], None], clock: Clock, entropy: Entropy, ratio: float = 1.0
    ) -> None:
        self._ratio = ratio  # the sampling ratio for traces that start here
        self._emit = emit
        self._clock = clock
        self._entropy = entropy
        # Wall-clock times, including invocations' timestamps, are truncated to milliseconds. Adding
        # a millisecond ensures that span times never precede those timestamps.
        self._epoch_ns = (clock.now_ms() + 1) * 1_000_000 - int(clock.monotonic() * 1e9)
        # Each recent invocation's span context and parent span ID.
        self._contexts: OrderedDict[InvocationId, tuple[Context, int]] = OrderedDict()

    # --- Ingress --------------------------------------------------------------------------------

    def request_completed(
        self,
        request: tuple[str, str, str],
        headers: Headers,
        started: float,
        subject: tuple[InvocationId | None, bool],
        status: int,
    ) -> None:
        """Emits the span for a completed ingress request.

        Args:
            request: The request's kind, method and target.
            started: The monotonic time at which the request began.
            subject: The invocation concerned, and whether this request created it.
        """
        kind, method, target = request
        invocation, is_new = subject
        caller = _caller(headers)
        context = self._ingress_context(caller, invocation, is_new)
        if not context.is_sampled:
            return
        attributes: dict[str, Value] = {
            "http.request.method": method,
            "url.path": target.partition("?")[0],
            "http.response.status_code": status,
        }
        if status >= 500:
            attributes["error.type"] = str(status)
        if invocation is not None:
            attributes[INVOCATION_ID] = format_invocation_id(invocation)
        self.emit(
            Span(
                name=f"ingress {kind}",
                kind=SpanKind.SERVER,
                context=context,
                parent_id=caller.span_id if caller is not None else 0,
                start_ns=self.at_ns(started),
                end_ns=self.now_ns(),
                attributes=attributes,
                error=f"HTTP status {status}" if status >= 500 else None,
            )
        )

    def _ingress_context(
        self, caller: Context | None, invocation: InvocationId | None, is_new: bool
    ) -> Context:
        span_id = ingress_span(invocation) if invocation is not None and is_new else self.span_id()
        if caller is not None:
            return Context(caller.trace_id, span_id, caller.is_sampled, caller.state)
        if invocation is None:
            return self._root_context(self._entropy.bits(128) or 1, span_id)
        if cached := self._contexts.get(invocation):
            return Context(cached[0].trace_id, span_id, cached[0].is_sampled)
        return self._root_context(trace_of(invocation), span_id)

    def _root_context(self, trace_id: int, span_id: int) -> Context:
        return Context(trace_id, span_id, is_in_sample(trace_id, self._ratio))

    # --- Invocations ----------------------------------------------------------------------------

    def start_attempt(
        self,
        invocation: InvocationId,
        spec: Spec,
        store: PartitionStore,
        route: Route,
        version: int,
        failures: int,
    ) -> AttemptTrace:
        """Starts an attempt's span, recording its protocol version and prior failure count."""
        attributes: dict[str, Value] = {
            "restate.deployment.id": route.deployment_id,
            "restate.protocol.version": version,
            "restate.attempt.failures": failures,
            "server.address": route.origin.host,
            "server.port": route.origin.port,
        }
        parent, _ = self._context_of(invocation, spec, store)
        target, names = spec.target, _names(invocation, spec)
        return AttemptTrace(
            self,
            f"attempt {target.service}/{target.handler}",
            Context(parent.trace_id, self.span_id(), parent.is_sampled, parent.state),
            parent.span_id,
            names | attributes,
            {INVOCATION_ID: names[INVOCATION_ID], TARGET: names[TARGET]},
        )

    def invocation_ended(
        self,
        invocation: InvocationId,
        spec: Spec,
        store: PartitionStore,
        result: Result,
        outcome: InvocationOutcome,
    ) -> None:
        """Emits the span for a completed invocation."""
        context, parent_id = self._context_of(invocation, spec, store)
        self._contexts.pop(invocation, None)
        if not context.is_sampled:
            return
        failure = result if isinstance(result, Failure) else None
        attributes = _names(invocation, spec)
        attributes["perdure.invocation.outcome"] = OUTCOME_NAMES[outcome]
        if failure is not None:
            attributes["restate.invocation.failure.code"] = failure.code
        target = spec.target
        self.emit(
            Span(
                name=f"invoke {target.service}/{target.handler}",
                kind=SpanKind.INTERNAL,
                context=context,
                parent_id=parent_id,
                start_ns=(continued_at_ms(spec) or spec.created_at_ms) * 1_000_000,
                end_ns=self.now_ns(),
                attributes=attributes,
                error=failure.message if failure is not None else None,
            )
        )

    def _context_of(
        self, invocation: InvocationId, spec: Spec, store: PartitionStore
    ) -> tuple[Context, int]:
        cached = self._contexts.get(invocation)
        if cached is not None:
            self._contexts.move_to_end(invocation)
            return cached
        caller = _recorded_caller(invocation, store)
        span_id = invocation_span(invocation)
        if caller is not None:
            context = Context(caller.trace_id, span_id, caller.is_sampled, caller.state)
            parent_id = caller.span_id
        else:
            context, parent_id = self._root_context(trace_of(invocation), span_id), 0
        if spec.source.kind == SourceKind.INGRESS:
            parent_id = ingress_span(invocation)
        self._contexts[invocation] = (context, parent_id)
        if len(self._contexts) > TRACE_CONTEXTS_MAX:
            self._contexts.popitem(last=False)
        return context, parent_id

    # --- Used by attempts -----------------------------------------------------------------------

    def emit(self, span: Span) -> None:
        """Exports a span if its trace is sampled."""
        if span.context.is_sampled:
            self._emit(span)

    def span_id(self) -> int:
        """Returns a random span ID. Use it only if the ID needn't survive a restart."""
        return self._entropy.bits(64) or 1

    def now_ns(self) -> int:
        """Returns the current Unix time in nanoseconds.

        The time is the monotonic clock plus an offset, which is corrected if the result drifts too
        far from the wall clock.
        """
        now = self.at_ns(self._clock.monotonic())
        wall = self._clock.now_ms() * 1_000_000
        if abs(now - wall) > _CLOCK_DRIFT_NS_MAX:
            self._epoch_ns += wall - now
            return wall
        return now

    def at_ns(self, monotonic: float) -> int:
        """Converts a monotonic time to Unix nanoseconds."""
        return self._epoch_ns + int(monotonic * 1e9)


def _names(invocation: InvocationId, spec: Spec) -> dict[str, Value]:
    names: dict[str, Value] = {
        INVOCATION_ID: format_invocation_id(invocation),
        TARGET: spec.target.text(),
        "rpc.method": f"{spec.target.service}/{spec.target.handler}",
    }
    for name, value in spec.labels:
        names[LABEL_METADATA + name] = value
    return names


def _caller(headers: Headers) -> Context | None:
    if b"traceparent" not in dict(headers):
        return None
    combined = combine(headers)
    text = combined.get(TRACEPARENT)
    return parse_traceparent(text, combined.get(TRACESTATE, "")) if text else None


def _recorded_caller(invocation: InvocationId, store: PartitionStore) -> Context | None:
    """Returns the caller's trace context, from the request headers stored in the journal.

    Returns None if the journal is empty or the request had no valid ``traceparent`` header.
    """
    entry = store.journal.get(invocation, index_suffix(0))
    if entry is None:
        return None
    headers = pb.InputCommandMessage.FromString(entry.payload).headers
    by_name = {header.key.lower(): header.value for header in reversed(headers)}
    text = by_name.get(TRACEPARENT)
    return parse_traceparent(text, by_name.get(TRACESTATE, "")) if text else None
