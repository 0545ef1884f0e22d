"""Streams over HTTP, beyond tests/compatibility/streams: browsers, ends, limits, rights."""

import asyncio
import itertools
import json

import pytest
from tests.node.ingress.client import Client, Reply
from tests.node.ingress.endpoint import AWAKEABLE_INDEX
from tests.node.ingress.ingress_harness import STREAM_BYTES_MAX, ScenarioRunner

from perdure.access.register import Access, AuthMode
from perdure.core.ids import format_awakeable_id, parse_invocation_id

_FRESH = itertools.count()
TEXT = [("content-type", "text/plain")]


def fresh() -> str:
    """Returns the path of a stream that no other test uses."""
    return f"/perdure/streams/test/{next(_FRESH)}"


async def make(client: Client, text: str = "", **headers: str) -> str:
    path = fresh()
    fields = [*TEXT, *((name.replace("_", "-"), value) for name, value in headers.items())]
    assert (await client.request("PUT", path, text.encode(), fields)).status == 201
    return path


async def append(client: Client, path: str, text: str, *headers: tuple[str, str]) -> Reply:
    return await client.request("POST", path, text.encode(), [*TEXT, *headers])


def events_of(reply: Reply) -> list[str]:
    """Returns type and data of each event, without those that only say how far the reader is."""
    blocks = [block.split("\n") for block in reply.body.decode().split("\n\n")]
    found = ["|".join(line for line in block if not line.startswith("id:")) for block in blocks]
    return [each for each in found if each.startswith(("event: data", "event: rewind"))]


def test_event_source_continues_where_it_was(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        path = await make(client, "one")
        reader = client.start("GET", path, headers=[("accept", "text/event-stream")])
        await append(client, path, " two", ("stream-closed", "true"))
        reply = await reader.reply()
        assert reply.headers["content-type"] == "text/event-stream"
        assert "".join(each.split("data:")[1] for each in events_of(reply)).split() == [
            "one",
            "two",
        ]
        ids = [line for line in reply.body.decode().split("\n") if line.startswith("id:")]
        for last, status in ((ids[0], 200), (ids[-1], 204)):
            again = [("accept", "text/event-stream"), ("last-event-id", last[3:])]
            assert (await client.request("GET", path, headers=again)).status == status

    runner.run(scenario())


@pytest.mark.slow
def test_readers_of_a_slow_writer_get_each_word(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        path = await make(client)
        readers = [client.start("GET", f"{path}?offset=-1&live=sse") for _ in range(5)]
        for number in range(20):
            await append(client, path, f"{number} ")
        await append(client, path, "end", ("stream-closed", "true"))
        for reader in readers:
            words = "".join(each.split("data:")[1] for each in events_of(await reader.reply()))
            assert words.split() == [*map(str, range(20)), "end"]

    runner.run(scenario())


def test_invocation_that_publishes_nothing_has_a_stream_that_ends(
    runner: ScenarioRunner, client: Client
) -> None:
    async def scenario() -> None:
        sent = await client.post("/Greeter/wait/send")
        id = sent.headers["x-restate-id"]
        await runner.harness.endpoint.wait_started("Greeter/wait")
        path = f"/perdure/streams/{id}"
        assert (await client.get(path)).body == b"[]"
        reader = client.start("GET", f"{path}?offset=-1&live=sse")
        await asyncio.sleep(0.01)
        assert not reader.is_done
        awakeable = format_awakeable_id(parse_invocation_id(id), AWAKEABLE_INDEX)
        await client.post(f"/restate/awakeables/{awakeable}/resolve", "ok")
        last = (await reader.reply()).body.decode().strip().split("data:")[-1]
        assert json.loads(last) | {"streamNextOffset": ""} == {
            "streamNextOffset": "",
            "upToDate": True,
            "streamClosed": True,
            "status": "succeeded",
        }

    runner.run(scenario())


def test_strangers_write_no_stream_of_an_invocation(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        sent = await client.post("/Greeter/greet/send", "Ada")
        path = f"/perdure/streams/{sent.headers['x-restate-id']}"
        assert (await append(client, path, "x")).status == 403
        forged = await append(client, f"{path}~123", "x")
        assert (forged.status, forged.headers["stream-closed"]) == (409, "true")
        assert (await client.request("DELETE", path)).status == 403

    runner.run(scenario())


def test_full_stream_is_refused(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        path = await make(client, "x" * (STREAM_BYTES_MAX // 2))
        assert (await append(client, path, "y" * (STREAM_BYTES_MAX // 2))).status == 413
        assert (await append(client, path, "z")).status == 204

    runner.run(scenario())


def test_rights_at_a_closed_port(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        path = await make(client, "secret")
        harness = runner.harness
        harness.access = Access(ingress=AuthMode.CLOSED)
        try:
            assert (await client.get(path)).status == 401
            assert (await append(client, path, "x")).status == 401
        finally:
            harness.access = Access()

    runner.run(scenario())


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("offset=5", 400),
        ("offset=9999999999999999_9999999999999999", 410),
        ("offset=-1&live=always", 400),
        ("live=sse", 400),
    ],
)
def test_bad_offsets(runner: ScenarioRunner, client: Client, query: str, status: int) -> None:
    async def scenario() -> None:
        path = await make(client, "text")
        assert (await client.get(f"{path}?{query}")).status == status

    runner.run(scenario())
