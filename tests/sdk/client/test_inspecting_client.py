"""Inspection from a client's handle, through the admin API and a new process."""

from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from tests.admin.api.running_node import request
from tests.support.polling import wait_for

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Inspection,
    Service,
    SyncClient,
    TerminalError,
    UndecodablePayload,
    continue_as_new,
    signal,
    step,
)
from perdure.core import limits
from perdure.proto.inspection import InspectedArgument, InspectedCommand
from perdure.sdk.serving import loaded_code

pytestmark = pytest.mark.slow

desk = Service("InspectedDesk")
charged = []


@step
async def charge(card: str) -> int:
    charged.append(card)
    return 1


@step
def ship(card: str) -> int:
    return 1


@desk.handler
async def buy(card: str) -> str:
    await charge(f"{card}-1")
    await charge(f"{card}-2")
    while card == "loop" and loaded_code.is_inspecting:
        pass
    if card == "again":
        await continue_as_new("next")
    return await signal("go", str)


@desk.handler
def deliver(card: str) -> int:
    return ship(card)


def start_waiting(client, card="4242"):
    started = client.send(buy, card)
    wait_for(lambda: started.describe().reason, lambda reason: "go" in reason)
    return started


def refusal_of(started):
    with pytest.raises(TerminalError) as raised:
        started.inspect()
    return raised.value


def values_of(inspection):
    return [argument.value for each in inspection.commands for argument in each.arguments]


@pytest.mark.long
def test_report_has_arguments_and_stack_and_runs_no_step():
    with Embedded(None, desk) as engine:
        charged.clear()
        started = start_waiting(engine)
        page = started.inspect(limit=1)
        assert values_of(page) == ["'4242-1'"]
        assert values_of(started.inspect(first=page.next_from)) == ["'4242-2'"]
        assert 'return await signal("go", str)' in str(page)
        started.signal("go", "done")
        assert started.result() == "done"
        assert charged == ["4242-1", "4242-2"]


def test_synchronous_handler_is_replayed_although_the_worker_has_idle_threads():
    with Embedded(None, desk) as client:
        started = client.send(deliver, "4242")
        started.result()
        assert values_of(started.inspect()) == ["'4242'"]


def test_fixture_can_inspect(durable):
    durable.serve(desk)
    started = durable.client.send(deliver, "4242")
    started.result()
    assert values_of(started.inspect()) == ["'4242'"]


@pytest.mark.long
def test_endless_replay_is_stopped_and_concurrent_ones_are_limited(monkeypatch):
    monkeypatch.setattr(limits, "INSPECTION_REPLAY_MS", 3000)  # all three must arrive by then
    with Embedded(None, desk) as engine, ThreadPoolExecutor(3) as threads:
        started = start_waiting(engine, "loop")
        errors = list(threads.map(refusal_of, [started] * 3))
        reasons = sorted(error.metadata["reason"] for error in errors)
        assert reasons == ["busy", "timed-out", "timed-out"]
        started.signal("go", "done")
        assert started.result() == "done"


def test_rate_and_journal_size_are_limited(monkeypatch):
    monkeypatch.setattr(limits, "INSPECTION_REPLAYS_PER_MINUTE_MAX", 1)
    with Embedded(None, desk) as engine:
        started = start_waiting(engine)
        started.inspect()
        assert refusal_of(started).metadata == {"reason": "busy"}
        monkeypatch.setattr(limits, "INSPECTED_JOURNAL_BYTES_MAX", 10)
        assert refusal_of(started).metadata == {"reason": "journal-too-large"}


def test_missing_parts_of_the_history_are_explained():
    embedded = Embedded(None, desk, admin="127.0.0.1:0")
    with embedded as engine:
        scheduled = engine.using(delay=3600).send(buy, "4242")
        assert refusal_of(scheduled).metadata == {"reason": "not-started"}
        started = start_waiting(engine, "again")
        started.kill()
        killed, later_run, *_ = started.inspect().warnings
        assert "killed" in killed and "run 2" in later_run
        path = f"/invocations/{started.id}/purge-journal"
        assert request(embedded.admin_url, "PATCH", path, b"", {}).status == 200
        assert refusal_of(started).metadata == {"reason": "journal-gone"}
        started.purge()
        assert refusal_of(started).code == 404


@pytest.mark.long
@pytest.mark.parametrize(
    ("policy", "variable", "own_process", "open_port"),
    [
        (None, "", None, "needs-key"),
        (None, "open", None, None),
        ("authenticated", "open", None, "needs-key"),
        ("off", "", "turned-off", "turned-off"),
    ],
)
def test_program_decides_who_may_inspect(monkeypatch, policy, variable, own_process, open_port):
    monkeypatch.setenv("PERDURE_INSPECTION", variable)
    embedded = Embedded(None, App(desk, inspection=policy), admin="127.0.0.1:0")
    with (
        embedded as engine,
        SyncClient(embedded.admin_url, admin_url=embedded.admin_url) as anonymous,
    ):
        id = start_waiting(engine).id
        for client, reason in ((engine, own_process), (anonymous, open_port)):
            if reason is None:
                assert client.invocation(buy, id).inspect().stacks
            else:
                assert refusal_of(client.invocation(buy, id)).metadata["reason"] == reason


def test_unknown_policy_is_rejected(monkeypatch):
    monkeypatch.setenv("PERDURE_INSPECTION", "false")
    with pytest.raises(ValueError, match="PERDURE_INSPECTION"):
        App(desk)


@pytest.mark.long
def test_codec_encrypts_the_report():
    app = App(desk, codec=AesGcmCodec({"one": bytes(32)}), inspection="open")
    embedded = Embedded(None, app, admin="127.0.0.1:0")
    with (
        embedded as engine,
        SyncClient(embedded.admin_url, admin_url=embedded.admin_url) as without_codec,
    ):
        started = start_waiting(engine)
        assert values_of(started.inspect()) == ["'4242-1'", "'4242-2'"]
        path = f"/perdure/invocations/{started.id}/inspect"
        document = msgspec.json.decode(without_codec.request("POST", path, b"", {}))
        assert document.keys() == {"encoded_report", "worker", "warnings"}
        with pytest.raises(UndecodablePayload):
            without_codec.invocation(buy, started.id).inspect()


def test_text_escapes_control_characters():
    argument = InspectedArgument(name="card", value="\x1b]0;title\x07\n\x9b")
    command = InspectedCommand(index=1, kind="step", name="a\x1b", arguments=(argument,))
    inspection = Inspection(commands=(command,), stacks=(), warnings=(), next_from=None, worker="")
    assert str(inspection).replace("\n", "").isprintable()
    assert "card = \\x1b]0;title\\x07\\n\\x9b" in str(inspection)
