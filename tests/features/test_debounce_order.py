"""``Gather(overlap=False)``, from the SDK to the engine."""

import asyncio
import json

import pytest
from tests.embed.admin_requests import admin
from tests.embed.frozen_clock import freeze_clock

from perdure import Gather, Service, continue_as_new, step
from perdure.testing import Durable

search = Service("OrderedSearch")
events: list[str] = []


@step
async def note(text: str) -> None:
    events.append(text)


@search.handler(gather=Gather(by="{input:/doc}", overlap=False))
async def reindex(doc: str, text: str, rounds: int = 1) -> str:
    await note(f"begin {text}")
    await asyncio.sleep(60)
    if rounds > 1:
        continue_as_new(doc, text, rounds - 1)
    await note(f"end {text}")
    return text


@search.handler(gather=Gather(overlap=False))
async def ping() -> None:
    await pong()


@search.handler
async def pong() -> None:
    await ping()


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    events.clear()
    durable.serve(search)


def test_next_run_follows_the_last_continuation(durable: Durable) -> None:
    runs = [durable.start(reindex, "a", text, 2 if text == "1" else 1) for text in "123"]
    assert [run.result for run in runs] == ["1", "3", "3"]
    assert events == ["begin 1", "begin 1", "end 1", "begin 3", "end 3"]


def test_held_run_explains_its_wait_and_cannot_be_started(durable: Durable) -> None:
    first, held = (durable.client.send(reindex, "a", text) for text in "12")
    path = f"/perdure/invocations/{held.id}"
    reason = admin(durable, "GET", path)["reason"]
    assert reason["sentence"] == f"waiting for the previous run, {first.id}, to finish"
    assert admin(durable, "GET", f"{path}/why")["actions"] == ["cancel", "kill"]
    with pytest.raises(Exception, match=f"until {first.id} has finished"):
        admin(durable, "PATCH", f"{path}/start")


def test_indirect_call_to_itself_is_reported_as_a_deadlock(durable: Durable) -> None:
    run = durable.start(ping)
    durable.advance(seconds=5)
    explanation = admin(durable, "GET", f"/perdure/invocations/{run.id}/why")
    assert "OrderedSearch/ping is waiting for its own next run" in json.dumps(explanation)
    admin(durable, "PATCH", f"/invocations/{run.id}/kill")


def test_scheduled_run_waits_too(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    freeze_clock(durable, monkeypatch)
    schedules = durable.client.schedules
    durable.start(reindex, "a", "manual")
    # Intervals are aligned to the clock, so the first run may be due immediately.
    schedules.create("often", 25, reindex, "a", "planned")
    durable.advance(seconds=50)
    assert events == ["begin manual"]
    durable.advance(seconds=104)
    assert events[1:] == ["end manual", "begin planned", "end planned", "begin planned"]
    schedules.delete("often")


def test_webhook_deliveries_wait_and_are_deduplicated(durable: Durable) -> None:
    assert not [*durable.client.list()]  # this also starts the engine
    webhook = {"to": "service://OrderedSearch/reindex", "verify": "none", "id_header": "x-delivery"}
    admin(durable, "PUT", "/perdure/webhooks/edits", webhook)
    for text in "12321":
        body = json.dumps({"doc": "a", "text": text}).encode()
        headers = {"content-type": "application/json", "x-delivery": text}
        durable.client.request("POST", "/perdure/webhooks/edits", body, headers)
    durable.advance(minutes=5)
    assert events == ["begin 1", "end 1", "begin 3", "end 3"]


def test_batches_cannot_prevent_overlap() -> None:
    with pytest.raises(ValueError, match="not to batches"):
        Gather(within="1s", overlap=False)
