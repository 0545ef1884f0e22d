"""An OTLP collector that records the spans it gets."""

from pathlib import Path

from msgspec.structs import replace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span as WireSpan
from opentelemetry.proto.trace.v1.trace_pb2 import Status
from tests.admin.metrics.metrics_harness import MetricsHarness, ScenarioRunner
from tests.support.polling import until

from perdure.core.limits import MIB
from perdure.core.secret import Secret
from perdure.web.exchange import Exchange


class ReceivedSpan:
    """A span as the collector received it."""

    def __init__(self, span: WireSpan, resource: dict[str, str]) -> None:
        self.name = span.name
        self.kind = WireSpan.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_")
        self.trace_id = int.from_bytes(span.trace_id)
        self.span_id = int.from_bytes(span.span_id)
        self.parent_id = int.from_bytes(span.parent_span_id)
        self.start_ns, self.end_ns = span.start_time_unix_nano, span.end_time_unix_nano
        self.state = span.trace_state
        self.resource = resource
        self.attributes = {
            item.key: item.value.string_value or item.value.int_value for item in span.attributes
        }
        self.events = [event.name for event in span.events]
        is_error = span.status.code == Status.STATUS_CODE_ERROR
        self.error = span.status.message if is_error else None

    def __repr__(self) -> str:
        return f"{self.name} ({self.span_id:x} of {self.parent_id:x}, {self.error})"


class Collector:
    """The HTTP application of the collector."""

    body_bytes_max = 4 * MIB

    def __init__(self) -> None:
        self.spans: list[ReceivedSpan] = []
        self.headers: list[dict[bytes, bytes]] = []

    def on_exchange(self, exchange: Exchange) -> None:
        assert (exchange.method, exchange.target) == ("POST", "/v1/traces")
        self.headers.append(dict(exchange.headers))
        self.add(ExportTraceServiceRequest.FromString(exchange.body))
        exchange.respond(200, [(b"content-type", b"application/x-protobuf")])

    def add(self, request: ExportTraceServiceRequest) -> None:
        """Records the spans of a request."""
        for group in request.resource_spans:
            resource = {item.key: item.value.string_value for item in group.resource.attributes}
            for scope in group.scope_spans:
                self.spans += [ReceivedSpan(span, resource) for span in scope.spans]

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        raise AssertionError("batches are small")

    async def wait_trace(self, trace_id: int, count: int) -> dict[str, ReceivedSpan]:
        """Returns the spans of a trace by name, once ``count`` have arrived; names must differ."""
        found = {span.name: span for span in await self.wait_spans(trace_id, count)}
        assert len(found) == count, found
        return found

    async def wait_spans(self, trace_id: int, count: int) -> list[ReceivedSpan]:
        """Returns the spans of a trace in the order of their ends, once ``count`` have arrived."""

        def spans_of_trace() -> list[ReceivedSpan]:
            return [span for span in self.spans if span.trace_id == trace_id]

        await until(
            lambda: len(spans_of_trace()) >= count,
            what=lambda: f"{count} spans, but got {self.spans}",
        )
        assert len(spans_of_trace()) == count, spans_of_trace()
        return spans_of_trace()


class TracedScenarioRunner(ScenarioRunner):
    """A node that exports its spans to a collector."""

    def __init__(self, folder: Path) -> None:
        self.collector = Collector()
        super().__init__(MetricsHarness(folder))

    async def before(self, harness: MetricsHarness) -> None:
        url = await harness.serve(self.collector)
        harness.config = replace(
            harness.config, tracing_endpoint=url, tracing_headers=(("x-token", Secret("secret")),)
        )
