"""An ingress on a network address rejects strangers, and the advice that it gives them works."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from tests.admin.api.running_node import request
from tests.cli.node_process import running
from tests.cli.terminal import Terminal

from perdure import Embedded, Service

pytestmark = pytest.mark.slow

_EVERYWHERE = "--ingress-address=0.0.0.0:0"
greeter = Service("Greeter")


@greeter.handler
async def greet() -> str:
    return "Hello"


def call(url: str, key: str = "") -> int:
    headers = {"authorization": f"Bearer {key}"} if key else {}
    return request(url, "POST", "/Greeter/greet", b"", headers).status


def read_advice(url: str) -> str:
    response = request(url, "POST", "/Greeter/greet", b"", {})
    assert response.status == 401
    return str(response.json()["message"])


def follow_advice(terminal: Terminal, url: str, status: int, *options: str) -> None:
    create, open_ = (each.split() for each in re.findall("`perdure (.*?)`", read_advice(url)))
    assert call(url, terminal.type(*create, *options).out.strip()) == status
    assert terminal.type(*open_, "--yes", *options).code == 0
    assert call(url) == status


def test_new_server_is_closed_until_it_is_opened(tmp_path, terminal, monkeypatch) -> None:
    monkeypatch.setenv("PERDURE_BASE_DIR", str(tmp_path / "data"))
    with running(tmp_path, _EVERYWHERE) as (_, line):
        url = json.loads(line)["ingress_url"]
        assert request(url, "GET", "/restate/health", b"", {}).status == 200
        assert "PERDURE_INGRESS__ACCESS=open" in read_advice(url)
        follow_advice(terminal, url, 404)


def test_setting_is_named_if_it_overrides_the_command(tmp_path: Path, terminal: Terminal) -> None:
    with running(tmp_path, "--set=ingress.access=closed") as (_, line):
        node = json.loads(line)
        assert "auth open" not in read_advice(node["ingress_url"])
        done = terminal.type("auth", "open", "ingress", "--yes", "--admin-url", node["admin_url"])
    assert done.code == 1
    assert "remove the setting ingress.access" in done.err


def test_embedded_engine_is_opened_through_its_admin_port(terminal: Terminal) -> None:
    async def work() -> None:
        async with Embedded(None, greeter, ingress="0.0.0.0:0", admin="127.0.0.1:0") as engine:
            url, admin = engine.ingress_url, f"--admin-url={engine.admin_url}"
            assert await engine.call(greet) == "Hello"
            advice = await asyncio.to_thread(read_advice, url)
            assert "Embedded" in advice and "PERDURE_" not in advice
            done = await asyncio.to_thread(terminal.type, "call", "Greeter/greet", admin)
            assert "Hello" in done.out
            await asyncio.to_thread(follow_advice, terminal, url, 200, admin)

    asyncio.run(work())
