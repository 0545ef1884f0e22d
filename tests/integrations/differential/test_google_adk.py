"""The patterns in the guides of Google's ADK, with the real model clients."""

import asyncio
import gc
import ssl
import sys
import warnings

import anthropic
import httpx
import openai
import pytest
from google import genai
from google.adk import Workflow
from google.adk.agents import LlmAgent, LoopAgent, ParallelAgent, RunConfig, SequentialAgent
from google.adk.agents.run_config import StreamingMode
from google.adk.apps import App
from google.adk.artifacts import InMemoryArtifactService
from google.adk.events import Event
from google.adk.integrations.openai import OpenAILlm, OpenAIResponsesLlm
from google.adk.models import BaseLlm, Gemini, LlmResponse
from google.adk.models.anthropic_llm import AnthropicLlm
from google.adk.plugins import BasePlugin
from google.adk.runners import Runner
from google.adk.sessions import InMemorySessionService
from google.adk.tools import AgentTool, FunctionTool, ToolContext, exit_loop
from google.adk.tools.mcp_tool import McpToolset, StdioConnectionParams
from google.genai import types
from pydantic import BaseModel, ValidationError
from tests.integrations.differential.harness import CALLERS, agrees, reports
from tests.integrations.differential.provider import (
    altered,
    call,
    failing,
    script,
    structured,
    truncated,
)
from tests.support import mcp_basket

from perdure import current_step, step
from perdure.ai.google_adk import DurableModel, DurableRunner, StateSessions

pytestmark = pytest.mark.slow
each_api = pytest.mark.parametrize("api", ["gemini", "chat", "responses", "anthropic"])
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # without certificates, which are slow to load
STREAMING = RunConfig(streaming_mode=StreamingMode.SSE)


class Order(BaseModel):
    customer: str
    cents: int


def make_model(side, api, max_retries):
    if api == "gemini":
        http = {"base_url": side.model_url, "httpx_async_client": httpx.AsyncClient(verify=TLS)}
        http |= {"client_args": {"verify": TLS}, "async_client_args": {"verify": TLS, "ssl": TLS}}
        client = genai.Client(api_key="test", vertexai=False, http_options=http)
        return Gemini(model="gemini-3.5-flash", client=client)
    library = anthropic if api == "anthropic" else openai
    http = library.DefaultAsyncHttpxClient(verify=TLS)
    client = library.AsyncClient(
        base_url=side.model_url, api_key="test", max_retries=max_retries, http_client=http
    )
    if api == "anthropic":
        return AnthropicLlm(model="claude-sonnet-4-6", client=client)
    return (OpenAILlm if api == "chat" else OpenAIResponsesLlm)(model="gpt-4o", client=client)


def make_agent(side, api="gemini", *, name="desk", model=None, max_retries=0, **options):
    # ADK announces its own experimental and deprecated features in both runs.
    warnings.filterwarnings(
        "ignore", r"\[EXPERIMENTAL\]|(\w+Agent|The `plugins` argument) is deprecated"
    )
    model = side.wrap(DurableModel, model or make_model(side, api, max_retries))
    return LlmAgent(name=name, model=model, **options)


def make_runner(side, agent, *, plugins=(), sessions=None):
    return side.pick(Runner, DurableRunner)(
        app=App(name="hotel", root_agent=agent, plugins=plugins),
        session_service=sessions or side.pick(InMemorySessionService(), StateSessions({})),
        artifact_service=InMemoryArtifactService(),
        auto_create_session=True,
    )


def make_booking(side):
    def book(guest: str) -> dict:
        """Books a room."""
        side.effect(guest, "booked")
        return {"room": 7, "guest": guest}

    return side.wrap(step, book)


async def say(runner, name, message, **options):
    content = types.UserContent(message)
    events = runner.run_async(user_id=name, session_id="1", new_message=content, **options)
    return [each async for each in events]


def describe(events):
    """Returns everything that a program would use, apart from random IDs and timestamps."""
    return [
        (
            each.model_dump(
                include={"author", "partial", "error_code", "usage_metadata", "output"}
            ),
            [part.text for part in each.content.parts or []] if each.content else None,
            [(call.name, call.args) for call in each.get_function_calls()],
            [result.response for result in each.get_function_responses()],
            each.actions.model_dump(exclude_defaults=True),
        )
        for each in events
    ]


def ask(side, agent, *turns, plugins=(), **options):
    """Returns a program that runs the agent once, with the caller's name in place of NAME."""

    async def main(name):
        runner = make_runner(side, agent, plugins=plugins)
        return describe(await say(runner, name, script(*turns).replace("NAME", name), **options))

    return main


@agrees
def test_conversation(side):
    agent = make_agent(side, instruction="You last said: {last?}", output_key="last")

    async def main(name):
        runner = make_runner(side, agent)
        return [describe(await say(runner, name, script(each))) for each in (name, "Goodbye")]

    return main


@reports("InMemorySessionService", "StateSessions")
def test_sessions_in_a_global_variable(side):
    runner = make_runner(side, make_agent(side), sessions=InMemorySessionService())

    async def main(name):
        message = types.UserContent(script(name))
        events = runner.run_async(user_id=name, session_id="1", new_message=message)
        return describe([each async for each in events])  # reported

    return main


@agrees
def test_parallel_tools_that_are_steps(side):
    agent = make_agent(side, tools=[make_booking(side)])
    return ask(side, agent, call("book", guest="NAME") + call("book", guest="NAME's dog"))


@agrees
def test_async_tool(side):
    @step
    async def book(guest: str) -> str:
        side.effect(guest)
        return "booked"

    async def stay(guest: str, tool_context: ToolContext) -> str:
        await asyncio.sleep(0.001)
        await tool_context.save_artifact("receipt", types.Part(text=guest))
        return await book(guest)

    return ask(side, make_agent(side, tools=[stay]), call("stay", guest="NAME"))


@pytest.mark.long
@reports("step")
def test_plain_tool_with_a_side_effect(side, tmp_path):
    def book(guest: str) -> None:
        (tmp_path / guest).write_text("booked")  # reported

    return ask(side, make_agent(side, tools=[book]), call("book", guest="NAME"))


@agrees
def test_tool_writes_state(side):
    def remember(guest: str, tool_context: ToolContext) -> None:
        tool_context.state["guest"] = guest

    agent = make_agent(side, instruction="Help {guest?}.", tools=[remember])
    return ask(side, agent, call("remember", guest="NAME"))


@reports("remember", "state", "replay")
def test_step_writes_state(side):
    @step  # reported
    def remember(guest: str, tool_context: ToolContext) -> None:
        tool_context.state["guest"] = guest

    agent = make_agent(side, instruction="Help {guest?}.", tools=[remember])
    return ask(side, agent, call("remember", guest="NAME"))


@agrees
def test_confirmation(side):
    agent = make_agent(side, tools=[FunctionTool(make_booking(side), require_confirmation=True)])

    async def main(name):
        runner = make_runner(side, agent)
        events = await say(runner, name, script(call("book", guest=name)))
        question = [each for event in events for each in event.get_function_calls()][-1]
        answer = {"id": question.id, "name": question.name, "response": {"confirmed": True}}
        return describe(await say(runner, name, types.Part(function_response=answer)))

    return main


@each_api
@agrees
def test_structured_output(side, api):
    agent = make_agent(side, api, output_schema=Order, output_key="order")
    return ask(side, agent, structured(customer="NAME", cents=5))


@agrees
def test_truncated_output(side):
    agent = make_agent(side, output_schema=Order, output_key="order")
    run = ask(side, agent, truncated(structured(customer="NAME", cents=5)))

    async def main(name):
        try:
            return await run(name)
        except ValidationError as error:
            return str(error)

    return main


def apologize(callback_context, llm_request, error):
    return LlmResponse(content=types.ModelContent(f"Sorry: {type(error).__name__}"))


@pytest.mark.parametrize(
    ("api", "turn"),
    [
        ("chat", truncated(call("book", guest="NAME"))),
        ("anthropic", truncated(call("book", guest="NAME"))),
        ("responses", altered("NAME", output=[{"type": "message", "content": 5}])),
        ("gemini", altered("NAME", candidates=[{"finishReason": "SAFETY"}])),
        ("gemini", altered("NAME", candidates=[{"finishReason": "TOO_MANY_TOOL_CALLS"}])),
        ("gemini", failing(400, then="NAME")),
    ],
)
@agrees(ignoring=["failed"])
def test_unusable_response(side, api, turn):
    agent = make_agent(side, api, tools=[make_booking(side)], on_model_error_callback=apologize)
    return ask(side, agent, turn)


@each_api
@agrees
def test_streamed_events(side, api):
    agent = make_agent(side, api, tools=[make_booking(side)])
    return ask(side, agent, call("book", guest="NAME"), run_config=STREAMING)


@agrees
def test_model_with_several_complete_responses(side):
    class Chatty(BaseLlm):
        async def generate_content_async(self, llm_request, stream=False):
            for text in ("One moment.", "Done."):
                yield LlmResponse(content=types.ModelContent(text))

    return ask(side, make_agent(side, model=Chatty(model="chatty")))


@agrees
def test_history_from_another_provider(side):
    agent = make_agent(side, "anthropic")
    booking = {"id": "adk-1", "name": "book"}
    history = [
        types.ModelContent(types.Part(function_call=booking | {"args": {}})),
        types.UserContent(types.Part(function_response=booking | {"response": {"room": 7}})),
    ]

    async def main(name):
        runner = make_runner(side, agent)
        sessions = runner.session_service
        session = await sessions.create_session(app_name="hotel", user_id=name, session_id="1")
        for content in history:
            await sessions.append_event(session, Event(author="desk", content=content))
        return describe(await say(runner, name, script(name)))

    return main


@agrees
def test_callbacks(side):
    def instruct(callback_context, llm_request):
        llm_request.append_instructions(["Be polite."])

    def redact(tool, args, tool_context, tool_response):
        return {"room": tool_response["room"]}

    agent = make_agent(
        side, tools=[make_booking(side)], before_model_callback=instruct, after_tool_callback=redact
    )
    return ask(side, agent, call("book", guest="NAME"))


@agrees
def test_transfer(side):
    def rescript(callback_context, llm_request):
        llm_request.contents.append(types.UserContent(script("Clerk speaking.")))

    clerk = make_agent(side, name="clerk", before_model_callback=rescript)
    agent = make_agent(side, sub_agents=[clerk])
    return ask(side, agent, call("transfer_to_agent", agent_name="clerk"))


@pytest.mark.parametrize("kind", [SequentialAgent, ParallelAgent, Workflow])
@agrees
def test_team(side, kind):
    agents = [make_agent(side, name=each, output_key=each) for each in ("writer", "editor")]
    members = {"edges": [("START", *agents)]} if kind is Workflow else {"sub_agents": agents}
    run = ask(side, kind(name="team", **members), "NAME")

    async def main(name):
        return sorted(await run(name), key=lambda event: event[0]["author"])

    return main


@agrees
def test_loop(side):
    agents = [make_agent(side, tools=[exit_loop])]
    return ask(side, LoopAgent(name="team", sub_agents=agents), "NAME", call("exit_loop"))


@pytest.mark.long
@agrees(ignoring=["429"])
def test_agent_as_a_tool(side):
    tools, retries = [make_booking(side)], side.pick(1, 0)
    clerk = make_agent(side, "chat", name="clerk", tools=tools, max_retries=retries)
    task = script(call("book", guest="NAME"), failing(429))
    return ask(side, make_agent(side, tools=[AgentTool(clerk)]), call("clerk", request=task))


@reports("delegate", "AgentTool")
def test_subagent_in_a_step(side):
    clerk = make_agent(side, name="clerk", tools=[make_booking(side)])

    @step  # reported
    async def delegate(guest: str) -> None:
        await ask(side, clerk, call("book", guest=guest), failing(429))(guest)

    return ask(side, make_agent(side, tools=[delegate]), call("delegate", guest="NAME"))


@pytest.fixture
def _collect_garbage():
    """ADK drops a coroutine when it is interrupted, and its warning would fail a later test."""
    yield
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine 'Event.wait' was never awaited")
        gc.collect()


@pytest.mark.usefixtures("_collect_garbage")
@reports("McpToolset", "@step")
def test_mcp_toolset(side):
    server = StdioConnectionParams(
        server_params={"command": sys.executable, "args": [mcp_basket.__file__]}
    )
    agents = {
        each: make_agent(side, tools=[McpToolset(connection_params=server)]) for each in CALLERS
    }

    async def main(name):
        message = types.UserContent(script(call("add", item=name)))
        async with make_runner(side, agents[name]) as runner:
            events = runner.run_async(user_id=name, session_id="1", new_message=message)
            return describe([each async for each in events])  # reported

    return main


@pytest.mark.parametrize("handler", ["callback", "plugin"])
@agrees(ignoring=["KeyError"])
def test_handled_tool_error(side, handler):
    @step
    def find(order: str) -> str:
        return {}[order] if current_step().attempt <= 3 else "retried too often"

    def explain(tool, args, tool_context, error):
        return {"unknown": str(error)} if isinstance(error, KeyError) else None

    class Explaining(BasePlugin):
        async def on_tool_error_callback(self, *, tool, tool_args, tool_context, error):
            return explain(tool, tool_args, tool_context, error)

    callback, plugins = (explain, []) if handler == "callback" else (None, [Explaining("explain")])
    agent = make_agent(side, tools=[find], on_tool_error_callback=callback)
    return ask(side, agent, call("find", order="NAME"), plugins=plugins)


@reports("KeyError", "on_tool_error_callback")
def test_unhandled_tool_error(side):
    @step
    def find(order: str) -> str:
        return {}[order] if current_step().attempt < 8 else "fixed"  # reported

    return ask(side, make_agent(side, tools=[find]), call("find", order="NAME"))
