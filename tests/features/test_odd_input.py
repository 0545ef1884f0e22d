"""Deeply nested JSON and lone surrogates don't leave an object locked."""

import asyncio
import json
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

import perdure
from perdure import (
    Gather,
    Object,
    Service,
    TerminalError,
    handler,
    mapping,
    state,
    step,
    streams,
)
from perdure.core.limits import INPUT_DEPTH_MAX
from perdure.testing import Durable

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_real_processes")]
HALF = "hi \ud83d"

relay = Service("OddRelay", elsewhere=True)


class Event(BaseModel):
    content: Any
    source: str = "browser"


@relay.handler
async def repeat(content: Any, times: int) -> Any:
    return content


@relay.handler(gather=Gather(within=1))
async def collect(items: list[Any]) -> None: ...


@step
async def inspect(content: Any) -> Event:
    perdure.current_step().progress(HALF)
    async with streams.open() as stream:
        await stream.send({"step": content})
    return Event(content=content)


@step(process=True)
def copy_in_process(content: Any) -> Any:
    return content


@dataclass
class Draft:
    id: UUID = field(default_factory=uuid4)


@relay.handler
async def name_drafts(drafts: dict[str, Draft]) -> list[str]:
    await asyncio.sleep(60)
    return [*drafts]


class OddInbox(Object, elsewhere=True):
    latest: perdure.State[Any] = state(None)
    events = state(factory=list[Event])
    by_name = mapping(dict)
    draft = state("")

    @handler
    async def add(self, content: Any) -> Any:
        self.latest = content
        self.events.append(await inspect(content))
        self.by_name["latest"] = {"content": content}
        await perdure.stream({"handler": content})
        return await repeat(await copy_in_process(content), 1)

    @handler
    async def read(self) -> list[Any]:
        entry = await self.by_name.get("latest")
        return [self.latest, self.events[-1].content, entry["content"]]

    @handler
    async def wait(self) -> str:
        return await perdure.signal("text", str)

    @handler
    async def use_as_key(self, use: str, key: str) -> int:
        try:
            match use:
                case "set":
                    self.by_name[key] = {}
                case "get":
                    await self.by_name.get(key)
                case "delete":
                    del self.by_name[key]
                case "object":
                    await OddInbox(key).type("")
                case "call":
                    await repeat.using(idempotency_key=key)(1, 1)
                case "send":
                    repeat.using(headers={"x-name": key}).send(1, 1)
        except TerminalError as error:
            await asyncio.sleep(3600)  # the handler can carry on, even after a replay
            return error.code
        return 200

    @handler
    async def type(self, text: str) -> str:
        self.draft += text
        return self.draft


def nest(depth: int, opening: str = '{"a":', closing: str = "}") -> str:
    return opening * depth + "1" + closing * depth


@pytest.fixture
def client(durable: Durable) -> perdure.SyncClient:
    durable.serve(OddInbox, relay)
    return durable.client


@pytest.mark.parametrize(
    "content",
    [HALF, {HALF: [HALF]}, "hi 😀", json.loads(nest(INPUT_DEPTH_MAX - 1))],
    ids=["text", "key", "whole", "deep"],
)
def test_accepted_input_can_be_used_anywhere(
    durable: Durable, client: perdure.SyncClient, content: Any
) -> None:
    run = durable.run(OddInbox("a").add, content)
    assert run.result == content
    assert run.published == [{"step": content}, {"handler": content}]
    assert client.call(OddInbox("a").read) == [content] * 3


def test_client_sends_and_receives_half_an_emoji(client: perdure.SyncClient) -> None:
    waiting = client.send(OddInbox("a").wait)
    waiting.signal("text", HALF)
    assert waiting.result() == HALF
    adding = client.send(OddInbox("a").add, HALF)
    assert adding.result() == HALF
    assert [*adding.stream()] == [{"step": HALF}, {"handler": HALF}]


def test_default_is_recorded_under_a_key_with_half_an_emoji(
    durable: Durable, client: perdure.SyncClient
) -> None:
    assert durable.run(name_drafts, {HALF: {}}).result == [HALF]


@pytest.mark.parametrize("use", ["set", "get", "delete", "object", "call", "send"])
@pytest.mark.parametrize(("key", "code"), [(HALF, 400), ("café", 200)], ids=["half", "valid"])
def test_half_an_emoji_in_a_key_is_a_terminal_error(durable, client, use, key, code):
    assert durable.run(OddInbox("a").use_as_key, use, key).result == code


def test_halves_from_two_calls_are_joined(client: perdure.SyncClient) -> None:
    assert client.call(OddInbox("a").type, HALF) == HALF
    assert client.call(OddInbox("a").type, "\ude00") == "hi 😀"


@pytest.mark.parametrize("depth", [INPUT_DEPTH_MAX + 1, 600, 100_000])
@pytest.mark.parametrize("path", ["OddInbox/a/add", "OddRelay/repeat"])
def test_deep_input_is_a_bad_request(client: perdure.SyncClient, path: str, depth: int) -> None:
    with pytest.raises(TerminalError, match="nested too deeply") as raised:
        client.request(
            "POST", f"/{path}", nest(depth).encode(), {"content-type": "application/json"}
        )
    assert raised.value.code == 400
    assert client.call(OddInbox("a").type, "next") == "next"


def test_deep_item_is_kept_out_of_a_batch(client: perdure.SyncClient) -> None:
    with pytest.raises(TerminalError, match="nested too deeply"):
        client.send(collect, [json.loads(nest(INPUT_DEPTH_MAX))])
