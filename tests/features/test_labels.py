"""Labels and deadlines in the fixture, from handlers and from clients."""

import asyncio
import logging
from datetime import UTC, datetime, timedelta

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tests.embed.inverting_codec import Inverting
from tests.sdk.handler_runs import make
from tests.sdk.simulated_server import SimulatedServer

from perdure import (
    App,
    DeadlineExceeded,
    Embedded,
    Object,
    Retry,
    Saga,
    Service,
    TerminalError,
    continue_as_new,
    handler,
    label,
    logger,
    now,
    signal,
    step,
    sync,
)
from perdure.core.ids import format_invocation_id
from perdure.engine.invocations import attempts, journal_writer
from perdure.testing import Durable, Stuck

shows = Service("Shows", elsewhere=True)
blocking = sync.Service("Blocking", elsewhere=True)
log = logger("test_labels")
done = list[str]()


@step
async def work(name: str) -> None:
    log.warning("working on %s", name)
    done.append(name)


@step(retry=Retry(first=1, factor=1))
async def send_sms() -> None:
    done.append("sms")
    raise ConnectionError("the gateway is down")


@shows.handler(labels={"part": "{input:}"})
async def encode(part: str) -> None:
    await work(part)


@shows.handler(labels={"show": "{input:}"})
async def publish(show: str) -> None:
    label(stage="encoding")
    await encode("audio")
    label(stage="approval")
    await signal("approved", bool)
    label(stage="review")
    await signal("approved", bool)
    await encode.using(labels={"stage": None, "take": 2})("video")
    label(stage="done")


@blocking.handler
def convert() -> None:
    sync.label({"file.kind": "mp4"})
    sync.sleep(3600)
    sync.label(stage="done")


@shows.handler
async def label_too_much(is_child: bool) -> None:
    label({f"a{number}": 1 for number in range(16)})
    await encode("one more") if is_child else label(b=1)


@shows.handler(deadline=timedelta(minutes=5))
async def book() -> None:
    async with Saga() as saga:
        saga.undo(work, "refund")
        await work("charge")
        await asyncio.sleep(3600)


@shows.handler(deadline=3.5)
async def log_in() -> None:
    await send_sms()


@shows.handler(deadline=100, labels={"loop": "poll"})
async def poll(round: int) -> None:
    label(round=round)
    await asyncio.sleep(30)
    continue_as_new(round + 1)


class Phone(Object, elsewhere=True):
    @handler
    async def hold(self) -> None:
        await asyncio.sleep(600)

    @handler
    async def ring(self) -> None:
        await work("ring")


@shows.handler
async def ring_busy_phone() -> str:
    Phone("a").hold.send()
    try:
        await Phone("a").ring.using(deadline=now() + timedelta(seconds=60))()
    except DeadlineExceeded:
        return "expired"
    return "rang"


@shows.handler
async def ring_later() -> None:
    await Phone("b").ring.using(delay=3600, deadline=60).send().result()


@pytest.fixture
def stored(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> dict[str, list[dict[str, str]]]:
    """Returns the labels that the engine has given each invocation, in order."""
    durable.serve(shows, blocking, Phone)
    done.clear()
    found = dict[str, list[dict[str, str]]]()
    relabel, label_key = attempts.relabel, journal_writer.label_key

    def note_change(store, id, spec, labels):
        found.setdefault(format_invocation_id(id), []).append(dict(labels))
        return relabel(store, id, spec, labels)

    def note_key(pair, created_at_ms, id):
        found.setdefault(f"indexed {format_invocation_id(id)}", [{}])[0].update([pair])
        return label_key(pair, created_at_ms, id)

    monkeypatch.setattr(attempts, "relabel", note_change)
    monkeypatch.setattr(journal_writer, "label_key", note_key)
    return found


def stages(changes: list[dict[str, str]]) -> list[str]:
    return [each["stage"] for each in changes]


@pytest.mark.parametrize("replay", ["once", "each"])
def test_replays_neither_revert_nor_repeat_labels(durable: Durable, stored, replay) -> None:
    durable.serve(shows, replay=replay)
    run = durable.run(publish, "news")
    assert stored[run.id][-1] == {"show": "news", "stage": "approval"}
    for _ in range(2):
        durable.advance(hours=1)
        run.signal("approved", True)
    assert run.result is None
    assert stages(stored[run.id]) == ["encoding", "approval", "review", "done"]
    assert [{"show": "news", "stage": "encoding", "part": "audio"}] in stored.values()
    assert [{"show": "news", "take": "2", "part": "video"}] in stored.values()


@pytest.mark.slow
def test_labels_survive_crashes(durable: Durable, stored) -> None:
    order = ["encoding", "approval", "review", "done"]
    for run in durable.crashes(publish, "news", meanwhile=lambda run: run.signal("approved", True)):
        assert run.result is None
        seen = stages(stored[run.id])
        assert seen[-1] == "done"
        assert list(dict.fromkeys(seen)) == [stage for stage in order if stage in seen]
        assert [{"show": "news", "take": "2", "part": "video"}] in stored.values()
        stored.clear()


def test_sync_handler_sets_labels(durable: Durable, stored) -> None:
    run = durable.run(convert)
    assert stored[run.id] == [{"file.kind": "mp4"}, {"file.kind": "mp4", "stage": "done"}]


def test_log_records_of_steps_have_labels(durable: Durable, stored, caplog) -> None:
    with caplog.at_level(logging.WARNING):
        durable.run(publish, "news")
    (record,) = (each for each in caplog.records if each.name == "test_labels")
    assert record.invocation_labels == "part=audio,show=news,stage=encoding"


@pytest.mark.parametrize("is_child", [False, True])
def test_label_beyond_the_limit_fails_the_attempt(durable: Durable, stored, is_child) -> None:
    run = durable.start(label_too_much, is_child)
    with pytest.raises(Stuck, match="limited to 16 labels"):
        _ = run.result


def test_deadline_cancels_a_handler_and_lets_it_compensate(durable: Durable, stored) -> None:
    began, run = durable.now, durable.run(book)
    with pytest.raises(DeadlineExceeded):
        _ = run.result
    assert done == ["charge", "refund"]
    assert 300 <= (durable.now - began).total_seconds() < 310


@pytest.mark.slow
def test_deadline_survives_crashes(durable: Durable, stored) -> None:
    for run in durable.crashes(book):
        with pytest.raises(DeadlineExceeded):
            _ = run.result
        assert done[-1] == "refund"


def test_labels_and_deadline_survive_continue_as_new(durable: Durable, stored) -> None:
    run = durable.run(poll, 0)
    with pytest.raises(DeadlineExceeded):
        _ = run.result
    assert stored[run.id][-1] == {"loop": "poll", "round": "3"}


def test_label_can_be_added_to_a_running_handler(durable: Durable, stored) -> None:
    is_deployed = False
    legacy = Service("Legacy", elsewhere=True)

    @legacy.handler
    async def wait() -> None:
        if is_deployed:
            label(team="video")
        await work("first")
        await signal("go", bool)

    durable.serve(legacy, replay="each")
    run = durable.run(wait)
    is_deployed = True
    run.signal("go", True)
    assert run.result is None
    assert (stored[run.id], done) == ([{"team": "video"}], ["first"])


def test_deadline_ends_retries(durable: Durable, stored) -> None:
    with pytest.raises(DeadlineExceeded):
        _ = durable.run(log_in).result
    assert 3 <= len(done) <= 5


def test_caller_catches_the_deadline_of_a_queued_call(durable: Durable, stored) -> None:
    assert durable.run(ring_busy_phone).result == "expired"
    assert done == []


def test_duration_begins_after_the_delay(durable: Durable, stored) -> None:
    assert durable.run(ring_later).result is None
    assert done == ["ring"]


def test_span_of_an_attempt_has_labels(durable: Durable, stored, monkeypatch) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    durable.run(convert)
    assert exporter.get_finished_spans()[-1].attributes["perdure.label.stage"] == "done"


def test_server_without_labels_gets_no_frame_and_causes_a_warning(caplog) -> None:
    @make
    async def on_older_server() -> None:
        label(stage="new")
        await asyncio.sleep(1)
        label(stage="done")

    SimulatedServer(on_older_server.run, 1).run()
    assert caplog.text.count("label(), which this server ignores") == 1


def test_invalid_options_are_errors_where_they_are_written() -> None:
    with pytest.raises(ValueError, match="time zone"):
        encode.using(deadline=datetime.fromisoformat("2030-01-01"))
    with pytest.raises(TypeError, match="must be a str"):
        encode.using(labels={"a": 1.5})
    with pytest.raises(ValueError, match="label name"):
        shows.handler(labels={"a b": "x"})(publish.function)
    with pytest.raises(ValueError, match="positive"):
        shows.handler(deadline=0)(publish.function)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, Inverting()], ids=["plain", "encoded"])
def test_client_sets_labels_and_deadline(caplog, codec) -> None:
    async def main() -> None:
        async with Embedded(None, App(shows, codec=codec)) as engine:
            await engine.using(labels={"by": "client"}, deadline=60).call(encode, "intro")
            past = datetime.now(UTC) - timedelta(days=1)
            with pytest.raises(DeadlineExceeded):
                await engine.using(deadline=past).call(encode, "late")
            with pytest.raises(TerminalError, match="257 bytes") as refused:
                await engine.call(encode, "x" * 257)
            assert refused.value.code == 400

    asyncio.run(main())
    (record,) = (each for each in caplog.records if each.name == "test_labels")
    assert record.invocation_labels == "by=client,part=intro"
    assert "this server ignores" not in caplog.text
