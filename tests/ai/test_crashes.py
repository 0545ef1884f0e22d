"""Agents whose connection breaks anywhere, and whose tools end in any order."""

import asyncio
import operator
from collections.abc import Callable, Coroutine
from typing import Annotated, Any, TypedDict

import pytest
from agents import Agent as OpenAIAgent
from agents import Model, RunConfig, Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from langgraph.graph import END, START, StateGraph
from pydantic_ai import Agent
from pydantic_ai.messages import ToolCallPart
from pydantic_ai.models.function import FunctionModel
from tests.ai.scripted_model import CITIES, Script
from tests.sdk.simulated_server import SimulatedServer

from perdure import step
from perdure.ai.openai_agents import DurableModel
from perdure.ai.pydantic_ai import Durable
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

Main = Callable[[], Coroutine[Any, Any, str]]
SEEDS = 15


@step
async def measure(city: str) -> str:
    await asyncio.sleep(0)
    return f"{city} 20"


async def weather(city: str) -> str:
    """Measures twice, with a pause."""
    first = await measure(city)
    await asyncio.sleep(len(city))
    assert first == await measure(city)
    return first


def pydantic_agent() -> Main:
    script = Script(*(ToolCallPart("weather", {"city": city}) for city in CITIES))
    agent = Agent(FunctionModel(script.respond), name="helper", capabilities=[Durable()])
    agent.tool_plain(weather)

    async def run() -> str:
        return (await agent.run("How warm is it?")).output

    return run


class Rules(Model):
    """Calls the tool for each city, and then says that it is warm."""

    async def get_response(self, *args: Any, **options: Any) -> Any:
        calls = [function_call("weather", {"city": city}, call_id=city) for city in CITIES]
        script = ScriptedModel(
            [calls if len(options["input"]) == 1 else [assistant_message("warm")]]
        )
        return await script.get_response(*args, **options)

    def stream_response(self, *args: Any, **options: Any) -> Any:
        raise NotImplementedError


def openai_agent() -> Main:
    agent = OpenAIAgent(name="helper", model=DurableModel(Rules()), tools=[function_tool(weather)])

    async def run() -> str:
        result = await Runner.run(agent, "?", run_config=RunConfig(tracing_disabled=True))
        returned = [item for item in result.to_input_list() if "output" in item]
        return ", ".join(str(item["output"]) for item in returned)

    return run


class Found(TypedDict):
    notes: Annotated[list[str], operator.add]


def graph() -> Main:
    builder = StateGraph(Found)
    for city in CITIES:

        async def note(state: Found, city: str = city) -> dict[str, Any]:
            return {"notes": [await weather(city)]}

        builder.add_node(city, note)
        builder.add_edge(START, city)
        builder.add_edge(city, END)
    compiled = builder.compile()

    async def run() -> str:
        return ", ".join((await compiled.ainvoke({"notes": []}))["notes"])

    return run


@pytest.mark.slow
@pytest.mark.parametrize("framework", [pydantic_agent, openai_agent, graph])
def test_any_crash_and_order_gives_the_same_answer(framework: Callable[[], Main]) -> None:
    run = framework()

    async def main(attempt: HandlerAttempt) -> bytes:
        return (await run()).encode()

    attempts = 0
    for seed in range(SEEDS):
        server = SimulatedServer(main, seed)
        output = asyncio.run(server.run_on_loop())
        assert all(f"{city} 20".encode() in output for city in CITIES)
        attempts += server.attempts
    assert attempts > SEEDS  # some were interrupted
