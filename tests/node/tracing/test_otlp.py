"""The bytes and requests that a collector receives, read with the official protobuf classes."""

import datetime
import gzip
import threading
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import grpc
import pytest
from google.rpc.error_details_pb2 import RetryInfo
from google.rpc.status_pb2 import Status
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, InstrumentationScope, KeyValue
from opentelemetry.proto.resource.v1.resource_pb2 import Resource
from opentelemetry.proto.trace.v1 import trace_pb2 as pb
from tests.support.polling import DEADLINE_SECONDS

from perdure.cli.security.private_authority import issue, make_authority
from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import TRACE_SPANS_PER_BATCH_MAX
from perdure.node.tracing.collector_address import CollectorAddress
from perdure.node.tracing.otlp import Sender, StoppableExporter, open_sink
from perdure.node.tracing.otlp_encoding import encode_request
from perdure.node.tracing.otlp_exporter import Exporter, read_timeout_s
from perdure.node.tracing.otlp_grpc import GrpcExporter
from perdure.node.tracing.otlp_http import HttpExporter
from perdure.node.tracing.spans import Context, Span, SpanEvent, SpanKind, Value


def make_span(number: int = 1, **attributes: Value) -> Span:
    return Span(
        name="run",
        kind=SpanKind.SERVER,
        context=Context(1, number),
        parent_id=0,
        start_ns=9,
        end_ns=8,
        attributes=attributes,
    )


def decode(content: bytes) -> list[pb.Span]:
    return [*ExportTraceServiceRequest.FromString(content).resource_spans[0].scope_spans[0].spans]


def text(key: str, value: str) -> KeyValue:
    return KeyValue(key=key, value=AnyValue(string_value=value))


@pytest.mark.parametrize("error", ["", "épuisé", "x" * 70_000], ids=len)
def test_request_equals_the_official_message(error: str) -> None:
    span = Span(
        name="run first",
        kind=SpanKind.CLIENT,
        context=Context(2**128 - 2, 2**64 - 3, True, "vendor=1"),
        parent_id=3,
        start_ns=2**62,
        end_ns=2**62 + 5,
        attributes={"text": "a"},
        events=(SpanEvent("Call", 1_500, {}),),
        error=error,
    )
    raised = [text("exception.message", error)]
    wanted = pb.Span(
        trace_id=(2**128 - 2).to_bytes(16),
        span_id=(2**64 - 3).to_bytes(8),
        parent_span_id=(3).to_bytes(8),
        trace_state="vendor=1",
        flags=0x300,
        name="run first",
        kind=pb.Span.SPAN_KIND_CLIENT,
        start_time_unix_nano=2**62,
        end_time_unix_nano=2**62 + 5,
        attributes=[text("text", "a")],
        events=[
            pb.Span.Event(name="Call", time_unix_nano=1_500),
            pb.Span.Event(name="exception", time_unix_nano=2**62 + 5, attributes=raised),
        ],
        status=pb.Status(code=pb.Status.STATUS_CODE_ERROR, message=error),
    )
    scope = pb.ScopeSpans(scope=InstrumentationScope(name="perdure"), spans=[wanted, wanted])
    group = pb.ResourceSpans(resource=Resource(attributes=[text("a", "b")]), scope_spans=[scope])
    found = ExportTraceServiceRequest.FromString(encode_request({"a": "b"}, [span, span]))
    assert found == ExportTraceServiceRequest(resource_spans=[group])


def test_root_span_has_no_parent_no_status_and_no_negative_duration() -> None:
    [span] = decode(encode_request({}, [make_span()]))
    assert (span.parent_span_id, span.flags, span.HasField("status")) == (b"", 0x100, False)
    assert span.start_time_unix_nano == span.end_time_unix_nano == 9


def test_attributes_keep_their_types() -> None:
    values: list[Value] = [1, True, 0, False, "", -1, 127, 128, 2**63 - 1, "ü" * 64, "\udc80"]
    spans = decode(encode_request({}, [make_span(value=each) for each in values]))
    found = [span.attributes[0].value.ListFields()[0][1] for span in spans]
    assert repr(found) == repr([*values[:-1], "?"])


class _Collector(HTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1/traces"
        self.statuses = list[int]()  # of the next responses, before 200
        self.retry_after = ""
        self.requests = list[tuple[dict[str, str], bytes]]()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        assert isinstance(self.server, _Collector)
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append((headers, self.rfile.read(int(headers["content-length"]))))
        self.send_response_only(self.server.statuses.pop(0) if self.server.statuses else 200)
        if self.server.retry_after:
            self.send_header("retry-after", self.server.retry_after)
        self.end_headers()


@pytest.fixture
def collector() -> Iterator[_Collector]:
    with _Collector() as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


def test_closing_sends_every_queued_span_in_batches(collector: _Collector) -> None:
    sink, numbers = open_sink(collector.url, (), {}), range(1, 2 * TRACE_SPANS_PER_BATCH_MAX + 9)
    for number in numbers:
        sink.emit(make_span(number))
    sink.close()
    batches = [decode(body) for _, body in collector.requests]
    assert [int.from_bytes(span.span_id) for batch in batches for span in batch] == [*numbers]
    assert max(map(len, batches)) <= TRACE_SPANS_PER_BATCH_MAX


@pytest.mark.parametrize(
    ("name", "decompress"), [("gzip", gzip.decompress), ("deflate", zlib.decompress)]
)
def test_variables_set_headers_and_compression(
    collector: _Collector,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    decompress: Callable[[bytes], bytes],
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "X-Team=a%20b,X-Token=overridden")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", "none")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", name)
    assert HttpExporter(collector.url, [("x-token", "setting")]).export(b"batch", DEADLINE_SECONDS)
    [(headers, body)] = collector.requests
    assert (headers["x-team"], headers["x-token"]) == ("a b", "setting")
    assert headers["content-type"] == "application/x-protobuf"
    assert (headers["content-encoding"], decompress(body)) == (name, b"batch")


class _VirtualTime(threading.Event):
    """A clock, and an event whose waits advance that clock instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.delays = list[float]()

    def monotonic(self) -> float:
        return sum(self.delays)

    def wait(self, timeout: float) -> bool:
        self.delays.append(max(timeout, 0))
        return False


def export(*exporters: Exporter) -> tuple[bool, list[float]]:
    """Returns whether a batch was accepted, and the delays before its retries."""
    time = _VirtualTime()
    senders = [Sender("any", lambda each=each: each) for each in exporters]
    retrying = StoppableExporter(senders, "collector", time)
    retrying._is_stopping = time
    try:
        return retrying.export(lambda: b"batch"), time.delays
    finally:
        retrying.shutdown()


def backoff(*seconds: float) -> object:
    return pytest.approx([1.15 * each for each in seconds], rel=0.15)


@pytest.mark.parametrize(
    ("statuses", "retry_after", "expected"),
    [
        ([400], "1", (False, [])),
        ([500], "", (False, [])),
        ([502, 503, 504], "", (True, backoff(1, 2, 4))),
        ([503] * 6, "", (False, backoff(1, 2, 4, 8, 16))),
        ([429], "30", (True, [30])),
        ([429], "Sat, 01 Jan 2000 00:00:00 GMT", (True, [0])),
        ([429], "soon", (True, backoff(1))),
        ([429, 429], "70", (False, [70])),
    ],
)
def test_http_retries_transient_failures_within_the_timeout(
    collector: _Collector,
    monkeypatch: pytest.MonkeyPatch,
    statuses: list[int],
    retry_after: str,
    expected: object,
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "120")
    collector.statuses, collector.retry_after = [*statuses], retry_after
    assert export(HttpExporter(collector.url, ())) == expected


@pytest.mark.parametrize("text", ["10s", "0", "nan"])
def test_invalid_timeout_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, text: str
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", text)
    with caplog.at_level("INFO", logger="perdure"):
        assert read_timeout_s() == 10
    assert "traces.variable.ignored" in caplog.messages


@contextmanager
def grpc_collector(
    on_call: Callable[[grpc.ServicerContext], None], tls: grpc.ServerCredentials | None = None
) -> Iterator[CollectorAddress]:
    handler = grpc.unary_unary_rpc_method_handler(lambda _, context: on_call(context) or b"")
    name, address = "opentelemetry.proto.collector.trace.v1.TraceService", "127.0.0.1:0"
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(
            threads, [grpc.method_handlers_generic_handler(name, {"Export": handler})]
        )
        port = server.add_secure_port(address, tls) if tls else server.add_insecure_port(address)
        server.start()
        try:
            yield CollectorAddress(True, tls is not None, f"127.0.0.1:{port}")
        finally:
            server.stop(None).wait()


@pytest.mark.parametrize(
    ("code", "trailer", "expected"),
    [
        ("INVALID_ARGUMENT", "other-bin", (False, [])),
        ("UNAVAILABLE", "other-bin", (True, backoff(1))),
        ("UNAVAILABLE", "google.rpc.retryinfo-bin", (True, [3])),
        ("RESOURCE_EXHAUSTED", "grpc-status-details-bin", (True, [3])),
    ],
)
def test_grpc_retries_transient_failures(
    monkeypatch: pytest.MonkeyPatch, code: str, trailer: str, expected: object
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "120")
    codes, retry, status = [grpc.StatusCode[code]], RetryInfo(retry_delay={"seconds": 3}), Status()
    status.details.add().Pack(retry)

    def fail_once(context: grpc.ServicerContext) -> None:
        if codes:
            message = status if "status" in trailer else retry
            context.set_trailing_metadata([(trailer, message.SerializeToString())])
            context.abort(codes.pop(), "busy")

    with grpc_collector(fail_once) as address:
        assert export(GrpcExporter(address, ())) == expected


def test_other_protocol_is_tried_before_any_retry() -> None:
    with grpc_collector(lambda _: None) as address:
        http = HttpExporter(f"http://{address.target}/v1/traces", ())
        assert export(http, GrpcExporter(address, ())) == (True, [])


def test_variables_set_grpc_headers_and_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    authority = make_authority(now)
    own = issue(authority, ["127.0.0.1"], now, 1)
    files = {
        "CERTIFICATE": authority.certificate,
        "CLIENT_CERTIFICATE": own.certificate,
        "CLIENT_KEY": own.key,
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
        monkeypatch.setenv(f"OTEL_EXPORTER_OTLP_{name}", str(tmp_path / name))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "X-Team=a%20b,X-Token=overridden")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")
    tls = grpc.ssl_server_credentials([(own.key, own.certificate)], authority.certificate, True)
    headers = dict[str, str]()
    with (
        grpc_collector(
            lambda context: headers.update(context.invocation_metadata()), tls
        ) as address,
        closing(GrpcExporter(address, [("X-Token", "setting")])) as exporter,
    ):
        assert exporter.export(b"batch", DEADLINE_SECONDS)
    assert (headers["x-team"], headers["x-token"]) == ("a b", "setting")


def test_missing_credential_provider_is_reported(
    collector: _Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER", "absent")
    with pytest.raises(InvalidConfiguration, match="'absent' is not installed"):
        open_sink(collector.url, (), {})
