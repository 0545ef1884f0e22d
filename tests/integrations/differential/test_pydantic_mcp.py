"""pydantic-ai with an MCP server that keeps a basket for each session."""

import pytest
from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.toolsets import DynamicToolset
from tests.integrations.differential.harness import CALLERS, agrees, reports
from tests.integrations.differential.provider import Provider, call, script
from tests.integrations.differential.pydantic_models import make_model

from perdure import Service
from perdure.ai.pydantic_ai import Durable

pytestmark = pytest.mark.slow


def go_shopping(model_url, shop_url, capabilities):
    toolsets = [MCPToolset(shop_url, id="shop", verify=False)]
    agent = Agent(make_model(model_url), name="desk", toolsets=toolsets, capabilities=capabilities)

    async def main(name: str) -> str:
        return (await agent.run(script(call("add", item=name), call("add", item="tea")))).output

    return main


@pytest.mark.long
@agrees
def test_stateless_server(side, shop):
    shop.on_call = side.effect
    return go_shopping(side.model_url, shop.url, side.pick([], [Durable()]))


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize("per_run_step", [True, False])
@reports("dynamic toolset", "lost any state")
def test_session_of_dynamic_toolset(side, shop, per_run_step):
    toolset = DynamicToolset(
        lambda _: MCPToolset(f"{shop.url}/stateful", verify=False),
        id="shop",
        per_run_step=per_run_step,
    )
    capabilities = side.pick([], [Durable()])  # reported
    model = make_model(side.model_url)
    agent = Agent(model, name="desk", toolsets=[toolset], capabilities=capabilities)

    async def main(name):
        return (await agent.run(script(call("add", item=name), call("add", item="tea")))).output

    return main


@pytest.mark.warns("was reconnected", expires=True)
@pytest.mark.parametrize(("expires", "basket"), [(False, "milk, tea"), (True, "tea")])
def test_session_lasts_while_the_handler_runs(durable, shop, caplog, expires, basket):
    with Provider(lambda _: expires and shop.baskets.clear()) as provider:
        service = Service("Shopper", elsewhere=True)
        main = service.handler(go_shopping(provider.url, f"{shop.url}/stateful", [Durable()]))
        durable.serve(service, replay="once")
        assert durable.run(main, "milk").result == f"Results: milk | {basket}"
    assert ("lost any state" in caplog.text) == expires
