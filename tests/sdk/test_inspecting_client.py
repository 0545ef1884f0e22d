"""Inspection from a client's handle, through the admin API and a fork of the worker."""

import asyncio
import os

import msgspec
import pytest

from perdure import (
    AesGcmCodec,
    App,
    Client,
    Embedded,
    Inspection,
    Service,
    TerminalError,
    UndecodablePayload,
    continue_as_new,
    signal,
    step,
)
from perdure.core import limits
from perdure.proto.inspection import InspectedArgument, InspectedCommand

pytestmark = pytest.mark.slow

PID = os.getpid()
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
    while card == "loop" and os.getpid() != PID:
        pass
    if card == "again":
        await continue_as_new("next")
    return await signal("go", str)


@desk.handler
def deliver(card: str) -> int:
    return ship(card)


async def start_waiting(client, card="4242"):
    started = await client.send(buy, card)
    async with asyncio.timeout(60):
        while "go" not in (await started.describe()).reason:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return started


async def refusal_of(started):
    with pytest.raises(TerminalError) as raised:
        await started.inspect()
    return raised.value


def values_of(inspection):
    return [argument.value for each in inspection.commands for argument in each.arguments]


async def test_report_has_arguments_and_stack_and_runs_no_step():
    async with Embedded(None, desk) as engine:
        charged.clear()
        started = await start_waiting(engine)
        page = await started.inspect(limit=1)
        assert values_of(page) == ["'4242-1'"]
        assert values_of(await started.inspect(first=page.next_from)) == ["'4242-2'"]
        assert 'return await signal("go", str)' in str(page)
        await started.resolve("go", "done")
        assert await started.result() == "done"
        assert charged == ["4242-1", "4242-2"]


def test_synchronous_handler_is_replayed_although_the_worker_has_idle_threads():
    with Embedded(None, desk) as client:
        started = client.send(deliver, "4242")
        started.result()
        assert values_of(started.inspect()) == ["'4242'"]


async def test_fixture_can_inspect(durable):
    durable.serve(desk)
    started = await durable.send(deliver, "4242")
    await started.result()
    assert values_of(await started.inspect()) == ["'4242'"]


async def test_endless_replay_is_stopped_and_concurrent_ones_are_limited(monkeypatch):
    monkeypatch.setattr(limits, "INSPECTION_REPLAY_MS", 1000)
    async with Embedded(None, desk) as engine:
        started = await start_waiting(engine, "loop")
        errors = await asyncio.gather(*(refusal_of(started) for _ in range(3)))
        reasons = sorted(error.metadata["reason"] for error in errors)
        assert reasons == ["busy", "timed-out", "timed-out"]
        await started.resolve("go", "done")
        assert await started.result() == "done"


async def test_rate_and_journal_size_are_limited(monkeypatch):
    monkeypatch.setattr(limits, "INSPECTION_REPLAYS_PER_MINUTE_MAX", 1)
    async with Embedded(None, desk) as engine:
        started = await start_waiting(engine)
        await started.inspect()
        assert (await refusal_of(started)).metadata == {"reason": "busy"}
        monkeypatch.setattr(limits, "INSPECTED_JOURNAL_BYTES_MAX", 10)
        assert (await refusal_of(started)).metadata == {"reason": "journal-too-large"}


async def test_missing_parts_of_the_history_are_explained():
    async with Embedded(None, desk) as engine:
        scheduled = await engine.using(delay=3600).send(buy, "4242")
        assert (await refusal_of(scheduled)).metadata == {"reason": "not-started"}
        await scheduled.kill()
        assert (await refusal_of(scheduled)).metadata == {"reason": "not-started"}
        started = await start_waiting(engine, "again")
        await started.kill()
        killed, later_run, *_ = (await started.inspect()).warnings
        assert "killed" in killed and "run 2" in later_run
        path = f"/invocations/{started.id}/purge-journal"
        await engine._admin().request("PATCH", path, b"", {})
        assert (await refusal_of(started)).metadata == {"reason": "journal-gone"}
        await started.purge()
        assert (await refusal_of(started)).code == 404


@pytest.mark.parametrize(
    ("policy", "variable", "own_process", "open_port"),
    [
        (None, "", None, "needs-key"),
        (None, "open", None, None),
        ("authenticated", "open", None, "needs-key"),
        ("off", "", "turned-off", "turned-off"),
    ],
)
async def test_program_decides_who_may_inspect(
    monkeypatch, policy, variable, own_process, open_port
):
    monkeypatch.setenv("PERDURE_INSPECTION", variable)
    async with (
        Embedded(None, App(desk, inspection=policy), admin="127.0.0.1:0") as engine,
        Client(engine.admin_url, admin_url=engine.admin_url) as anonymous,
    ):
        id = (await start_waiting(engine)).id
        for client, reason in ((engine, own_process), (anonymous, open_port)):
            if reason is None:
                assert (await client.invocation(buy, id).inspect()).stacks
            else:
                assert (await refusal_of(client.invocation(buy, id))).metadata["reason"] == reason


def test_unknown_policy_is_rejected(monkeypatch):
    monkeypatch.setenv("PERDURE_INSPECTION", "false")
    with pytest.raises(ValueError, match="PERDURE_INSPECTION"):
        App(desk)


async def test_codec_encrypts_the_report():
    app = App(desk, codec=AesGcmCodec({"one": bytes(32)}), inspection="open")
    async with (
        Embedded(None, app, admin="127.0.0.1:0") as engine,
        Client(engine.admin_url, admin_url=engine.admin_url) as without_codec,
    ):
        started = await start_waiting(engine)
        assert values_of(await started.inspect()) == ["'4242-1'", "'4242-2'"]
        path = f"/perdure/invocations/{started.id}/inspect"
        document = msgspec.json.decode(await without_codec.request("POST", path, b"", {}))
        assert document.keys() == {"encoded_report", "worker", "warnings"}
        with pytest.raises(UndecodablePayload):
            await without_codec.invocation(buy, started.id).inspect()


def test_text_escapes_control_characters():
    argument = InspectedArgument(name="card", value="\x1b]0;title\x07\n\x9b")
    command = InspectedCommand(index=1, kind="step", name="a\x1b", arguments=(argument,))
    inspection = Inspection(commands=(command,), stacks=(), warnings=(), next_from=None, worker="")
    assert str(inspection).replace("\n", "").isprintable()
    assert "card = \\x1b]0;title\\x07\\n\\x9b" in str(inspection)
