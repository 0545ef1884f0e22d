"""Payload codecs on an embedded engine: what reaches the disk, and what happens without the key."""

import asyncio
import json
import os
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from tests.support.planted_text import read_unpacked
from tests.support.polling import until

from perdure import (
    AesGcmCodec,
    App,
    Client,
    Embedded,
    Gather,
    InvocationPaused,
    Object,
    PauseForPeople,
    Retry,
    Schedule,
    Service,
    StepFailed,
    TerminalError,
    UndecodablePayload,
    Workflow,
    awakeable,
    continue_as_new,
    create_step_table,
    current_step,
    decode_text,
    handler,
    label,
    mapping,
    promise,
    reject,
    signal,
    state,
    step,
    stream,
    streams,
)
from perdure.embed.testing.limit_rules import encode_rule
from perdure.testing import Durable

pytestmark = pytest.mark.slow

OLD, NEW = os.urandom(32), os.urandom(32)
CODEC = AesGcmCodec({"old": OLD})


class Scrambling:
    """A codec as release 0.5.0 allowed it, with a nonce. It rejects plaintext."""

    def encode(self, content: bytes) -> bytes:
        return b"ENC" + os.urandom(4) + bytes(each ^ 0x55 for each in content)

    def decode(self, content: bytes) -> bytes:
        if not content.startswith(b"ENC"):
            raise ValueError("not scrambled")
        return bytes(each ^ 0x55 for each in content[7:])


class Refused(TerminalError, code=422):
    excerpt: str


def secret(place: str) -> str:
    """Returns a text that isn't in the source, which stack traces quote."""
    return f"{'secret'.upper()}-{place}"


talks = Service("Talks", elsewhere=True)
limits = Service("perdure.Limits", elsewhere=True)


@limits.handler
async def take(pool: str) -> None: ...


@step
async def recognize() -> str:
    current_step().progress(secret("progress"))
    async with streams.open() as out:
        await out.send({"text": secret("step-stream")})
    return secret("step-result")


@step(retry=Retry(tries=2, first=0.001))
async def fail() -> None:
    raise OSError(secret("step-failure"))


@step
async def save_and_pause() -> None:
    if current_step().last_progress is None:
        current_step().progress(secret("saved-progress"))
        raise PauseForPeople(secret("pause"))


@talks.handler
async def transcribe(title: str) -> None:
    await recognize()
    await stream(secret("handler-stream"))
    with pytest.raises(StepFailed, match=secret("step-failure")):
        await fail()
    own = awakeable(str)
    reject(own.id, secret("awakeable-by-handler"))
    with pytest.raises(TerminalError, match=secret("awakeable-by-handler")):
        await own
    other = awakeable(str)
    await stream(other.id)
    with pytest.raises(TerminalError, match=secret("awakeable-by-client")):
        await other
    with pytest.raises(TerminalError, match=secret("signal-by-client")):
        await signal("approval", str)
    child = listen.send()
    await child.reject_signal("go", Refused("no", excerpt=secret("signal-by-handler")))
    with pytest.raises(Refused) as refused:
        await child.result()
    assert refused.value.excerpt == secret("signal-by-handler")
    raise Refused(secret("message"), excerpt=title)


@talks.handler
async def listen() -> str:
    return await signal("go", str)


@talks.handler
async def crash() -> None:
    raise KeyError(secret("attempt"))


@talks.handler
async def pause() -> None:
    await save_and_pause()


@talks.handler(gather=Gather(count=3, within="1h"))
async def batch(items: list[bytes]) -> list[bytes]:
    return items


@talks.handler(pools="@tenants/{input:/tenant}")
async def embed(tenant: str, text: str) -> str:
    await take("@model")
    return await signal("go", str)


@talks.handler
async def delegate(tenant: str) -> None:
    embed.send(tenant, secret("delegated"))


@talks.handler
async def repeat(text: str, times: int) -> str:
    if times:
        continue_as_new(secret(f"run-{times}"), times - 1)
    return text


@talks.handler(labels={"customer": "{input:/customer}"})
async def publish(customer: str, text: str) -> None:
    label(stage="done")


events = list[dict[str, Any]]()


@talks.handler
async def on_failure(event: dict[str, Any]) -> None:
    events.append(event)


class Review(Workflow, elsewhere=True):
    verdict = promise(bool)

    @handler
    async def run(self) -> bool:
        await self.verdict.reject(secret("promise"))
        return await self.verdict


class Notes(Object, elsewhere=True, retry=Retry(tries=1), give_up=True):
    last = state("")
    pages = mapping(str)

    @handler
    async def write(self, text: str) -> None:
        self.last = self.pages["readable-page"] = text

    @handler
    async def read(self) -> str:
        try:
            return self.last
        except BaseException:
            self.last = "overwritten"
            return "caught"

    @handler
    def read_in_thread(self) -> str:
        return self.last


def run(folder: Path | None, codec: Any, work: Callable[[Embedded], Awaitable[Any]]) -> Any:
    async def main() -> Any:
        app = App(talks, Review, Notes, codec=codec)
        async with asyncio.timeout(20), Embedded(folder, app, admin="127.0.0.1:0") as engine:
            return await work(engine)

    return asyncio.run(main())


async def ask(engine: Embedded, method: str, path: str, body: bytes = b"") -> Any:
    async with Client(engine.admin_url) as admin:
        headers = {"content-type": "application/json"} if body else {}
        return json.loads(await admin.request(method, path, body, headers) or b"null")


async def expect_pause(engine: Embedded, result: Awaitable[Any], advice: str) -> str:
    with pytest.raises(InvocationPaused) as paused:
        await result
    found = await wait_for(engine, f"/perdure/invocations/{paused.value.id}", '"paused"')
    assert advice in found["last_failure"]["message"]
    return paused.value.id


async def wait_for(engine: Embedded, path: str, text: str) -> Any:
    return await until(lambda: ask(engine, "GET", path), lambda found: text in json.dumps(found))


def read_all(folder: Path) -> bytes:
    return b"".join(read_unpacked(each) for each in folder.rglob("*") if each.is_file())


PLACES = (
    *("saved-progress", "step-stream", "step-result", "step-failure", "pause", "handler-stream"),
    *("awakeable-by-handler", "awakeable-by-client", "signal-by-client", "signal-by-handler"),
    *("message", "input", "attempt", "item", "promise", "state"),
)


async def plant_secrets(engine: Embedded) -> None:
    talk = await engine.send(transcribe, secret("input"))
    published = []
    async for message in talk.stream():
        published.append(message)
        if len(published) == 3:
            await engine.reject(message, secret("awakeable-by-client"))
            await talk.reject_signal("approval", secret("signal-by-client"))
    with pytest.raises(Refused, match=secret("message")) as refused:
        await talk.result()
    assert (refused.value.code, refused.value.excerpt) == (422, secret("input"))
    assert isinstance((await talk.status()).error, Refused)
    assert published[:2] == [{"text": secret("step-stream")}, secret("handler-stream")]
    assert secret("step-stream").encode() in b"".join([each async for each in talk.events()])

    crashed = await engine.send(crash)
    found = await wait_for(engine, f"/perdure/invocations/{crashed.id}", "last_failure")
    failure = found["last_failure"]
    assert "KeyError" in failure["message"] and "test_encryption.py:" in failure["message"]
    for part in ("message", "stacktrace"):
        assert secret("attempt") in decode_text(failure[part], CODEC)

    paused = await engine.send(pause)
    await wait_for(engine, f"/perdure/invocations/{paused.id}", '"paused"')
    await ask(engine, "PATCH", f"/invocations/{paused.id}/resume")
    await paused.result()

    lists = [secret("item").encode(), b"\xff"], [], [b"3"], [b"4"]
    sent = [await engine.send(batch, each) for each in lists]
    assert (await sent[0].result())[:3] == [secret("item").encode(), b"\xff", b"3"]
    with pytest.raises(TerminalError, match=secret("promise")):
        await engine.call(Review("a").run)
    await engine.call(Notes("readable-key").write, secret("state"))


def test_no_secret_reaches_the_disk(tmp_path: Path) -> None:
    run(tmp_path, CODEC, plant_secrets)
    stored = read_all(tmp_path)
    assert secret("").encode() not in stored
    assert b"readable-key" in stored and b"readable-page" in stored


def test_search_finds_the_secrets_without_a_codec(tmp_path: Path) -> None:
    run(tmp_path, None, plant_secrets)
    stored = read_all(tmp_path)
    assert [each for each in PLACES if secret(each).encode() not in stored] == ["item"]  # base64


def test_custom_codec_covers_errors_unless_it_opts_out(tmp_path: Path) -> None:
    async def work(engine: Embedded) -> None:
        with pytest.raises(TerminalError, match=secret("promise")):
            await engine.call(Review("a").run)

    codec: Any = Scrambling()
    run(tmp_path / "default", codec, work)
    assert secret("promise").encode() not in read_all(tmp_path / "default")
    codec.full_coverage = False
    run(tmp_path / "partial", codec, work)
    assert secret("promise").encode() in read_all(tmp_path / "partial")


@pytest.mark.parametrize("codec", [CODEC, Scrambling()])
def test_templates_and_built_in_services_work(codec: Any) -> None:
    async def work(engine: Embedded) -> None:
        await ask(engine, "PUT", "/perdure/limits", encode_rule("@tenants/*", {"concurrency": 0}))
        direct = await engine.send(embed, "acme", secret("text"))
        await engine.call(delegate, "globex")
        found = await wait_for(engine, "/perdure/invocations?limit=100", "@tenants/globex")
        assert "@tenants/acme" in json.dumps(found)
        await ask(engine, "PUT", "/perdure/limits", encode_rule("@tenants/*", {"concurrency": 1}))
        await direct.signal("go", "done")
        assert await direct.result() == "done"

    run(None, codec, work)


@pytest.mark.parametrize(
    ("wrong", "advice"),
    [({"new": NEW}, "has only 'new'"), ({"old": NEW}, "a different key that has the same id")],
)
def test_missing_key_pauses_even_a_handler_that_catches_everything_or_gives_up(
    tmp_path: Path, wrong: dict[str, bytes], advice: str
) -> None:
    async def write(engine: Embedded) -> None:
        for key in "ab":
            await engine.call(Notes(key).write, "kept")

    async def read(engine: Embedded) -> list[str]:
        readers = Notes("a").read, Notes("b").read_in_thread
        return [await expect_pause(engine, engine.call(each), advice) for each in readers]

    async def resume(ids: list[str], engine: Embedded) -> None:
        for id in ids:
            await ask(engine, "PATCH", f"/invocations/{id}/resume")
            assert await engine.invocation(Notes.read, id).result() == "kept"

    run(tmp_path, CODEC, write)
    ids = run(tmp_path, AesGcmCodec(wrong), read)
    run(tmp_path, AesGcmCodec({"new": NEW, "old": OLD}), partial(resume, ids))


def test_missing_key_pauses_a_replay_and_a_step_with_progress(tmp_path: Path) -> None:
    async def start(engine: Embedded) -> str:
        started = await engine.send(pause)
        await wait_for(engine, f"/perdure/invocations/{started.id}", '"paused"')
        return started.id

    async def resume(id: str, engine: Embedded) -> None:
        await ask(engine, "PATCH", f"/invocations/{id}/resume")
        await wait_for(engine, f"/perdure/invocations/{id}", "has only 'new'")
        waiting = await engine.send(listen)
        path = f"/perdure/invocations/{waiting.id}/signals/go/resolve"
        binary = {"content-type": "application/octet-stream"}
        await engine.request("POST", path, CODEC.encode(b'"x"'), binary)
        await expect_pause(engine, waiting.result(), "has only 'new'")

    id = run(tmp_path, CODEC, start)
    run(tmp_path, AesGcmCodec({"new": NEW}), partial(resume, id))


def test_worker_without_a_codec_pauses_and_a_client_without_the_key_raises() -> None:
    async def main() -> None:
        async with (
            Embedded(None, Notes, ingress="127.0.0.1:0", admin="127.0.0.1:0") as engine,
            Client(engine.ingress_url, codec=CODEC) as client,
        ):
            await expect_pause(engine, client.call(Notes("a").write, "x"), "this worker has no key")
        async with (
            Embedded(None, App(Notes, codec=CODEC), ingress="127.0.0.1:0") as engine,
            Client(engine.ingress_url, codec=AesGcmCodec({"new": NEW})) as client,
        ):
            with pytest.raises(UndecodablePayload, match="'old'"):
                await client.call(Notes("a").read)

    asyncio.run(main())


@pytest.mark.parametrize("previous", [None, Scrambling()])
def test_encryption_takes_over_existing_data(tmp_path: Path, previous: Any) -> None:
    run(tmp_path, previous, lambda engine: engine.call(Notes("a").write, "kept"))
    codec = AesGcmCodec({"new": NEW}, previous=previous)
    assert run(tmp_path, codec, lambda engine: engine.call(Notes("a").read)) == "kept"


def test_result_of_a_once_step_is_encrypted_in_its_table(durable: Durable, tmp_path: Path) -> None:
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    create_step_table(connect)
    shop = Service("Shop", elsewhere=True)

    @step(once=connect)
    def book(db: sqlite3.Connection) -> str:
        return secret("row")

    @shop.handler
    async def buy() -> str:
        return await book()

    durable.serve(App(shop, codec=CODEC))
    assert durable.run(buy).result == secret("row")
    with closing(connect()) as database:
        ((result,),) = database.execute("select result from perdure_steps")
    assert secret("row").encode() not in result
    assert json.loads(CODEC.decode(result)) == secret("row")


@pytest.mark.parametrize("codec", [CODEC, Scrambling()])
def test_fixture_accepts_a_nonce_and_decodes_everything(durable: Durable, codec: Any) -> None:
    site, polled = Service("Site", elsewhere=True), list[str]()

    @step
    def note(feed: str) -> None:
        polled.append(feed)

    @site.handler(schedule=Schedule(every="1h", input="news"))
    async def poll(feed: str) -> None:
        await note(feed)

    @site.handler
    async def chat(text: str) -> str:
        await stream(text)
        return text + await signal("go", str)

    durable.serve(App(site, Notes, codec=codec))
    durable.run_schedules()
    assert durable.run(Notes("a").write, "hello").result is None
    assert durable.run(Notes("a").read_in_thread).result == "hello"
    talk = durable.start(chat, "hello")
    talk.signal("go", "!")
    assert (talk.result, talk.published) == ("hello!", ["hello"])
    durable.advance(hours=1, minutes=1)
    assert polled[:1] == ["news"]


def test_arguments_of_continue_as_new_are_encrypted(tmp_path: Path) -> None:
    assert run(tmp_path, CODEC, lambda engine: engine.call(repeat, "", 2)) == secret("run-1")
    assert secret("").encode() not in read_all(tmp_path)


def test_hook_event_can_be_decoded_by_its_handler(tmp_path: Path) -> None:
    async def work(engine: Embedded) -> None:
        hook = {"events": ["failed"], "to": "service://Talks/on_failure"}
        await ask(engine, "PUT", "/perdure/hooks/failures", json.dumps(hook).encode())
        with pytest.raises(TerminalError):
            await engine.call(Review("a").run)
        await until(lambda: events)

    events.clear()
    run(tmp_path, CODEC, work)
    assert decode_text(events[0]["data"]["failure"]["message"], CODEC) == secret("promise")
    assert secret("").encode() not in read_all(tmp_path)


def test_selections_encrypt_signals_and_decrypt_errors(tmp_path: Path) -> None:
    async def work(engine: Embedded) -> None:
        waiting = await engine.send(listen)
        assert (await engine.list(handler=listen).signal("go", secret("bulk"))).done == 1
        assert await waiting.result() == secret("bulk")
        with pytest.raises(TerminalError):
            await engine.call(Review("a").run)
        assert [each.error for each in await engine.list(status="failed")] == [secret("promise")]

    run(tmp_path, CODEC, work)
    assert secret("").encode() not in read_all(tmp_path)


def test_label_templates_see_the_input_before_it_is_encrypted(tmp_path: Path) -> None:
    async def work(engine: Embedded) -> None:
        await engine.call(publish, "acme", secret("text"))
        (found,) = await engine.list(labels={"customer": "acme"})
        assert found.labels == {"customer": "acme", "stage": "done"}

    run(tmp_path, CODEC, work)
    assert secret("").encode() not in read_all(tmp_path)
