"""Trace contexts and their headers, derived ids, sampling, and the choice of a protocol."""

import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration
from perdure.core.ids import make_invocation_id
from perdure.engine.commands.effects import Append, CompleteRun
from perdure.engine.tables.journal import Entry
from perdure.node import tracing
from perdure.node.tracing.attempt_spans import AttemptTrace
from perdure.node.tracing.export import start_tracing
from perdure.node.tracing.otlp import Sender, StoppableExporter
from perdure.node.tracing.otlp_exporter import Exporter
from perdure.node.tracing.spans import (
    Context,
    Span,
    ingress_span,
    invocation_span,
    is_in_sample,
    parse_traceparent,
    trace_of,
)
from perdure.node.tracing.tracer import Tracer
from perdure.proto.frames import MessageType
from perdure.proto.service_pb2 import RunCommandMessage

GOOD = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01"


def test_traceparent_round_trip() -> None:
    context = parse_traceparent(GOOD, "vendor=1")
    assert context is not None
    assert context == Context(
        0x0AF7651916CD43DD8448EB211C80319C, 0x00F067AA0BA902B7, True, "vendor=1"
    )
    assert context.traceparent() == GOOD
    unwanted = parse_traceparent(GOOD.removesuffix("01") + "00")
    assert unwanted is not None
    assert not unwanted.is_sampled


@pytest.mark.parametrize(
    ("text", "is_sampled"),
    [
        (f"  {GOOD}\t", True),
        (GOOD.removesuffix("01") + "ff", True),
        (GOOD.removesuffix("01") + "fe", False),
        ("cc" + GOOD.removeprefix("00"), True),
        ("cc" + GOOD.removeprefix("00") + "-what-comes-next", True),
    ],
)
def test_other_valid_traceparents(text: str, is_sampled: bool) -> None:
    context = parse_traceparent(text)
    assert context is not None
    assert context.is_sampled is is_sampled


@pytest.mark.parametrize(
    "text",
    [
        "",
        "00",
        GOOD + "-more",
        GOOD + "0",
        GOOD.upper(),
        "ff" + GOOD.removeprefix("00"),
        GOOD.replace("0af7651916cd43dd8448eb211c80319c", "0" * 32),
        GOOD.replace("00f067aa0ba902b7", "0" * 16),
        GOOD.replace("-", "_"),
        GOOD.replace("0af", "xyz"),
    ],
)
def test_invalid_traceparents_are_ignored(text: str) -> None:
    assert parse_traceparent(text) is None


@pytest.mark.parametrize("state", ["a=1\r\nhost: x", " a=1", "a=1 ", "ä=1", "a" * 513])
def test_invalid_tracestate_is_dropped(state: str) -> None:
    context = parse_traceparent(GOOD, state)
    assert context is not None
    assert context.state == ""


def test_derived_ids_are_fixed_and_differ() -> None:
    one, two = make_invocation_id(1, 2), make_invocation_id(1, 3)
    assert (trace_of(one), invocation_span(one), ingress_span(one)) == (
        0x5925E9EC15A528820150DAEDB829AC12,
        0x1C7494370B80EEAC,
        0x70AC0209D89B0C74,
    )
    ids = {make(which) for which in (one, two) for make in (invocation_span, ingress_span)}
    assert len(ids) == 4
    assert all(0 < number < 1 << 64 for number in ids)
    assert 0 < trace_of(two) < 1 << 128


def sender(exporter: Exporter, protocol: str = "HTTP") -> Sender:
    return Sender(protocol, lambda: exporter)


def test_sample_has_its_ratio_and_includes_smaller_samples() -> None:
    traces = [trace_of(make_invocation_id(1, number)) for number in range(1, 2_001)]
    none, tenth, half, whole = (
        {each for each in traces if is_in_sample(each, ratio)} for ratio in (0, 0.1, 0.5, 1)
    )
    assert set() == none < tenth < half < whole == set(traces)
    assert 150 < len(tenth) < 250
    assert is_in_sample(2**128 - 1, 1.0)


def test_finished_step_is_not_restarted_when_its_command_is_acknowledged() -> None:
    spans = list[Span]()
    tracer = Tracer(spans.append, SystemClock(), SystemEntropy())
    trace = AttemptTrace(tracer, "attempt", Context(1, 2), 3, {}, {})
    command = RunCommandMessage(name="pay", result_completion_id=1).SerializeToString()
    trace.received([Append(MessageType.RUN_COMMAND, command), CompleteRun(1, b"", False)])
    trace.sent(Entry(MessageType.RUN_COMMAND, command, 0))
    trace.end("failed", "lost")
    assert [(each.name, each.error) for each in spans] == [("run pay", None), ("attempt", "lost")]


def test_missing_libraries_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "perdure.node.tracing.otlp")
    monkeypatch.delattr(tracing, "otlp")
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    for name in [name for name in sys.modules if name.startswith("opentelemetry.")]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(InvalidConfiguration, match=r"pip install 'perdure\[traces\]'"):
        start_tracing("http://127.0.0.1:4318/", (), {})


class _CountingExporter:
    def __init__(self, *, is_accepted: bool) -> None:
        self.tries = 0
        self._is_accepted = is_accepted

    def export(self, request: bytes, timeout_s: float) -> bool:
        self.tries += 1
        return self._is_accepted

    def close(self) -> None:
        pass


def test_shutdown_tries_a_failing_collector_once(caplog: pytest.LogCaptureFixture) -> None:
    failing = _CountingExporter(is_accepted=False)
    exporter = StoppableExporter([sender(failing)], "http://collector/", SystemClock())
    with caplog.at_level("INFO", logger="perdure"):
        for _ in range(3):
            exporter.export(bytes)
    assert failing.tries == 3
    assert [record.getMessage() for record in caplog.records] == ["traces.export.failed"]
    exporter.begin_shutdown()
    for _ in range(16):
        assert not exporter.export(bytes)
    assert failing.tries == 4


def test_the_protocol_that_works_is_kept(caplog: pytest.LogCaptureFixture) -> None:
    failing, working = _CountingExporter(is_accepted=False), _CountingExporter(is_accepted=True)
    senders = [sender(failing), sender(working, "gRPC")]
    exporter = StoppableExporter(senders, "http://collector/", SystemClock())
    with caplog.at_level("INFO", logger="perdure"):
        for _ in range(2):
            assert exporter.export(bytes)
    assert (failing.tries, exporter.problem) == (1, "")
    assert [record.getMessage() for record in caplog.records] == ["traces.protocol.found"]


class _NanosecondClock:
    """An exact time; the wall clock rounds it to milliseconds, the monotonic clock does not."""

    def __init__(self, now_ns: int) -> None:
        self.true_ns = now_ns

    def now_ms(self) -> int:
        return self.true_ns // 1_000_000

    def monotonic(self) -> float:
        return (self.true_ns % 10**12) / 1e9


@given(st.integers(0, 10**9), st.lists(st.integers(0, 10**8)))
def test_times_are_not_before_their_milliseconds(offset: int, steps: list[int]) -> None:
    clock = _NanosecondClock(1_795_530_000_000_000_000 + offset)
    tracer = Tracer(lambda span: None, clock, SystemEntropy())
    for step in steps:
        before = tracer.now_ns()
        clock.true_ns += step
        assert clock.now_ms() * 1_000_000 <= tracer.now_ns() <= clock.true_ns + 2_000_000
        assert before <= tracer.now_ns()
