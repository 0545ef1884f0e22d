"""Unique keys, from the SDK to the engine."""

import asyncio
import json
from pathlib import Path

import pytest

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Object,
    Service,
    TerminalError,
    Unique,
    handler,
    step,
)
from perdure.testing import Durable

blog = Service("UniqueBlog", elsewhere=True)
events: list[str] = []


@step
async def note(text: str) -> None:
    events.append(text)


@blog.handler(unique="{input:/account}")
async def sync(account: str | None, number: int) -> int:
    await asyncio.sleep(60)
    return number


@blog.handler(unique=Unique("{input:/post}", replace=True))
async def render(post: str, text: str) -> str:
    await note(f"begin {text}")
    try:
        await asyncio.sleep(60)
    finally:
        await asyncio.sleep(5)
        await note(f"end {text}")
    return text


@blog.handler
async def publish(text: str) -> str:
    await note(text)
    return text


@blog.handler
async def edit(text: str) -> None:
    publish.using(unique=Unique("pöst: 1", replace=True), delay=3600).send(text)


@blog.handler
async def sync_twice() -> list[int]:
    return [*await asyncio.gather(sync("a", 1), sync("a", 2))]


@blog.handler(unique=Unique(), schedule=10)
async def sweep() -> None:
    await note("sweep")
    await asyncio.sleep(1000)


class UniqueInbox(Object, elsewhere=True):
    @handler(unique=Unique())
    async def refresh(self, number: int) -> int:
        await asyncio.sleep(60)
        return number


@pytest.fixture(autouse=True)
def cleared() -> None:
    events.clear()


def test_calls_with_the_same_key_share_a_run(durable: Durable) -> None:
    durable.serve(blog)
    runs = [durable.start(sync, account, n) for n, account in enumerate("aab")]
    assert [run.result for run in runs] == [0, 0, 2]
    assert durable.run(sync_twice).result == [1, 1]


def test_objects_have_separate_keys(durable: Durable) -> None:
    durable.serve(UniqueInbox)
    runs = [durable.start(UniqueInbox(key).refresh, n) for n, key in enumerate("aab")]
    assert [run.result for run in runs] == [0, 0, 2]


def test_replacement_starts_after_the_cleanup(durable: Durable) -> None:
    durable.serve(blog)
    old, new = durable.start(render, "p", "old"), durable.start(render, "p", "new")
    assert new.result == "new"
    assert isinstance(old.outcome, TerminalError)
    assert events == ["begin old", "end old", "begin new", "end new"]


def test_edit_replaces_the_scheduled_post(durable: Durable) -> None:
    durable.serve(blog)
    durable.start(edit, "first")
    durable.advance(minutes=30)
    durable.start(edit, "second")
    durable.advance(minutes=59)
    assert events == []
    durable.advance(minutes=2)
    assert events == ["second"]


def test_schedule_joins_a_manual_run(durable: Durable) -> None:
    durable.serve(blog)
    durable.run_schedules()
    durable.start(sweep)
    durable.advance(seconds=35)
    assert events == ["sweep"]


@pytest.mark.slow
def test_client_chooses_keys_and_repeats_requests(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with Embedded(tmp_path, blog) as client:
            key = Unique("post", replace=True)
            old = client.using(unique=key, delay=3600, idempotency_key="edit-1")
            first = await old.send(publish, "old")
            second = await client.using(unique=key, delay=0.2).send(publish, "new")
            assert (await old.send(publish, "old")).id == first.id
            assert await second.result() == "new"
            with pytest.raises(Exception, match="unique key"):
                await client.send(sync, None, 1)

    asyncio.run(main())
    assert [each for each in events if each != "sweep"] == ["new"]  # its schedule uses real time
    assert "ignores" not in caplog.text


@pytest.mark.parametrize("codec", [None, AesGcmCodec({"k1": bytes(32)})])
@pytest.mark.parametrize("scope", [None, "acme"])
def test_client_finds_an_invocation_by_its_key(
    durable: Durable, scope: str | None, codec: AesGcmCodec | None
) -> None:
    durable.serve(App(blog, UniqueInbox, codec=codec))
    client, refresh = durable.client, UniqueInbox("ada").refresh
    syncing = client.using(scope=scope).send(sync, "ä/1", 1)
    refreshing = client.using(scope=scope).send(refresh, 2)
    assert client.lookup(refresh, unique="", scope=scope) == refreshing
    with pytest.raises(TerminalError, match="in the scope 'other' has the unique key"):
        client.lookup(sync, unique="ä/1", scope="other")
    holder = client.lookup(sync, unique="ä/1", scope=scope)
    assert (holder, holder.result()) == (syncing, 1)
    with pytest.raises(TerminalError, match="no unfinished invocation of UniqueBlog/sync") as free:
        client.lookup(sync, unique="ä/1", scope=scope)
    assert free.value.code == 404


def test_lookup_finds_the_replacement_during_cleanup(durable: Durable) -> None:
    durable.serve(blog)
    client = durable.client
    old, new = client.send(render, "p", "old"), client.send(render, "p", "new")
    assert old.status().stage == "started"
    assert client.lookup(render, unique=Unique("p", replace=True)) == new
    with pytest.raises(TypeError, match="not both"):
        client.lookup(render, unique="p", idempotency_key="k")


def test_ingress_accepts_a_unique_key_as_a_target(durable: Durable) -> None:
    def post(verb: str, **fields: str) -> bytes:
        target = {"target": "uniqueInvocation", "service": "UniqueBlog", "handler": "sync"}
        body = json.dumps(target | {"uniqueKey": "a"} | fields).encode()
        return durable.client.request("POST", f"/restate/{verb}", body, {})

    durable.start(sync, "a", 1)
    assert json.loads(post("status")) == {"stage": "started"}
    for fields, code in (({"key": "a"}, 400), ({"handler": "other"}, 404), ({"scope": "/"}, 400)):
        with pytest.raises(TerminalError) as refused:
            post("lookup", **fields)
        assert refused.value.code == code


@pytest.mark.parametrize("is_bulk", [True, False])
@pytest.mark.parametrize(
    ("following", "delay", "statuses"),
    [
        (("acme", 1), 0, ["succeeded"]),
        (("acme", 1), 60, ["paused"]),
        (("acme", 2), 0, ["paused"]),
        (("other", 2), 0, ["succeeded"] * 2),
    ],
)
def test_step_stops_if_its_own_invocation_swallows_a_send(
    durable, is_bulk, following, delay, statuses
):
    archive, client = Service("UniqueArchive"), durable.client

    @step
    def enqueue() -> None:
        if is_bulk:
            client.using(delay=delay).send_many(reindex, iter([following, following]))
        else:
            client.using(delay=delay).send(reindex, *following)

    @archive.handler(unique="{input:/account}")
    async def reindex(account: str, page: int) -> None:
        if account == "acme":
            await enqueue()

    durable.serve(archive)
    client.send(reindex, page=1, account="acme")
    durable.advance(minutes=2)
    assert [each.status for each in client.list()] == statuses
