"""An ``App`` in the usual ASGI servers, each in a process of its own, as users start it."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.polling import until, wait_for
from tests.support.ports import free_port, is_listening

from perdure import Client, Embedded, Service

_PROGRAM = """
import asyncio
from pathlib import Path
from perdure import App, Service, step
from starlette.applications import Starlette
from starlette.routing import Mount

greetings = Service("Greetings")

@step
async def compose(name: str) -> str:
    ledger, release = (Path(__file__).parent / each for each in ("ledger", "release"))
    with ledger.open("a") as file:
        file.write("begun\\n")
    while name == "slow" and not release.exists():
        await asyncio.sleep(0.01)
    return f"hello {name}"

@greetings.handler
async def greet(name: str) -> str:
    await asyncio.sleep(0.01)
    return await compose(name)

app = App(greetings)
site = Starlette(routes=[Mount("/durable", app)])
"""
_SERVERS = {
    "uvicorn": "uvicorn {app} --port {port} --lifespan on --log-level error",
    "hypercorn": "hypercorn {app} --bind 127.0.0.1:{port} --log-level error",
    "granian": "granian {app} --interface asgi --port {port} --log-level error",
}
_JSON = {"content-type": "application/json"}

greetings = Service("Greetings", elsewhere=True)


@greetings.handler
async def greet(name: str) -> str: ...


@contextmanager
def _serving(command: list[str], folder: Path, port: int) -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen([sys.executable, "-m", *command], cwd=folder) as process:
        try:
            wait_for(lambda: is_listening(port), what=f"{command[0]} listens")
            yield process
        finally:
            process.terminate()


@pytest.mark.long
@pytest.mark.parametrize("server", _SERVERS)
@pytest.mark.parametrize(("app", "path"), [("program:app", ""), ("program:site", "/durable")])
def test_asgi_server(tmp_path: Path, server: str, app: str, path: str) -> None:
    async def work() -> None:
        nothing = Service("Nothing", elsewhere=True)
        async with (
            Embedded(tmp_path / "data", nothing, admin="127.0.0.1:0") as engine,
            Client(engine.admin_url) as admin,
        ):
            with _serving(command, tmp_path, port) as process:
                deployment = {"uri": f"http://127.0.0.1:{port}{path}", "use_http_11": True}
                await admin.request("POST", "/deployments", json.dumps(deployment).encode(), _JSON)
                calls = (engine.call(greet, name) for name in ("Ada", "Bob"))
                assert await asyncio.gather(*calls) == ["hello Ada", "hello Bob"]
                slow = asyncio.create_task(engine.call(greet, "slow"))
                await until(lambda: (tmp_path / "ledger").read_text().count("begun") >= 3)
                process.terminate()
                (tmp_path / "release").touch()
                # uvicorn ends by the signal.
                assert await asyncio.to_thread(process.wait, 60) in (0, -signal.SIGTERM)
            with _serving(command, tmp_path, port):
                assert await slow == "hello slow", "the invocation continues after the restart"

    (tmp_path / "program.py").write_text(_PROGRAM)
    port = free_port()
    command = _SERVERS[server].format(app=app, port=port).split()
    asyncio.run(work())
