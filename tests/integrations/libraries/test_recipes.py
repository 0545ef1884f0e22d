"""Runs the manual's recipes for third-party libraries, if their page has no test of its own."""

import asyncio
import base64
import inspect
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from datetime import timedelta
from types import ModuleType

import fastapi
import httpx
import msgspec
import pytest
import restate
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from tests.integrations.libraries.receiver import receiving
from tests.support.guides import open_guide as open_guide

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    TerminalError,
    Workflow,
    create_step_table,
    handler,
    resource,
    stream,
)
from perdure.testing import AsyncDurable


@pytest.fixture
def api():
    with receiving() as receiver:
        yield receiver


def call(durable, guide, function, *arguments, **options):
    """Calls a step from a handler, and returns its result."""

    @guide.shop.handler(**options)
    async def main():
        return await function(*arguments)

    return durable.run(main).result


def test_httpx_response_is_recorded_whatever_its_status(durable, open_guide, api):
    guide = open_guide("steps.md")
    fetch = guide.define("fetch(url)", "step(httpx.get)", then="page.raise_for_status()")
    api.responses = [(503, "")]
    with pytest.raises(TerminalError, match="503"):
        call(durable, guide, fetch, api.url)
    assert len(api.requests) == 1


def test_httpx_error_in_a_step_is_retried(durable, open_guide, api):
    guide = open_guide("steps.md")
    guide.run("def read")
    api.responses = [(503, ""), (200, "tea")]
    assert call(durable, guide, guide.read, api.url) == "tea"


def test_httpx_client_is_a_resource(durable, open_guide, api):
    guide = open_guide("steps.md")
    guide.run("async def http", body="return (await client.get(api.url + card)).text", api=api)
    assert call(durable, guide, guide.charge, "/4242", 990) == "/4242"


def test_httpx_client_of_the_reference_is_a_resource(durable, open_guide, api):
    guide = open_guide("api.md")
    guide.run("async def http")
    assert call(durable, guide, guide.download, f"{api.url}/tea") == "/tea"


def test_http_429_delays_the_retry(durable, open_guide, api):
    guide = open_guide("../limits.md")
    guide.run("per_tenant = ")
    guide.run("def embed_text", api.url)
    api.responses, started = [(429, ""), (200, "[0.5]")], durable.now
    assert call(durable, guide, guide.embed_text, "tea", pools=guide.embed) == [0.5]
    assert durable.now - started >= timedelta(seconds=10)


def test_httpx_errors_are_retryable(durable, open_guide):
    guide = open_guide("api.md")
    guide.run("on=httpx.HTTPError")
    durable.stub(guide.charge, "paid", fails=[httpx.ReadTimeout("slow")] * 4)
    assert call(durable, guide, guide.charge, "4242", 990) == "paid"


def test_at_most_once_step_retries_only_a_failed_connection(durable, open_guide):
    guide = open_guide("at-most-once.md")
    guide.run("httpx.ConnectError")
    errors = [httpx.ConnectError("refused"), httpx.ReadTimeout("slow")]
    attempts = durable.stub(guide.publish, "published", fails=errors)
    with pytest.raises(TerminalError, match="slow"):
        call(durable, guide, guide.publish, "Tea is ready")
    assert len(attempts.calls) == 2


def test_sqlalchemy_engine_is_a_resource(durable, open_guide, tmp_path):
    guide = open_guide("steps.md")
    names = {"Engine": sqlalchemy.Engine, "create_engine": sqlalchemy.create_engine}
    body = 'return connection.exec_driver_sql("select 7").scalar()'
    guide.run(
        "def count_orders", body=body, Iterator=Iterator, URL=f"sqlite:///{tmp_path}/db", **names
    )
    assert call(durable, guide, guide.count_orders) == 7


@pytest.mark.parametrize(
    ("page", "text"), [("databases.md", "once=session)"), ("api.md", "def book(db")]
)
def test_sqlalchemy_session_records_a_step(open_guide, tmp_path, page, text):
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    database = create_async_engine(url, poolclass=sqlalchemy.NullPool)

    @resource
    async def engine():
        yield database

    sessions, pruning, guide = (
        async_sessionmaker(database),
        open_guide("databases.md"),
        open_guide(page),
    )
    guide.run(text, body="return 7", AsyncSession=AsyncSession, engine=engine, sessions=sessions)

    @guide.shop.handler
    async def buy() -> int:
        return await guide.book("tea")

    async def check():
        await create_step_table(sessions)
        async with Embedded(None, guide.shop, admin="127.0.0.1:0") as server:
            assert await server.call(buy) == 7
            await pruning.run(
                "older_than", server.admin_url, sessions=sessions, timedelta=timedelta
            )
        async with sessions() as db:
            assert await db.scalar(sqlalchemy.text("select count(*) from perdure_steps")) == 1

    asyncio.run(check())


def test_fastapi_relays_an_encrypted_stream_and_lists_invocations(open_guide):
    guide, web = open_guide("encryption.md"), fastapi.FastAPI()

    @guide.shop.handler
    async def answer() -> None:
        await stream("no tea")
        raise TerminalError("sold out")

    async def check():
        async with (
            Embedded(None, App(guide.shop, codec=AesGcmCodec({"key": bytes(32)}))) as client,
            httpx.AsyncClient(
                transport=httpx.ASGITransport(web), base_url="http://shop"
            ) as browser,
        ):
            guide.run("def relay", web=web, client=client, answer=answer)
            names = {"client": client, "Episode": guide.shop, "msgspec": msgspec}
            web.get("/runs")(
                open_guide("managing.md").define("runs(cursor=None)", "msgspec", **names)
            )
            sent = await client.send(answer)
            assert "no tea" in (await browser.get(f"/answers/{sent.id}")).text
            assert [each["id"] for each in (await browser.get("/runs")).json()["runs"]] == [sent.id]

    asyncio.run(check())


def test_web_application_is_tested_with_the_fixtures_client(open_guide, monkeypatch):
    guide, web = open_guide("testing.md"), ModuleType("web")
    web.app, web.client = fastapi.FastAPI(), None

    class Purchase(Workflow, elsewhere=True):
        @handler
        async def run(self) -> str:
            return f"order {self.key}"

    @web.app.put("/orders/{id}")
    async def place(id: str) -> str:
        return await web.client.call(Purchase(id).run)

    names = {"pytest": pytest, "AsyncDurable": AsyncDurable, "AsyncIterator": AsyncIterator}
    guide.run("ASGITransport", web=web, **names)
    open_browser = asynccontextmanager(inspect.unwrap(guide.browser))

    async def check():
        async with AsyncDurable() as durable, open_browser(durable, monkeypatch) as browser:
            durable.serve(Purchase)
            assert (await browser.put("/orders/1")).json() == "order 1"

    asyncio.run(check())


def test_restate_sdk_publishes_to_a_stream(durable, open_guide):
    guide, chat = open_guide("../compatibility.md"), restate.Service("Chat")
    chat.handler()(guide.define("ask(ctx)", "call_model", body='await out.send("tea")', turn=1))
    durable.serve(restate.app([chat]))
    assert durable.read_stream(durable.run("Chat/ask").id) == ["tea"]


def test_restate_sdk_returns_a_lambda_handler(open_guide, monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_FUNCTION_NAME", "greeter")
    headers = {"accept": "application/vnd.restate.endpointmanifest.v3+json"}
    event = {"path": "/discover", "httpMethod": "GET", "headers": headers, "body": ""}

    def discover():
        guide = open_guide("../lambda.md")
        guide.run("import restate")
        with closing(asyncio.get_event_loop()):  # the SDK has given this thread an event loop
            return guide.handler(event | {"isBase64Encoded": True}, None)

    with ThreadPoolExecutor(1) as pool:
        assert b"Greeter" in base64.b64decode(pool.submit(discover).result()["body"])
