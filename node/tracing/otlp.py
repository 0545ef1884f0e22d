"""Exports spans with OpenTelemetry; the only module that imports its libraries.

The module is imported only if tracing is configured. The library sends batches on a thread of its
own. If the collector is unreachable or slow, spans are dropped, and nothing else is affected.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import Event, ReadableSpan, SpanProcessor
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags, TraceState

from perdure.core.clock import Clock, SystemClock
from perdure.core.limits import TRACE_EXPORT_MS, TRACE_SPANS_PER_BATCH_MAX, TRACE_SPANS_WAITING_MAX
from perdure.core.structured_logging import logger
from perdure.node.tracing.collector_address import CollectorAddress, read_collector_addresses
from perdure.node.tracing.spans import Context, Span, Value

log = logger("traces")

_EXPORT_INTERVAL_MS = 1_000


class OtlpSink:
    """Passes spans to the OpenTelemetry library."""

    def __init__(
        self, processor: SpanProcessor, exporter: "StoppableExporter", resource: Mapping[str, Value]
    ) -> None:
        self._processor = processor
        self._exporter = exporter
        # OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES come first: an operator has set them.
        self._resource = Resource(dict(resource)).merge(OTELResourceDetector().detect())
        self._scope = InstrumentationScope("perdure")

    @property
    def problem(self) -> str:
        return self._exporter.problem

    def emit(self, span: Span) -> None:
        """Queues a span without blocking."""
        parent = None
        if span.parent_id:
            parent = _context(span.context, span.parent_id, is_remote=True)
        failed = Status(StatusCode.ERROR, span.error)
        self._processor.on_end(
            ReadableSpan(
                name=span.name,
                context=_context(span.context, span.context.span_id, is_remote=False),
                parent=parent,
                resource=self._resource,
                attributes=span.attributes,
                events=_events(span),
                kind=SpanKind[span.kind.value],
                status=failed if span.error is not None else Status(StatusCode.UNSET),
                start_time=span.start_ns,
                end_time=max(span.end_ns, span.start_ns),
                instrumentation_scope=self._scope,
            )
        )

    def close(self) -> None:
        """Sends queued spans until a deadline. Blocks, so it must not run on the event loop."""
        self._exporter.begin_shutdown()
        self._processor.shutdown()


class Sender:
    """An exporter for one protocol, which ``make`` makes when it is first needed."""

    def __init__(self, protocol: str, make: Callable[[], SpanExporter]) -> None:
        self.protocol = protocol
        self._make = make
        self._exporter: SpanExporter | None = None

    def open(self) -> SpanExporter:
        """Connects if that wasn't done yet.

        Raises:
            InvalidConfiguration: the certificate for the collector can't be read.
        """
        if self._exporter is None:
            self._exporter = self._make()
        return self._exporter

    def close(self) -> None:
        if self._exporter is not None:
            self._exporter.shutdown()


class StoppableExporter(SpanExporter):
    """Sends batches over the protocol that the collector speaks, and ends soon with the node.

    If the first of ``senders`` fails, the next one gets the same batch. The one that succeeds is
    kept. After ``begin_shutdown``, the first failure or the deadline ends the export. The library
    alone would try each queued batch, for half a minute.
    """

    def __init__(self, senders: Sequence[Sender], endpoint: str, clock: Clock) -> None:
        self._senders = list(senders)
        self._endpoint = endpoint
        self._clock = clock
        self._shutdown_deadline: float | None = None
        self._has_failed = False

    @property
    def problem(self) -> str:
        """The reason why the last batch was lost, or ""."""
        protocols = " and ".join(each.protocol for each in self._senders)
        return (
            f"the collector hasn't accepted any traces over {protocols}" if self._has_failed else ""
        )

    def begin_shutdown(self) -> None:
        """Sets the deadline for the remaining spans."""
        self._has_failed = False
        self._shutdown_deadline = self._clock.monotonic() + TRACE_EXPORT_MS / 1000

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Sends a batch, unless the node stops and the export has failed or the time is over."""
        if self._is_late() or (self._shutdown_deadline is not None and self._has_failed):
            return SpanExportResult.FAILURE
        result = self._send(spans)
        has_failed = result is not SpanExportResult.SUCCESS
        if has_failed and not self._has_failed:
            log.warning("traces.export.failed", endpoint=self._endpoint)
        elif self._has_failed and not has_failed:
            log.info("traces.export.resumed", endpoint=self._endpoint)
        self._has_failed = has_failed
        return result

    def shutdown(self) -> None:
        """Ends the connections of all protocols that were tried."""
        for sender in self._senders:
            sender.close()

    def _is_late(self) -> bool:
        deadline = self._shutdown_deadline
        return deadline is not None and self._clock.monotonic() >= deadline

    def _send(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for sender in self._senders:
            if sender.open().export(spans) is SpanExportResult.SUCCESS:
                self._keep(sender)
                return SpanExportResult.SUCCESS
            if self._is_late():
                break
        return SpanExportResult.FAILURE

    def _keep(self, sender: Sender) -> None:
        if len(self._senders) == 1:
            return
        log.info("traces.protocol.found", endpoint=self._endpoint, protocol=sender.protocol)
        for other in self._senders:
            if other is not sender:
                other.close()
        self._senders = [sender]


def open_sink(
    endpoint: str, headers: Sequence[tuple[str, str]], resource: Mapping[str, Value]
) -> OtlpSink:
    """Returns an exporter to the OTLP collector at a URL of ``tracing-endpoint``.

    Raises:
        InvalidConfiguration: the certificate for the collector can't be read.
    """
    # The library's own messages would appear as plain text between the log's events.
    logging.getLogger("opentelemetry").addHandler(logging.NullHandler())
    addresses = read_collector_addresses(endpoint)
    senders = [Sender(each.protocol, partial(_open_exporter, each, headers)) for each in addresses]
    senders[0].open()  # a certificate that can't be read ends the start
    exporter = StoppableExporter(senders, endpoint, SystemClock())
    processor = BatchSpanProcessor(
        exporter,
        max_queue_size=TRACE_SPANS_WAITING_MAX,
        schedule_delay_millis=_EXPORT_INTERVAL_MS,
        max_export_batch_size=TRACE_SPANS_PER_BATCH_MAX,
        export_timeout_millis=TRACE_EXPORT_MS,
    )
    return OtlpSink(processor, exporter, resource)


def _open_exporter(address: CollectorAddress, headers: Sequence[tuple[str, str]]) -> SpanExporter:
    if address.is_grpc:
        from perdure.node.tracing.otlp_grpc import GrpcSpanExporter

        return GrpcSpanExporter(address, headers)
    return OTLPSpanExporter(
        endpoint=address.target, headers=dict(headers), timeout=TRACE_EXPORT_MS / 1000
    )


def _context(context: Context, span_id: int, *, is_remote: bool) -> SpanContext:
    flags = TraceFlags(TraceFlags.SAMPLED if context.is_sampled else TraceFlags.DEFAULT)
    state = TraceState.from_header([context.state]) if context.state else None
    return SpanContext(context.trace_id, span_id, is_remote, flags, state)


def _events(span: Span) -> list[Event]:
    events = [Event(event.name, event.attributes, event.at_ns) for event in span.events]
    if span.error is not None:
        events.append(Event("exception", {"exception.message": span.error}, span.end_ns))
    return events
