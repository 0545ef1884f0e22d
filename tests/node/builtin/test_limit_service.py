"""Handlers wait for a shared pool by calls of ``perdure.Limits/take``."""

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.compatibility.conformance.server import Server
from tests.support.calls import Response, request
from tests.support.child_process import ChildProcess
from tests.support.polling import until, wait_for
from tests.support.ports import free_port, is_listening

from perdure import Service, TerminalError
from perdure.core.errors import BadRequest
from perdure.embed.engine import Embedded
from perdure.node.registry.explicit_pool import TakenPool, name_of
from perdure.proto.templates import TemplateValues

limits = Service("perdure.Limits", elsewhere=True)
worker = Service("Worker")


@limits.handler
async def take(pool: str) -> None: ...


@worker.handler
async def work(pool: str) -> str:
    await take(pool)
    return "taken"


def test_input_names_the_pool() -> None:
    assert name_of(b'"@openai/acme"') == "@openai/acme"
    odd = name_of('"@openai/a b/é"'.encode())
    assert [part[:2] for part in odd.split("/")] == ["@o", "h.", "h."]
    values = TemplateValues(input=b'"@openai"', headers={"x-perdure-urgency": "1"})
    flow = TakenPool().enter(None, values)
    assert flow is not None
    assert (flow.pools, flow.priority) == (("@openai",), 1)


@pytest.mark.parametrize("content", [b"", b"3", b'"acme"', b'"@a//b"', b'"@a/b/c/d"', b'"@"'])
def test_other_inputs_are_refused(content: bytes) -> None:
    with pytest.raises(BadRequest, match="send a JSON string"):
        name_of(content)
    assert TakenPool().enter(None, TemplateValues(input=content)) is None


def test_call_fails_without_a_pool() -> None:
    async def scenario() -> None:
        async with Embedded(None, worker) as engine:
            assert await engine.call(work, "@openai/acme") == "taken"
            with pytest.raises(TerminalError, match="not the name of a shared pool"):
                await engine.call(work, "openai")

    asyncio.run(scenario())


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "server")
    server.start()
    yield server
    server.stop()


@pytest.mark.long
def test_handler_of_another_sdk_waits_for_its_turn(server: Server, tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "hypercorn", "-b", f"127.0.0.1:{port}", "taker:app"]
    service = ChildProcess(command, {}, tmp_path / "service.log", Path(__file__).parent)
    ingress = int(server.ingress.url.rpartition(":")[2])
    admin = int(server.admin.url.rpartition(":")[2])
    typed = {"content-type": "application/json"}

    async def allow(count: int) -> None:
        rule = b'{"pattern": "@openai/*", "concurrency": %d}' % count
        assert (await request(admin, "PUT", "/perdure/limits", rule, typed)).status == 200

    async def look() -> Response:
        return await request(admin, "GET", "/perdure/limits?scope=@openai")

    async def scenario() -> None:
        uri = b'{"uri": "http://127.0.0.1:%d"}' % port
        assert (await request(admin, "POST", "/deployments", uri, typed)).status == 201
        refused = await request(ingress, "POST", "/perdure.Limits/take", b'"@openai"', typed)
        assert refused.status == 400
        await allow(0)
        call = request(ingress, "POST", "/Taker/run", b'"@openai/acme"', typed)
        calling = asyncio.create_task(call)
        found = await until(look, lambda it: any(each["waiting"] for each in it.json()["pools"]))
        assert {each["pool"] for each in found.json()["pools"]} == {"@openai", "@openai/acme"}
        assert not calling.done()
        await allow(1)
        assert (await calling).json() == "taken"

    service.start()
    try:
        wait_for(lambda: is_listening(port), what="service listening")
        asyncio.run(scenario())
    finally:
        service.stop()
