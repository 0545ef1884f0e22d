"""``perdure.lifespan``: the processes of a web application serve handlers, as users start them."""

import asyncio
import json
import os
import subprocess
import sys
import urllib.request
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient
from tests.sdk.connected_processes import Server, server
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

import perdure
from perdure import App, Service
from perdure.sdk.serving.program_version import find_module, name_of_module

_PROGRAM = """
import os
from pathlib import Path
import perdure
from perdure import Client, Service, resource, step
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

shop = Service("Shop")

@resource
async def ledger():
    with (Path(__file__).parent / "ledger").open("a", buffering=1) as file:
        yield file
        print("closed", os.getpid(), file=file)

@step
async def charge(card: str) -> int:
    print(card, os.getpid(), file=await ledger())
    return os.getpid()

@shop.handler
async def buy(card: str) -> int:
    return await charge(card)

async def order(request):
    async with Client(os.environ["PERDURE_INGRESS_URL"]) as client:
        return JSONResponse(await client.call(buy, request.path_params["card"]))

site = Starlette(routes=[Route("/orders/{card}", order)], lifespan=perdure.lifespan)
"""

letters = Service("Letters", elsewhere=True)


@letters.handler
async def post() -> None: ...


@contextmanager
def _site(folder: Path, url: str) -> Iterator[str]:
    """Runs the program with two workers, and yields its address."""
    (folder / "web.py").write_text(_PROGRAM)
    port = free_port()
    command = [sys.executable, "-m", "uvicorn", "web:site", "--port", str(port), "--workers", "2"]
    command += ["--timeout-worker-healthcheck", "60"]  # also on a busy machine
    environment = {**os.environ, "PERDURE_INGRESS_URL": url}
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            wait_for(lambda: is_listening(port), what="uvicorn listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()  # which also ends its workers
            process.wait(60)


def _order(url: str, card: int) -> int:
    with urllib.request.urlopen(f"{url}/orders/{card}", timeout=60) as response:
        found: int = json.load(response)
        return found


@pytest.mark.long
def test_workers_serve_handlers_when_the_server_is_there(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, _serving_before(node, tmp_path) as url:
        wait_for(lambda: node.admin("GET", "deployments")["deployments"], bool)
        cards, pids = count(), set[int]()
        with ThreadPoolExecutor(10) as threads:
            while len(pids) < 2:
                orders = [threads.submit(_order, url, next(cards)) for _ in range(20)]
                pids |= {each.result() for each in orders}
        (deployment,) = node.admin("GET", "deployments")["deployments"]
        assert deployment["uri"].endswith(".web.connected.invalid/")
    charged = [line.split() for line in (tmp_path / "ledger").read_text().splitlines()]
    closed = [int(pid) for card, pid in charged if card == "closed"]
    assert sorted(closed) == sorted(pids)
    assert sorted(int(card) for card, _ in charged if card != "closed") == [*range(next(cards))]


@contextmanager
def _serving_before(node: Server, folder: Path) -> Iterator[str]:
    """Starts the web application while the server is away."""
    node.kill()
    with _site(folder, node.ingress_url) as url:
        node.start()
        yield url


def test_own_lifespan_contains_it() -> None:
    events = list[str]()

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        async with perdure.connected(App(letters), url=f"http://127.0.0.1:{free_port()}"):
            events.append("begun")
            yield
        events.append("ended")

    with TestClient(Starlette(lifespan=lifespan)):
        assert events == ["begun"]
    assert events == ["begun", "ended"]


def test_tests_need_no_server(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """What listens at port 8080 of this machine isn't meant."""
    monkeypatch.delenv("PERDURE_INGRESS_URL", raising=False)
    monkeypatch.setattr("perdure.sdk.serving.app.declared", [letters])
    site = Starlette(lifespan=perdure.lifespan)
    monkeypatch.setattr(sys.modules[__name__], "site", site, raising=False)
    caplog.set_level("INFO", "perdure.handlers")
    with TestClient(site):
        (record,) = caplog.records
    assert "to connect during tests, set PERDURE_INGRESS_URL" in record.getMessage()


def test_program_has_the_name_of_the_module_with_the_application(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = object()
    with pytest.raises(
        RuntimeError, match=r"your own lifespan that contains `async with perdure\.conn"
    ):
        perdure.lifespan(site)
    monkeypatch.setattr(sys.modules[__name__], "site", site, raising=False)
    assert name_of_module(find_module(site)) == "tests-sdk-serving-test-web-application"
    script = vars(SimpleNamespace(__spec__=None, __file__="/srv/backend/web.py"))
    assert name_of_module(script) == "web"


def test_mistakes_are_errors_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PERDURE_INGRESS_URL", "localhost:8080")
    with pytest.raises(ValueError, match=r"localhost:8080.* must start with http://"):
        perdure.connected(letters)
    monkeypatch.setattr("perdure.sdk.serving.app.declared", [])
    with pytest.raises(ValueError, match="declares no services: import the modules"):
        perdure.connected()


@pytest.mark.long
def test_nothing_is_left_after_the_block() -> None:
    async def serve() -> int:
        async with perdure.connected(letters, url=f"http://127.0.0.1:{free_port()}"):
            await asyncio.sleep(0)
        return len(asyncio.all_tasks())

    assert asyncio.run(serve()) == 1
