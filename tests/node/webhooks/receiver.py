"""A webhook receiver on loopback, and a node with a handler that fails."""

import asyncio
import json
import re
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tests.admin.api.running_node import HttpResponse, request
from tests.support.node_config import loopback_config
from tests.support.polling import wait_for

from perdure.core.clock import SystemClock
from perdure.core.task_supervisor import Supervisor
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.builtin.services import BuiltinHandler
from perdure.node.config.model import Config
from perdure.node.registry.model import OnMaxAttempts, Options, RetryOptions
from perdure.server.node import Node
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_server_codec
from perdure.web.server import Exchange, HttpServer

SAMPLE = "perdure.Sample"
_COMMON = re.compile(r'(cluster|node)_name="[^"]*",?')
JSON = {"content-type": "application/json", "accept": "application/json"}


@dataclass
class Receiver:
    """Answers each request with the next status; the last one is used again. 0: no answer."""

    statuses: list[int]
    headers: Headers = field(default_factory=list)
    got: list[Exchange] = field(default_factory=list)
    body_bytes_max: int = 1 << 20

    def on_exchange(self, exchange: Exchange) -> None:
        self.got.append(exchange)
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        if status:
            exchange.respond(status, self.headers, b"")

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        exchange.respond(413, [], b"")

    def events(self) -> list[Any]:
        return [json.loads(exchange.body) for exchange in self.got]


@asynccontextmanager
async def serving(receiver: Receiver) -> AsyncGenerator[str]:
    """Serves a receiver, and yields its URL."""
    server = HttpServer(receiver, partial(make_server_codec, "auto"), SystemClock())
    port = await server.listen("127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{port}/events?from=perdure"
    finally:
        await server.aclose(0.0)


@dataclass
class Scene:
    """A running node."""

    node: Node
    admin_url: str
    ingress_url: str
    node_url: str
    taken: list[Call]

    async def admin(self, method: str, path: str, body: object = None) -> HttpResponse:
        content = b"" if body is None else json.dumps(body).encode()
        return await asyncio.to_thread(request, self.admin_url, method, path, content, JSON)

    async def ingress(
        self, path: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> HttpResponse:
        sent = headers if headers is not None else (JSON if body else {})
        return await asyncio.to_thread(request, self.ingress_url, "POST", path, body, sent)

    async def send(self, handler: str, body: bytes = b"") -> str:
        sent = await self.ingress(f"/{SAMPLE}/{handler}/send", body)
        id: str = sent.json()["invocationId"]
        return id

    async def metrics(self) -> list[str]:
        """Returns the values of hooks and webhooks, without the labels that all metrics have."""
        found = await asyncio.to_thread(request, self.node_url, "GET", "/metrics", b"", {})
        lines = found.body.decode().splitlines()
        own = [line for line in lines if line.startswith(("perdure_hook", "perdure_webhook"))]
        return [_COMMON.sub("", line).replace(",}", "}") for line in own]

    async def put_hook(self, name: str, **settings: object) -> None:
        response = await self.admin("PUT", f"/perdure/hooks/{name}", settings)
        assert response.status == 200, response

    async def until(self, id: str, status: str) -> Any:
        def look() -> Any:
            path = f"/perdure/invocations/{id}"
            return request(self.admin_url, "GET", path, b"", {}).json()

        return await asyncio.to_thread(wait_for, look, lambda found: found["status"] == status)

    async def deliveries(self, name: str) -> list[Any]:
        path = f"/perdure/invocations?service=perdure.Webhooks&key={name}&order=newest"
        found: list[Any] = (await self.admin("GET", path)).json()["invocations"]
        return found


def with_node(
    folder: Path,
    work: Callable[[Scene], Coroutine[Any, Any, None]],
    configure: Callable[[Config], Config] = lambda config: config,
) -> None:
    """Runs a test with a node whose service ``SAMPLE`` fails, succeeds, and takes events."""

    async def scenario() -> None:
        supervisor = Supervisor()
        node = Node(configure(loopback_config(folder)), supervisor)
        taken = list[Call]()

        async def fail(call: Call) -> bytes:
            raise TerminalError(418, f"a teapot got {call.input.decode()}")

        async def succeed(_: Call) -> bytes:
            return b"1"

        async def take(call: Call) -> bytes:
            taken.append(call)
            return b""

        async def hang(_: Call) -> bytes:
            await asyncio.get_running_loop().create_future()
            return b""

        async def stumble(_: Call) -> bytes:
            raise OSError("try again")

        handlers = {
            each.__name__: BuiltinHandler(function=each) for each in (fail, succeed, take, hang)
        }
        few = RetryOptions(1, 1.0, attempts_max=5, on_max_attempts=OnMaxAttempts.KILL)
        handlers["stumble"] = BuiltinHandler(function=stumble, options=Options(retry=few))
        node.builtin.add(SAMPLE, handlers)
        try:
            ready = await node.start()
            async with asyncio.timeout(60):
                await work(Scene(node, ready.admin_url, ready.ingress_url, ready.node_url, taken))
            assert supervisor.failure is None
        finally:
            await node.stop(is_clean=False)
            await supervisor.aclose()

    asyncio.run(scenario())
