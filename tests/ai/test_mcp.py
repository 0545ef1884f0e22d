"""MCP servers in handlers: real ones, over stdio and HTTP."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from agents import Agent, RunConfig, Runner
from agents.mcp import MCPServer, MCPServerStdio, MCPServerStreamableHttp
from agents.testing import ScriptedModel, assistant_message, function_call
from tests.support import mcp_basket

from perdure import Retry, Service, step
from perdure.ai.openai_agents import DurableModel
from perdure.ai.openai_mcp import DurableMCPServer
from perdure.testing import Durable

SERVER = """
import sys
from fastmcp import FastMCP

server = FastMCP("shop")

@server.tool
def price(tea: str) -> int:
    with open(sys.argv[1], "a") as calls:
        print(tea, file=calls)
    if tea == "coffee":
        raise ValueError("only tea")
    return 9

if len(sys.argv) > 2:
    server.run("http", host="127.0.0.1", port=int(sys.argv[2]), show_banner=False)
else:
    server.run(show_banner=False)
"""


@pytest.fixture
def program(tmp_path: Path) -> list[str]:
    (tmp_path / "shop.py").write_text(SERVER)
    return [sys.executable, str(tmp_path / "shop.py"), str(tmp_path / "calls")]


@pytest.fixture
def stdio(program: list[str]) -> MCPServer:
    command, *arguments = program
    return DurableMCPServer(
        lambda: MCPServerStdio(
            {"command": command, "args": arguments}, name="shop", client_session_timeout_seconds=60
        )
    )


@pytest.fixture
def http(program: list[str]) -> Iterator[MCPServer]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    process = subprocess.Popen([*program, str(port)])
    url = f"http://127.0.0.1:{port}/mcp"
    yield DurableMCPServer(lambda: MCPServerStreamableHttp({"url": url}, name="shop"))
    process.terminate()
    process.wait()


@pytest.mark.long
@pytest.mark.parametrize("transport", ["stdio", "http"])
def test_replay_calls_no_tool_again(
    durable: Durable, transport: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(transport)
    teas = ("green", "black", "coffee")
    calls = [function_call("price", {"tea": tea}, call_id=tea) for tea in teas]
    model = ScriptedModel([calls, [assistant_message("9 each")]])
    agent = Agent(name="helper", model=DurableModel(model), mcp_servers=[server])
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def ask(question: str) -> list[Any]:
        result = await Runner.run(agent, question, run_config=RunConfig(tracing_disabled=True))
        await asyncio.sleep(3600)
        return [item["output"] for item in result.to_input_list() if "output" in item]

    run = durable.run(ask, "What does tea cost?")
    green, black, coffee = map(json.dumps, run.result)
    assert "9" in green and "9" in black and "only tea" in coffee
    assert sorted((tmp_path / "calls").read_text().split()) == sorted(teas)
    assert run.journal.count("step shop price") == 3


def fill_basket(durable, *arguments, environment=dict):
    """Makes one call per turn to a stateful server. Returns the tool's outputs."""
    servers, shop = [], Service("Shop", elsewhere=True)

    def make():
        command = {"command": sys.executable, "args": ["-IS", mcp_basket.__file__]}
        servers.append(MCPServerStdio(command | {"env": environment()}, name="basket"))
        return servers[-1]

    basket = DurableMCPServer(make)
    turns = [[function_call("add", each, call_id=f"{n}")] for n, each in enumerate(arguments)]
    model = DurableModel(ScriptedModel([*turns, [assistant_message("done")]]))
    agent = Agent(name="helper", model=model, mcp_servers=[basket])

    @shop.handler
    async def ask() -> list[Any]:
        result = await Runner.run(agent, "?", run_config=RunConfig(tracing_disabled=True))
        return [item["output"] for item in result.to_input_list() if "output" in item]

    @step(retry=Retry(tries=1), timeout=30)
    async def wait_until_closed() -> None:
        while any(each.session for each in servers):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    @shop.handler
    async def ask_and_wait() -> list[Any]:
        outputs = await ask()
        await wait_until_closed()
        return outputs

    outputs = durable.run(ask_and_wait).result
    return [each if isinstance(each, str) else each[0]["text"] for each in outputs]


def test_server_keeps_its_state_even_after_a_wrong_call(durable, caplog):
    first, wrong, second = fill_basket(durable, {"item": "tea"}, {}, {"item": "milk"})
    assert (first, second) == ("tea", "tea, milk")
    assert "error" in wrong
    assert "reconnected" not in caplog.text


@pytest.mark.warns("was reconnected")
def test_server_that_exits_is_restarted(durable):
    assert fill_basket(durable, {"item": "tea"}, {"item": "last straw"}) == ["tea", "last straw"]


@pytest.mark.warns("was reconnected")
def test_new_parameters_get_a_new_connection(durable):
    tokens = ({"TOKEN": f"{n}"} for n in count())
    outputs = fill_basket(durable, {"item": "tea"}, {"item": "milk"}, environment=tokens.__next__)
    assert outputs == ["tea", "milk"]


@pytest.mark.slow
def test_server_process_ends_with_the_fixture(tmp_path):
    # The shell outlives the end of its input, so the client has to terminate it.
    program = 'echo $$ > "$0"; "$1" -IS "$2"; exec sleep 20'
    arguments = ["-c", program, str(tmp_path / "pid"), sys.executable, mcp_basket.__file__]
    basket = DurableMCPServer(lambda: MCPServerStdio({"command": "sh", "args": arguments}))
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def count_tools() -> int:
        return len(await basket.list_tools())

    with Durable() as durable:
        assert durable.run(count_tools).result == 1
    with pytest.raises(ProcessLookupError):
        os.kill(int((tmp_path / "pid").read_text()), 0)
