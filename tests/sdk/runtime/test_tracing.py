"""Spans of OpenTelemetry: one for each attempt and each step that runs, none for replays."""

import asyncio
from collections import Counter

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tests.sdk.handler_runs import make
from tests.sdk.simulated_server import SimulatedServer

from perdure import App, Service, step
from perdure.proto.frames import encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.serving.replay import Recording, replay

_PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def test_code_that_is_only_tried_has_no_spans(monkeypatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    tried = list[str]()
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def buy() -> None:
        with trace.get_tracer("user").start_as_current_span("part"):
            tried.append("part")

    start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
    frames = encode_frame(0, start) + encode_frame(0x400, wire.value(14, b""))
    assert asyncio.run(replay(App(shop), Recording("Shop", "buy", 7, frames))).problem is None
    assert tried and not exporter.get_finished_spans()


def test_new_step_under_a_replayed_span_is_traced(durable, monkeypatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)

    @step
    def charge() -> None: ...

    @make
    async def buy() -> None:
        with trace.get_tracer("user").start_as_current_span("buying"):
            await asyncio.sleep(3600)
            await charge()

    durable.run(buy)
    *_, charging, attempt = exporter.get_finished_spans()
    assert (charging.name, charging.parent) == ("step charge", attempt.context)


def test_rejected_definition_has_no_spans(durable, monkeypatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)

    @make
    async def buy() -> None:
        await asyncio.sleep(3600)

    async def edited() -> None:
        trace.get_tracer("user").start_span("rejected").end()

    run = durable.start(buy)
    buy.function, old = edited, buy.function
    buy.previous(old)
    durable.advance(hours=2)
    assert run.result is None
    assert [span.name for span in exporter.get_finished_spans()] == ["buy/buy"] * 2


def test_replays_have_no_spans(monkeypatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)

    @step
    def charge(number: int) -> int:
        return number

    @make
    async def buy() -> None:
        for number in range(3):
            with trace.get_tracer("user").start_as_current_span(f"part {number}"):
                await charge(number)
            await asyncio.sleep(1)

    server = SimulatedServer(buy.run, 3, cut=0, close=0.9)
    server.traceparent = _PARENT
    asyncio.run(server.run_on_loop())
    assert server.attempts > 2
    spans = exporter.get_finished_spans()
    found = Counter(span.name for span in spans)
    assert found.pop("buy/buy") == server.attempts
    assert found == {"part 0": 1, "part 1": 1, "part 2": 1, "step charge": 3}
    by_id = {span.context.span_id: span.name for span in spans}
    parents = {span.name: by_id.get(span.parent.span_id, "the server") for span in spans}
    assert parents["buy/buy"] == "the server"
    assert (parents["part 1"], parents["step charge"]) == ("buy/buy", "part 2")
    assert {f"{span.context.trace_id:x}" for span in spans} == {_PARENT[4:35].lstrip("0")}
