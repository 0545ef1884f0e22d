"""pydantic-ai with an MCP server that keeps a basket for each session."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from uuid import uuid4

import pytest
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from tests.differential.harness import CALLERS, agrees, reports
from tests.differential.provider import Provider, call, script
from tests.differential.pydantic_models import make_model
from tests.support.mcp_basket import respond

from perdure import Service
from perdure.ai.pydantic_ai import Durable

pytestmark = pytest.mark.slow


class Baskets(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        baskets, session = self.server.baskets, self.headers["mcp-session-id"]
        if request["method"] == "initialize" and self.path == "/stateful":
            baskets[session := str(uuid4())] = []
        if session and session not in baskets:
            self.send_error(404)
            return
        if request["method"] == "tools/call":
            self.server.on_call(request["params"]["arguments"]["item"])
        self.send_response(200 if "id" in request else 202)
        self.send_header("content-type", "application/json")
        if session:
            self.send_header("mcp-session-id", session)
        self.end_headers()
        if "id" in request:
            response = respond(request["method"], request.get("params"), baskets.get(session, []))
            self.wfile.write(
                json.dumps({"jsonrpc": "2.0", "id": request["id"]} | response).encode()
            )

    def log_message(self, *_):
        pass


@pytest.fixture
def shop():
    with ThreadingHTTPServer(("127.0.0.1", 0), Baskets) as server:
        server.baskets, server.on_call = {}, lambda _: None
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def go_shopping(model_url, shop_url, capabilities):
    toolsets = [MCPToolset(shop_url, id="shop", verify=False)]
    agent = Agent(make_model(model_url), name="desk", toolsets=toolsets, capabilities=capabilities)

    async def main(name: str) -> str:
        return (await agent.run(script(call("add", item=name), call("add", item="tea")))).output

    return main


@agrees
def test_stateless_server(side, shop):
    shop.on_call = side.effect
    return go_shopping(side.model_url, shop.url, side.pick([], [Durable()]))


@reports("MCP server shop", "lost any state")
def test_session_is_lost_in_a_suspension(side, shop):
    capabilities = side.pick([], [Durable()])  # reported
    # Concurrent runs would keep a shared toolset connected.
    programs = {
        each: go_shopping(side.model_url, f"{shop.url}/stateful", capabilities) for each in CALLERS
    }

    async def main(name):
        return await programs[name](name)

    return main


@pytest.mark.parametrize(("expires", "basket"), [(False, "milk, tea"), (True, "tea")])
def test_session_lasts_while_the_handler_runs(durable, shop, caplog, expires, basket):
    with Provider(lambda _: expires and shop.baskets.clear()) as provider:
        service = Service("Shopper", elsewhere=True)
        main = service.handler(go_shopping(provider.url, f"{shop.url}/stateful", [Durable()]))
        durable.serve(service, replay="once")
        assert durable.run(main, "milk").result == f"Results: milk | {basket}"
    assert ("lost any state" in caplog.text) == expires
