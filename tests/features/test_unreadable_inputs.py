"""Schedules and webhooks check an input before they accept it."""

import asyncio
import hmac
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import datetime
from uuid import UUID, uuid4

import httpx
import pytest
from tests.embed.admin_requests import admin
from tests.support.polling import until

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Object,
    Schedule,
    Service,
    TerminalError,
    handler,
    step,
)
from perdure.cli.main import run
from perdure.sdk.api.inputs import sender_headers

pytestmark = pytest.mark.slow

FORM = {"content-type": "application/x-www-form-urlencoded"}
NIGHTLY = {"call": "Judged/report", "cron": "@daily"}
judged = Service("Judged")
received: list[object] = []


@step(thread=False)
def note(text: str) -> None:
    received.append(text)


@dataclass
class Build:
    at: datetime
    id: UUID = field(default_factory=uuid4)


@judged.handler
async def report(limit: int, title: str = "") -> None:
    await note(f"report {limit}")


@judged.handler
async def finished(build: Build) -> None:
    await note(build.at.isoformat())


@judged.handler
async def count(numbers: list[int]) -> None:
    await note(repr(numbers))


@judged.handler
async def renamed(limit: int, title: str) -> None: ...


@renamed.previous
async def renamed_before(most: int, title: str) -> None:
    await note(f"previous {most}")


class Chat(Object, name="JudgedChat"):
    @handler
    async def slash(self, text: str, count: int, tags: list[int], is_urgent: bool | None) -> None:
        await note(f"{self.key} {[text, count, tags, is_urgent]}")

    @handler
    async def raw(self, body: bytes) -> None:
        await note(f"{self.key} {body.decode()}")


class Schedules(Object, name="perdure.Schedules", elsewhere=True):
    @handler
    async def put(self, fields: dict) -> dict: ...


@judged.handler
async def plan(limit: int | str) -> None:
    await Schedules("planned").put({**NIGHTLY, "input": {"limit": limit}})


class Renaming:
    """A codec that makes a valid input out of one that looks invalid."""

    full_coverage = False

    def encode(self, content: bytes) -> bytes:
        return content

    def decode(self, content: bytes) -> bytes:
        return content.replace(b'"lim"', b'"limit"')


def older_service() -> Service:
    """Returns the service as it was when its limit was a string."""
    older = Service("Judged")

    @older.handler
    async def report(limit: str, title: str = "") -> None: ...

    @older.handler(name="plan")
    async def plan_before(limit: int | str) -> None:
        await plan.function(limit)

    return older


@asynccontextmanager
async def webhook(to: str, codec=None, **settings) -> AsyncIterator[tuple]:
    """Yields a function that posts to a new webhook, and a client for the admin API."""
    received.clear()
    app, port = App(judged, Chat, codec=codec), "127.0.0.1:0"
    async with (
        Embedded(None, app, ingress=port, admin=port) as engine,
        httpx.AsyncClient(base_url=engine.admin_url, trust_env=False) as http,
    ):
        body = {"verify": "none", "to": f"service://{to}", **settings}
        url = (await http.put("/perdure/webhooks/w", json=body)).raise_for_status().json()["url"]
        yield lambda **request: http.post(url, **request), http


async def expect(*texts: str) -> None:
    await until(lambda: len(received) >= len(texts))
    assert sorted(received) == sorted(texts)


@pytest.mark.parametrize("codec", [None, AesGcmCodec({"k": bytes(32)})], ids=["plain", "encrypted"])
def test_schedule_with_an_unreadable_input_is_refused(durable, codec):
    durable.serve(App(judged, codec=codec))
    assert durable.client.schedules.list() == []
    with pytest.raises(TerminalError, match="Judged/report can't read the input: limit"):
        admin(durable, "PUT", "/perdure/schedules/a", {**NIGHTLY, "input": {"limit": "1500"}})
    with pytest.raises(TerminalError, match="can't read the input"):
        durable.client.call(plan, "1500")
    assert durable.client.schedules.list() == []
    durable.client.schedules.create("a", "@daily", report, 1500)
    durable.client.call(plan, 1500)
    assert len(durable.client.schedules.list()) == 2


def test_client_cant_schedule_an_unreadable_input(durable):
    durable.serve(App(judged))
    with pytest.raises(TerminalError, match="can't read the input") as refused:
        durable.client.schedules.create("a", "@daily", report, "1500")
    assert refused.value.code == 400


def test_handler_cant_declare_an_unreadable_input():
    declare = Service("Declared", elsewhere=True).handler
    with pytest.raises(TypeError, match="doesn't match"):
        declare(schedule=Schedule(cron="@daily", input={"limit": "1500"}))(report.function)


def test_stored_schedule_is_judged_only_if_it_changes(tmp_path):
    async def start(service: Service, *crons: str) -> list[int]:
        async with (
            Embedded(tmp_path, service, admin="127.0.0.1:0") as engine,
            httpx.AsyncClient(base_url=engine.admin_url, trust_env=False) as http,
        ):
            await engine.call(service.handlers["plan"], "1500")
            headers = sender_headers(service.handlers["report"])  # as an upgraded client adds it
            fields = {**NIGHTLY, "input": {"limit": "1500"}, "headers": headers}
            bodies = [{**fields, "cron": each} for each in crons]
            return [(await http.put("/perdure/schedules/a", json=b)).status_code for b in bodies]

    assert asyncio.run(start(older_service(), "@daily")) == [200]
    assert asyncio.run(start(judged, "@daily", "@hourly")) == [200, 400]


def test_command_line_applies_nothing_if_an_input_is_unreadable(tmp_path, capsys):
    file = tmp_path / "schedules.json"
    inputs = {"good": {"limit": 1}, "bad": {"limit": "1"}}
    file.write_text(json.dumps({name: {**NIGHTLY, "input": each} for name, each in inputs.items()}))

    async def main():
        async with webhook("Judged/report") as (_, http):
            words = ["schedules", "apply", str(file), "--admin-url", str(http.base_url)]
            assert await asyncio.to_thread(run, words) == 1
            assert (await http.get("/perdure/schedules")).json()["schedules"] == []

    asyncio.run(main())
    assert "can't read the input: limit" in capsys.readouterr().err


def test_unreadable_event_is_refused_and_can_be_redelivered():
    async def main():
        async with webhook("Judged/finished") as (post, _):
            headers = {"webhook-id": "1"}
            refused = await post(json={"at": "2016-08-12 15:23:28 CST"}, headers=headers)
            assert refused.status_code == 400
            assert "at: Input should be a time" in refused.text
            assert "CST" not in refused.text
            await post(json={"at": "2016-08-12 15:23:28 +0200"}, headers=headers)
            await expect("2016-08-12T15:23:28+02:00")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("to", "codec", "event", "expected"),
    [
        ("renamed", None, {"most": 7, "title": ""}, "previous 7"),
        ("report", Renaming(), {"lim": 7}, "report 7"),
        ("report", AesGcmCodec({"k": bytes(32)}, previous=Renaming()), {"lim": 7}, "report 7"),
        ("report", None, 7, "report 7"),
    ],
)
def test_event_that_only_looks_unreadable_is_accepted(to, codec, event, expected):
    async def main():
        async with webhook(f"Judged/{to}", codec) as (post, _):
            assert (await post(json=event)).status_code == 202
            await expect(expected)

    asyncio.run(main())


def test_event_is_judged_as_an_item_of_its_batch():
    async def main():
        async with webhook("Judged/count") as (post, http):
            rule = await http.put(
                "/perdure/gatherings/Judged/count", json={"count": 2, "within": "1m"}
            )
            assert rule.status_code == 200, rule.text
            statuses = [(await post(json=each)).status_code for each in (1, "two", 3)]
            assert statuses == [202, 400, 202]
            await expect("[1, 3]")

    asyncio.run(main())


def test_signed_form_reaches_a_json_handler_and_supplies_the_key(monkeypatch):
    monkeypatch.setenv("FORM_SECRET", "a secret for forms")
    settings = {"verify": "hmac", "header": "x-sig", "secrets": ["env:FORM_SECRET"]}

    async def main():
        async with webhook("JudgedChat/slash", key="{input:/user}", **settings) as (post, _):

            async def send(body: bytes) -> int:
                signature = hmac.digest(b"a secret for forms", body, "sha256").hex()
                return (await post(content=body, headers={**FORM, "x-sig": signature})).status_code

            assert await send(b"user=007&text=K%C3%B6ln+1&count=2&tags=3&is_urgent=") == 202
            assert await send(b"user=U&text=12&count=-2&tags=3&tags=4&is_urgent=true&") == 202
            assert await send(b"user=U&text=&count=many&tags=3&is_urgent=") == 400
            assert await send(b"user=U&text=a&text=b&count=1&tags=3&is_urgent=") == 400
            assert await send(b"user=U&text=K%F6ln&count=1&tags=3&is_urgent=") == 400
            await expect("007 ['Köln 1', 2, [3], None]", "U ['12', -2, [3, 4], True]")

    asyncio.run(main())


def test_handler_that_takes_bytes_receives_the_form_unchanged():
    async def main():
        async with webhook("JudgedChat/raw", key="{input:/user}") as (post, _):
            await post(content=b"user=U%31&text=a+b", headers=FORM)
            await expect("U1 user=U%31&text=a+b")

    asyncio.run(main())


def test_json_that_is_labelled_as_a_form_is_read_as_json():
    async def main():
        async with webhook("Judged/report") as (post, _):
            await post(content=b'{"limit": 1, "title": "a=b"}', headers=FORM)
            await expect("report 1")

    asyncio.run(main())


def test_idempotency_key_counts_unless_there_is_a_delivery_id():
    key = {"idempotency-key": "k"}
    requests = [key, key, {**key, "webhook-id": "1"}, {"webhook-id": "1"}]
    requests += [{"idempotency-key": ""}] * 2

    async def main():
        async with webhook("Judged/report") as (post, _):
            return [(await post(json=1, headers=each)).json()["status"] for each in requests]

    assert asyncio.run(main()) == ["Accepted", "PreviouslyAccepted"] * 2 + ["Accepted"] * 2
