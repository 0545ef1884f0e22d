"""An ``App`` within ASGI servers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import hypercorn.asyncio
import hypercorn.config
import pytest
from tests.support.ports import free_port

from perdure import App, Client, Embedded, Service, step

_JSON = {"content-type": "application/json"}

greetings = Service("Greetings", elsewhere=True)


@step
def compose(name: str) -> str:
    return f"hello {name}"


@greetings.handler
async def greet(name: str) -> str:
    await asyncio.sleep(0.01)
    return await compose(name)


@asynccontextmanager
async def _serving(app: App) -> AsyncIterator[int]:
    """Serves the application with hypercorn, below /durable; yields the port."""

    async def mounted(scope, receive, send):
        if scope["type"] == "http":
            assert scope["path"].startswith("/durable/")
        await app(scope, receive, send)

    port, stopped = free_port(), asyncio.Event()
    config = hypercorn.config.Config()
    config.bind = [f"127.0.0.1:{port}"]
    config.loglevel = "ERROR"
    serving = asyncio.create_task(
        hypercorn.asyncio.serve(mounted, config, shutdown_trigger=stopped.wait)
    )
    yield port
    stopped.set()
    await serving


@pytest.mark.slow
@pytest.mark.parametrize("use_http_11", [True, False])
def test_mounted_app_is_called(tmp_path: Path, use_http_11: bool) -> None:
    async def work() -> None:
        nothing = Service("Nothing", elsewhere=True)
        async with (
            _serving(App(greetings)) as port,
            Embedded(tmp_path, nothing, admin="127.0.0.1:0") as engine,
            Client(engine.admin_url) as admin,
        ):
            deployment = {"uri": f"http://127.0.0.1:{port}/durable", "use_http_11": use_http_11}
            await admin.request("POST", "/deployments", json.dumps(deployment).encode(), _JSON)
            calls = (engine.call(greet, name) for name in ("Ada", "Bob"))
            assert await asyncio.gather(*calls) == ["hello Ada", "hello Bob"]

    asyncio.run(work())
