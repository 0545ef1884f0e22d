"""Spans of a node with a real SDK service and a real exporter."""

import asyncio
import json
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from msgspec.structs import replace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from tests.admin.metrics.metrics_harness import MetricsHarness, ScenarioRunner, ask
from tests.node.tracing.collector import Collector, TracedScenarioRunner

from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.core.secret import Secret
from perdure.node.tracing.spans import ingress_span, invocation_span, is_in_sample, trace_of

pytestmark = pytest.mark.slow

CALLER_SPAN = 0x00F067AA0BA902B7


def caller(trace_id: int, flags: str = "01") -> dict[str, str]:
    return {"traceparent": f"00-{trace_id:032x}-{CALLER_SPAN:016x}-{flags}"}


def test_spans_of_a_call(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        answer = await runner.harness.call("/Probe/hello?x=1", "you")
        invocation = parse_invocation_id(answer.headers["x-restate-id"])
        spans = await runner.collector.wait_trace(trace_of(invocation), 3)
        request = spans["ingress call"]
        whole, attempt = spans["invoke Probe/hello"], spans["attempt Probe/hello"]
        assert (request.kind, whole.kind, attempt.kind) == ("SERVER", "INTERNAL", "CLIENT")
        assert request.parent_id == 0
        assert request.span_id == whole.parent_id == ingress_span(invocation)
        assert whole.span_id == attempt.parent_id == invocation_span(invocation)
        assert request.start_ns <= attempt.start_ns <= attempt.end_ns <= request.end_ns
        assert whole.start_ns <= attempt.start_ns
        assert attempt.end_ns <= whole.end_ns
        assert {span.error for span in spans.values()} == {None}
        assert request.attributes == {
            "http.request.method": "POST",
            "url.path": "/Probe/hello",
            "http.response.status_code": 200,
            "restate.invocation.id": answer.headers["x-restate-id"],
        }
        assert whole.attributes["restate.invocation.target"] == "Probe/hello"
        assert whole.attributes["rpc.method"] == "Probe/hello"
        assert attempt.attributes["restate.attempt.outcome"] == "completed"
        assert str(attempt.attributes["restate.deployment.id"]).startswith("dp_")
        assert whole.resource["service.name"] == "perdure"
        assert whole.resource["service.namespace"] == "testing"
        assert whole.resource["service.instance.id"] == "one"
        assert runner.collector.headers[0][b"x-token"] == b"secret"

    runner.run(scenario())


def test_spans_have_labels(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        headers = {"x-perdure-labels": "show=late%20night"}
        answer = await runner.harness.call("/Probe/hello", "you", **headers)
        assert "x-perdure-applied" in answer.headers
        invocation = parse_invocation_id(answer.headers["x-restate-id"])
        spans = await runner.collector.wait_trace(trace_of(invocation), 3)
        for name in ("invoke Probe/hello", "attempt Probe/hello"):
            assert spans[name].attributes["perdure.label.show"] == "late night"
        assert spans["invoke Probe/hello"].attributes["perdure.invocation.outcome"] == "succeeded"

    runner.run(scenario())


def test_callers_trace_continues_in_the_service(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        trace_id = 0x0AF7651916CD43DD8448EB211C80319C
        answer = await runner.harness.call(
            "/Probe/attempt_headers", **caller(trace_id), tracestate="vendor=1"
        )
        spans = await runner.collector.wait_trace(trace_id, 3)
        attempt = spans["attempt Probe/attempt_headers"]
        assert spans["ingress call"].parent_id == CALLER_SPAN
        assert answer.json() == {
            "traceparent": f"00-{trace_id:032x}-{attempt.span_id:016x}-01",
            "tracestate": "vendor=1",
        }
        assert {span.state for span in spans.values()} == {"vendor=1"}

    runner.run(scenario())


def test_unsampled_trace_is_passed_on_but_not_exported(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        harness = runner.harness
        answer = await harness.call("/Probe/attempt_headers", **caller(0xBAD, "00"))
        _, trace, _, flags = answer.json()["traceparent"].split("-")
        assert (int(trace, 16), flags) == (0xBAD, "00")
        await harness.call("/Probe/hello", "later", **caller(0x600D))
        await runner.collector.wait_spans(0x600D, 3)
        assert not [span for span in runner.collector.spans if span.trace_id == 0xBAD]

    runner.run(scenario())


def test_steps_and_calls_are_children_of_the_attempt(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        trace_id = 0x57E9
        assert (await runner.harness.call("/Probe/steps", "go", **caller(trace_id))).status == 200
        spans = await runner.collector.wait_trace(trace_id, 7)
        attempt = spans["attempt Probe/steps"]
        first, second = spans["run first"], spans["run second"]
        assert first.parent_id == second.parent_id == attempt.span_id
        assert first.error is None
        assert attempt.start_ns <= first.start_ns <= first.end_ns
        assert first.end_ns <= second.start_ns <= second.end_ns <= attempt.end_ns
        target = attempt.attributes["restate.invocation.target"]
        assert first.attributes["restate.invocation.target"] == target == "Probe/steps"
        assert attempt.events == ["Call"]
        callee = spans["invoke Probe/hello"]
        assert callee.parent_id == attempt.span_id
        assert spans["attempt Probe/hello"].parent_id == callee.span_id

    runner.run(scenario())


def test_errors_of_failed_spans(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        harness, collector = runner.harness, runner.collector
        await harness.call("/Probe/stumble", "traces", **caller(0xFA11))
        *_, first, second, _, _ = await collector.wait_spans(0xFA11, 4)
        assert (first.name, second.name) == ("attempt Probe/stumble",) * 2
        assert first.attributes["restate.attempt.outcome"] == "retried"
        assert first.error is not None
        assert "stumbled" in first.error
        assert second.error is None
        assert second.attributes["restate.attempt.failures"] == 1
        assert first.parent_id == second.parent_id

        assert (await harness.call("/Probe/broken_step", **caller(0xB0))).status == 409
        spans = await collector.wait_trace(0xB0, 4)
        assert spans["run reserve"].error == "out of stock"
        assert spans["invoke Probe/broken_step"].error == "out of stock"
        assert spans["attempt Probe/broken_step"].error is None

        assert (await harness.call("/Probe/fall", **caller(0xFA112))).status == 500
        names = [span.name for span in await collector.wait_spans(0xFA112, 4)]
        assert names.count("attempt Probe/fall") == 2

    runner.run(scenario())


def test_repeated_request_is_in_the_same_trace(runner: TracedScenarioRunner) -> None:
    async def scenario() -> None:
        key = {"idempotency-key": "again"}
        answers = [await runner.harness.call("/Probe/hello", "you", **key) for _ in range(2)]
        invocation = parse_invocation_id(answers[0].headers["x-restate-id"])
        assert answers[1].headers["x-restate-id"] == answers[0].headers["x-restate-id"]
        spans = await runner.collector.wait_spans(trace_of(invocation), 4)
        requests = [span for span in spans if span.name == "ingress call"]
        assert len({span.span_id for span in requests}) == 2
        assert ingress_span(invocation) in {span.span_id for span in requests}

    runner.run(scenario())


def test_trace_continues_after_a_restart(tmp_path: Path, service: str) -> None:
    runner = TracedScenarioRunner(tmp_path)

    async def scenario() -> None:
        harness, trace_id = runner.harness, 0x5E57A27
        await harness.register(service)
        answer = await harness.call("/Probe/await_word/send", **caller(trace_id))
        text = answer.json()["invocationId"]
        invocation = parse_invocation_id(text)
        await runner.collector.wait_spans(trace_id, 2)  # the send, and the attempt that suspended
        await harness.restart()
        path = f"/restate/awakeables/{format_awakeable_id(invocation, 17)}/resolve"
        typed = {"content-type": "application/json"}
        body = json.dumps("word").encode()
        answer = await ask(harness.info.ingress_url, "POST", path, body, typed)
        assert answer.status == 202
        spans = await runner.collector.wait_spans(trace_id, 4)
        attempts = [span for span in spans if span.name == "attempt Probe/await_word"]
        outcomes = [span.attributes["restate.attempt.outcome"] for span in attempts]
        assert outcomes == ["suspended", "completed"]
        whole = spans[-1]
        assert whole.name == "invoke Probe/await_word"
        assert {span.parent_id for span in attempts} == {whole.span_id}
        assert whole.parent_id == spans[0].span_id == ingress_span(invocation)

    try:
        runner.run(scenario())
    finally:
        runner.close()


@pytest.mark.parametrize("scheme", ["grpc", "http"])  # plain HTTP is tried first
def test_spans_over_grpc(
    tmp_path: Path, service: str, monkeypatch: pytest.MonkeyPatch, scheme: str
) -> None:
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=test,k=a%20b")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "orders-engine")
    collector, headers = Collector(), list[dict[str, str]]()
    harness = MetricsHarness(tmp_path)

    async def export(request: ExportTraceServiceRequest, context: Any) -> bytes:
        headers.append(dict(context.invocation_metadata()))
        collector.add(request)
        return b""

    async def scenario() -> None:
        make_handler: Any = grpc.unary_unary_rpc_method_handler
        handler = make_handler(export, ExportTraceServiceRequest.FromString)
        name = "opentelemetry.proto.collector.trace.v1.TraceService"
        server = grpc.aio.server()
        server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(name, {"Export": handler}),)
        )
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        harness.config = replace(
            harness.config,
            tracing_endpoint=f"{scheme}://127.0.0.1:{port}/",
            tracing_headers=(("x-token", Secret("secret")),),
        )
        await harness.restart()
        await harness.register(service)
        answer = await harness.call("/Probe/hello", "you", **caller(0x69C))
        assert answer.status == 200
        span = (await collector.wait_trace(0x69C, 3))["invoke Probe/hello"]
        assert span.resource["service.name"] == "orders-engine"
        assert span.resource["service.instance.id"] == "one"
        assert span.resource["deployment.environment.name"] == "test"
        assert span.resource["k"] == "a b"
        assert headers[0]["x-token"] == "secret"
        await server.stop(None)

    runner = ScenarioRunner(harness)
    try:
        runner.run(scenario())
    finally:
        runner.close()


def test_ratio_selects_whole_traces_unless_the_caller_has_decided(
    tmp_path: Path, service: str
) -> None:
    runner = TracedScenarioRunner(tmp_path)
    harness, collector = runner.harness, runner.collector

    async def scenario() -> None:
        harness.config = replace(harness.config, tracing_sample_ratio=0.5)
        await harness.restart()
        await harness.register(service)
        traces = {True: set[int](), False: set[int]()}
        while not all(traces.values()):
            answer = await harness.call("/Probe/attempt_headers")
            _, trace, _, flags = answer.json()["traceparent"].split("-")
            assert (flags == "01") is is_in_sample(int(trace, 16), 0.5)
            traces[flags == "01"].add(int(trace, 16))
        await harness.call("/Probe/hello", "you", **caller(1, "00"))
        await harness.call("/Probe/hello", "you", **caller(2**64 - 1))
        for trace_id in (wanted := {*traces[True], 2**64 - 1}):
            await collector.wait_trace(trace_id, 3)
        assert {span.trace_id for span in collector.spans} == wanted

    try:
        runner.run(scenario())
    finally:
        runner.close()


def test_no_headers_without_tracing(tmp_path: Path, service: str) -> None:
    runner = ScenarioRunner(MetricsHarness(tmp_path))

    async def scenario() -> None:
        await runner.harness.register(service)
        answer = await runner.harness.call("/Probe/attempt_headers", **caller(0xAB5E27))
        assert answer.json() == {}

    try:
        runner.run(scenario())
    finally:
        runner.close()


def test_unreachable_collector_affects_no_call(tmp_path: Path, service: str) -> None:
    harness = MetricsHarness(tmp_path)
    harness.config = replace(harness.config, tracing_endpoint="http://127.0.0.1:1/")
    runner = ScenarioRunner(harness)

    async def scenario() -> None:
        await harness.register(service)
        for _ in range(3):
            assert (await harness.call("/Probe/hello", "you")).status == 200
        async with asyncio.timeout(8):
            await harness.restart()
        assert (await harness.call("/Probe/hello", "you")).status == 200

    try:
        runner.run(scenario())
    finally:
        runner.close()
