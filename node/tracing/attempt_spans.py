"""Traces an attempt and its steps, and propagates the trace context.

The attempt gets one span, and each step gets a child span. A step's span normally starts when the
service sends the step's command. On a retry, that command is already in the journal and isn't sent
again. The span then starts when the command is replayed to the service.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from perdure.engine.commands.effects import Append, CompleteRun, Effect
from perdure.engine.tables.journal import CallInfo, Entry
from perdure.node.registry.callee import Callee, Resolver
from perdure.node.tracing.spans import (
    TRACEPARENT,
    TRACESTATE,
    Context,
    Span,
    SpanEvent,
    SpanKind,
    Value,
)
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.journal_commands import type_name
from perdure.web.codec_interface import Headers

# The maximum number of commands recorded as events on an attempt's span. 128 is the usual limit.
TRACE_EVENTS_MAX = 128


UNFINISHED = "the step didn't complete in this attempt"
_WITHOUT_EVENT = frozenset((T.RUN_COMMAND, T.OUTPUT_COMMAND))


class Spans(Protocol):
    """The part of ``Tracer`` that attempts use."""

    def emit(self, span: Span) -> None: ...

    def span_id(self) -> int: ...

    def now_ns(self) -> int: ...


class _Step(msgspec.Struct):
    name: str
    start_ns: int


class AttemptTrace:
    """Tracks the open spans of an attempt and its steps."""

    def __init__(
        self,
        spans: Spans,
        name: str,
        context: Context,
        parent_id: int,
        attributes: dict[str, Value],
        step_attributes: dict[str, Value],
    ) -> None:
        self._spans = spans
        self._name = name
        self.context = context
        self._parent_id = parent_id
        self._attributes = attributes
        self._step_attributes = step_attributes
        self._is_replaying = True
        self._start_ns = spans.now_ns()
        self._steps: dict[int, _Step] = {}
        self._events: list[SpanEvent] = []

    def headers(self) -> Headers:
        """Returns the headers that make the service's spans children of this attempt."""
        headers: Headers = [(TRACEPARENT.encode(), self.context.traceparent().encode())]
        if self.context.state:
            headers.append((TRACESTATE.encode(), self.context.state.encode()))
        return headers

    def resolver(self, inner: Resolver) -> Resolver:
        """Wraps a resolver so that it propagates the trace context to called handlers."""
        return _TracingResolver(inner, self.context)

    def sent(self, entry: Entry) -> None:
        """Updates the trace when a journal entry is sent to the service.

        Replaying a step's command opens a span, because the step may run again. If the step's
        completion follows, the step won't run, so the span is discarded.
        """
        if not self.context.is_sampled:
            return
        if entry.type == T.RUN_COMMAND and self._is_replaying:  # `received` handles new commands
            self._begin_step(entry.payload)
        elif entry.type == T.RUN_COMPLETION:
            self._steps.pop(pb.NotificationMessage.FromString(entry.payload).completion_id, None)

    def received(self, effects: Sequence[Effect]) -> None:
        """Updates the trace with the commands and step results received from the service.

        Each step gets a child span. Other commands, except for the handler's output, become events
        on the attempt's span.
        """
        if not self.context.is_sampled:
            return
        for effect in effects:
            if isinstance(effect, CompleteRun):
                step = self._steps.pop(effect.completion_id, None)
                if step is not None:
                    self._end_step(step, _failure(effect.payload) if effect.failed else None)
            elif isinstance(effect, Append):
                self._is_replaying = False
                if effect.type_code == T.RUN_COMMAND:
                    self._begin_step(effect.payload)
                elif effect.type_code not in _WITHOUT_EVENT:
                    self._add_event(type_name(effect.type_code))

    def end(self, outcome: str, error: str | None) -> None:
        """Ends and emits the attempt's span. ``error`` is the failure message, if any.

        The spans of unfinished steps are emitted as errors if the attempt failed, and are discarded
        otherwise.
        """
        for step in self._steps.values():
            if error is not None:
                self._end_step(step, UNFINISHED)
        self._steps.clear()
        self._spans.emit(
            Span(
                name=self._name,
                kind=SpanKind.CLIENT,
                context=self.context,
                parent_id=self._parent_id,
                start_ns=self._start_ns,
                end_ns=self._spans.now_ns(),
                attributes={**self._attributes, "restate.attempt.outcome": outcome},
                events=tuple(self._events),
                error=error,
            )
        )

    def _add_event(self, name: str) -> None:
        if len(self._events) < TRACE_EVENTS_MAX:
            self._events.append(SpanEvent(name, self._spans.now_ns(), {}))

    def _begin_step(self, payload: bytes) -> None:
        command = pb.RunCommandMessage.FromString(payload)
        step = _Step(command.name, self._spans.now_ns())
        self._steps[command.result_completion_id] = step

    def _end_step(self, step: _Step, error: str | None) -> None:
        context = self.context
        self._spans.emit(
            Span(
                name=f"run {step.name}".rstrip(),
                kind=SpanKind.INTERNAL,
                context=Context(
                    context.trace_id, self._spans.span_id(), context.is_sampled, context.state
                ),
                parent_id=context.span_id,
                start_ns=step.start_ns,
                end_ns=self._spans.now_ns(),
                attributes=self._step_attributes,
                error=error,
            )
        )


class _TracingResolver:
    def __init__(self, inner: Resolver, context: Context) -> None:
        self._inner = inner
        self._context = context

    def resolve(self, callee: Callee) -> CallInfo:
        call = self._inner.resolve(callee)
        return msgspec.structs.replace(call, traceparent=self._context.traceparent())


def _failure(payload: bytes) -> str:
    return pb.NotificationMessage.FromString(payload).failure.message
