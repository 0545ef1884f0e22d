"""Agents that stream, call parallel tools, and run a step for each event.

To record a release's journals, run this file with that release's Python, in its checkout:

    PYTHONPATH=. python path/to/recorded_agents.py FILE
"""

import asyncio
import lzma
import sys
from pathlib import Path

import msgspec
from google.adk.agents import LlmAgent, RunConfig
from google.adk.agents.run_config import StreamingMode
from google.adk.models import BaseLlm, LlmResponse
from google.genai import types
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from pydantic_ai import Agent
from pydantic_ai.exceptions import ModelEmptyResponseError, ModelHTTPError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from tests.sdk.handler_runs import make
from tests.sdk.saga_program import finish
from tests.sdk.simulated_server import SimulatedServer

from perdure import StepFailed, step
from perdure.ai import langgraph
from perdure.ai.google_adk import DurableModel, DurableRunner, StateSessions
from perdure.ai.pydantic_ai import Durable

TOOLS = ("book", "stay")


@step
async def note(text: str) -> str:
    return text


@step
async def book() -> str:
    return "booked"


async def stay() -> str:
    await asyncio.sleep(60)
    return await note("stayed")


async def stream(messages, _):
    if len(messages) == 1:
        yield {n: DeltaToolCall(name, "{}", tool_call_id=name) for n, name in enumerate(TOOLS)}
    else:
        for word in ("all ", "done"):
            yield word


async def refuse(*_):
    raise ModelHTTPError(400, "model")


async def say_nothing(*_):
    raise ModelEmptyResponseError("model", "no choices")


class Clerk(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        calls = [types.Part.from_function_call(name=name, args={}) for name in TOOLS]
        if stream:
            yield LlmResponse(content=types.ModelContent("all "), partial=True)
        is_first = len(llm_request.contents) == 1
        yield LlmResponse(content=types.ModelContent(calls if is_first else "all done"))


class Porter(BaseChatModel):
    @property
    def _llm_type(self):
        return "porter"

    def bind_tools(self, tools, **_):
        return self.bind(tools=[each.name for each in tools])

    def _generate(self, messages, stop=None, run_manager=None, **_):
        calls = [{"name": "carry", "args": {"bag": bag}, "id": bag} for bag in ("red", "blue")]
        reply = AIMessage("", tool_calls=calls) if len(messages) == 1 else AIMessage("all done")
        return ChatResult(generations=[ChatGeneration(message=reply)])


@tool
async def carry(bag: str) -> str:
    """Carries a bag to the room."""
    return await note(bag)


porter = create_agent(langgraph.DurableModel(model=Porter()), [carry])
desk = Agent(
    FunctionModel(stream_function=stream), name="desk", tools=[book, stay], capabilities=[Durable()]
)
clerk = LlmAgent(name="clerk", model=DurableModel(Clerk(model="clerk")), tools=[book, stay])


@make
async def with_pydantic_ai() -> str:
    for model in FallbackModel(FunctionModel(refuse)), FunctionModel(say_nothing):
        try:
            await desk.run("Hello", model=model)
        except StepFailed:
            await note("failed")
        except ModelEmptyResponseError:
            await book()
    async with desk.run_stream("Hello") as response:
        chunks = response.stream_text(delta=True, debounce_by=60)
        return "".join([await note(each) async for each in chunks])


@make
async def with_google_adk() -> str:
    runner = DurableRunner(
        agent=clerk, app_name="hotel", session_service=StateSessions({}), auto_create_session=True
    )
    async with runner:
        async for event in runner.run_async(
            user_id="ada",
            session_id="1",
            new_message=types.UserContent("Hello"),
            run_config=RunConfig(streaming_mode=StreamingMode.SSE),
        ):
            await note(event.author)
    return await note(event.content.parts[0].text)


@make
async def with_langgraph() -> str:
    async for state in porter.astream({"messages": ["Hello"]}, stream_mode="values"):
        text = await note(state["messages"][-1].content)
    return text


HANDLERS = {
    "langgraph": with_langgraph,
    "pydantic-ai": with_pydantic_ai,
    "google-adk": with_google_adk,
}

if __name__ == "__main__":
    journals = {}
    for framework, handler in HANDLERS.items():
        server = SimulatedServer(handler.run, 1, cut=0)
        asyncio.run(finish(server))
        journals[framework] = server.journal
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(journals)))
