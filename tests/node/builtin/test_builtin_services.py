"""Built-in services: ordinary invocations of handlers that the node itself runs."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from tests.admin.api.running_node import HttpResponse, request
from tests.support.node_config import loopback_config
from tests.support.polling import wait_for

from perdure.core.task_supervisor import Supervisor
from perdure.node.builtin.call import Call, PauseInvocation, TerminalError
from perdure.node.builtin.services import Access, BuiltinHandler
from perdure.node.registry.model import Options, RetryOptions
from perdure.server.node import Node
from perdure.server.ready_info import ReadyInfo

SERVICE = "perdure.Sample"
FAST = Options(retry=RetryOptions(initial_interval_ms=1))
EMPTY = dict[str, str]()


async def send(url: str, method: str, path: str, body: bytes = b"") -> HttpResponse:
    headers = {"content-type": "application/json"} if body else EMPTY
    return await asyncio.to_thread(request, url, method, path, body, headers)


async def until_status(ready: ReadyInfo, id: str, status: str) -> Any:
    def look() -> Any:
        return request(ready.admin_url, "GET", f"/perdure/invocations/{id}", b"", EMPTY).json()

    return await asyncio.to_thread(wait_for, look, lambda found: found["status"] == status)


def with_node(
    folder: Path,
    handlers: dict[str, BuiltinHandler],
    work: Callable[[ReadyInfo], Awaitable[None]],
) -> None:
    async def scenario() -> None:
        supervisor = Supervisor()
        node = Node(loopback_config(folder), supervisor)
        node.builtin.add(SERVICE, handlers)
        try:
            await work(await node.start())
            assert supervisor.failure is None
        finally:
            await node.stop(is_clean=False)
            await supervisor.aclose()

    asyncio.run(scenario())


def test_results_failures_and_retries(tmp_path: Path) -> None:
    calls = list[Call]()

    async def shout(call: Call) -> bytes:
        calls.append(call)
        if call.input == b'"later"' and len(calls) < 4:
            raise OSError("not yet")
        if call.input == b'"never"':
            raise TerminalError(418, "a teapot")
        return json.dumps(json.loads(call.input).upper()).encode()

    async def work(ready: ReadyInfo) -> None:
        async def call(text: str) -> HttpResponse:
            body = json.dumps(text).encode()
            return await send(ready.ingress_url, "POST", f"/{SERVICE}/shout", body)

        done = await call("ada")
        assert (done.status, done.json(), done.headers["content-type"]) == (
            200,
            "ADA",
            "application/json",
        )
        assert (await call("later")).json() == "LATER"
        assert [each.failures for each in calls] == [0, 0, 1, 2]
        assert len({each.id for each in calls}) == 2
        failed = await call("never")
        assert (failed.status, failed.json()["message"]) == (418, "a teapot")

    with_node(tmp_path, {"shout": BuiltinHandler(function=shout, options=FAST)}, work)


@pytest.mark.slow
def test_cancel_pause_and_resume(tmp_path: Path) -> None:
    is_paused = True

    async def hang(_: Call) -> bytes:
        await asyncio.get_running_loop().create_future()
        return b""

    async def ask(_: Call) -> bytes:
        if is_paused:
            raise PauseInvocation("somebody has to look")
        return b"1"

    async def work(ready: ReadyInfo) -> None:
        nonlocal is_paused

        async def start(handler: str) -> str:
            sent = await send(ready.ingress_url, "POST", f"/{SERVICE}/{handler}/send")
            id: str = sent.json()["invocationId"]
            return id

        hanging = await start("hang")
        await until_status(ready, hanging, "running")
        await send(ready.admin_url, "PATCH", f"/invocations/{hanging}/cancel")
        await until_status(ready, hanging, "completed")
        output = await send(ready.ingress_url, "GET", f"/restate/invocation/{hanging}/output")
        assert (output.status, output.json()["message"]) == (409, "canceled")
        asking = await start("ask")
        await until_status(ready, asking, "paused")
        is_paused = False
        await send(ready.admin_url, "PATCH", f"/invocations/{asking}/resume")
        await until_status(ready, asking, "completed")

    handlers = {"hang": BuiltinHandler(function=hang), "ask": BuiltinHandler(function=ask)}
    with_node(tmp_path, handlers, work)


@pytest.mark.slow
def test_private_handler_is_only_for_the_engine(tmp_path: Path) -> None:
    async def secret(_: Call) -> bytes:
        return b"1"

    async def work(ready: ReadyInfo) -> None:
        assert (await send(ready.ingress_url, "POST", f"/{SERVICE}/secret")).status == 400
        assert (await send(ready.ingress_url, "POST", f"/{SERVICE}/other")).status == 404

    with_node(tmp_path, {"secret": BuiltinHandler(function=secret, access=Access.ENGINE)}, work)
