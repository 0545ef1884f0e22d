"""Creates OpenTelemetry spans for attempts and steps, if the program uses OpenTelemetry.

An attempt's span is a child of the server's span, and a step's span is a child of the attempt's.
Replayed steps have no span, and spans opened by a handler during a replay aren't recorded.
"""

import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

from perdure.core.labels import LABEL_METADATA, parse_labels
from perdure.sdk.errors import AttemptOver, text_of

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

T = TypeVar("T")

API = "opentelemetry.trace"
"""The module whose presence shows that the program uses OpenTelemetry."""
_NAME = "perdure"
_RESUMED_SPAN = "perdure-resumed-span"  # the context key for the span of an attempt that replays
_EXPORT_MS = 5_000  # the timeout for flushing spans in a step's process


def is_used() -> bool:
    """Returns whether the program has imported OpenTelemetry."""
    return API in sys.modules


def add_current(headers: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of ``headers`` with the current W3C trace context added, if there is one.

    Header names are lowercased. Trace headers that are already present take precedence.
    """
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    found = dict[str, str]()
    TraceContextTextMapPropagator().inject(found)
    return found | {name.lower(): text for name, text in headers.items()}


def read_context() -> dict[str, str]:
    """Returns the current OpenTelemetry span context and baggage as headers.

    A step's subprocess passes the headers to ``enter_context`` to continue the trace.
    """
    from opentelemetry import propagate

    headers = dict[str, str]()
    propagate.inject(headers)
    return headers


def enter_context(headers: dict[str, str]) -> None:
    """Continues a trace from the headers that ``read_context`` returned."""
    from opentelemetry import context, propagate

    context.attach(propagate.extract(headers))


def export_spans() -> None:
    """Flushes any buffered spans, which would otherwise be lost when a step's subprocess exits."""
    if is_used():
        from opentelemetry import trace

        with suppress(Exception):  # the default provider can't flush, and an exporter may fail
            provider: Any = trace.get_tracer_provider()
            provider.force_flush(_EXPORT_MS)


# These two aren't context managers, because ``contextlib`` assigns to the ``__traceback__`` of an
# exception that passes through, which fails if the exception is a frozen dataclass.


async def trace_attempt(attempt: "HandlerAttempt", name: str, run: Callable[[], Awaitable[T]]) -> T:
    """Runs the handler in a span that covers one attempt.

    The span ends when the handler finishes or the attempt is over. Nothing is traced during a
    replay check.
    """
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    if not attempt.runs_steps:  # in a replay check, an unsampled parent suppresses all spans
        unsampled = trace.SpanContext(1, 1, is_remote=True, trace_flags=trace.TraceFlags(0))
        context.attach(trace.set_span_in_context(trace.NonRecordingSpan(unsampled)))
        return await run()
    parent = TraceContextTextMapPropagator().extract({"traceparent": attempt.traceparent})
    labels = {"perdure.invocation": attempt.start.name}
    span = trace.get_tracer(_NAME).start_span(name, parent, attributes=labels)
    if attempt.journal.is_replaying:
        parent = context.set_value(_RESUMED_SPAN, span, parent)
    context.attach(trace.set_span_in_context(_parent_class()(span, attempt), parent))
    try:
        return await run()
    except AttemptOver:
        raise
    except BaseException as error:  # bulkhead: re-raised below
        span.record_exception(error)
        span.set_status(trace.StatusCode.ERROR, text_of(error))
        raise
    finally:
        for label, value in parse_labels(str(attempt.labels or "")):
            span.set_attribute(LABEL_METADATA + label, value)
        span.end()


async def trace_step(name: str, run: Callable[[], Awaitable[T]]) -> T:
    """Runs one attempt of a step in its own span, nested under the handler's span."""
    from opentelemetry import context, trace

    parent: Any = trace.get_current_span()
    if not parent.get_span_context().trace_flags.sampled:
        # A span that the handler opened during the replay would hide this new step too.
        parent = context.get_value(_RESUMED_SPAN) or parent
    span = trace.get_tracer(_NAME).start_span(f"step {name}", trace.set_span_in_context(parent))
    token = context.attach(trace.set_span_in_context(span))
    try:
        return await run()
    except Exception as error:  # bulkhead: re-raised below
        span.record_exception(error)
        span.set_status(trace.StatusCode.ERROR, f"{type(error).__name__}: {text_of(error)}")
        raise
    finally:
        context.detach(token)
        span.end()


@cache
def _parent_class() -> Any:
    """Returns a span wrapper class that keeps replayed code out of the trace.

    An instance wraps an attempt's span. During a replay, the wrapper reports the span as unsampled,
    so the handler's child spans aren't recorded.
    """
    from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

    class Parent(NonRecordingSpan):
        def __init__(self, span: Any, attempt: "HandlerAttempt") -> None:
            real: SpanContext = span.get_span_context()
            super().__init__(real)
            self._span = span
            self._journal = attempt.journal
            self._unsampled = SpanContext(
                real.trace_id, real.span_id, False, TraceFlags(0), real.trace_state
            )

        def get_span_context(self) -> SpanContext:
            return self._unsampled if self._journal.is_replaying else super().get_span_context()

        def is_recording(self) -> bool:
            return not self._journal.is_replaying and bool(self._span.is_recording())

        def set_attribute(self, key: str, value: Any) -> None:
            self._span.set_attribute(key, value)

        def add_event(
            self, name: str, attributes: Any = None, timestamp: int | None = None
        ) -> None:
            if self.is_recording():
                self._span.add_event(name, attributes, timestamp)

    return Parent
