"""Runs the manual's code for agents with the real frameworks. Only the models are scripted."""

import asyncio
import json
import socket
import threading
from collections.abc import AsyncIterable
from typing import Any

import agents
import pytest
import uvicorn
from agent import as_json
from agents.mcp import MCPServerStdio
from agents.testing import ScriptedModel, assistant_message, function_call
from fastmcp import FastMCP
from google.adk.agents import LlmAgent
from google.adk.models import BaseLlm, LlmResponse
from google.genai import types
from langchain.agents import create_agent
from langchain.chat_models import init_chat_model
from langchain_core.messages import AnyMessage, HumanMessage
from langgraph.graph import MessagesState, StateGraph
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import AgentStreamEvent, ModelMessage
from pydantic_ai.models.test import TestModel
from pydantic_ai.ui.vercel_ai import VercelAIEventStream
from tests.integrations.libraries.receiver import receiving
from tests.support.guides import find_block
from tests.support.guides import open_guide as open_guide

from perdure import Service, step, streams
from perdure.ai import google_adk, langgraph, openai_agents
from perdure.ai.openai_mcp import DurableMCPServer
from perdure.ai.pydantic_ai import Durable


@pytest.fixture(autouse=True)
def provider(monkeypatch):
    with receiving() as receiver:
        monkeypatch.setenv("OPENAI_BASE_URL", receiver.url)
        monkeypatch.setenv("OPENAI_API_KEY", "unused")
        yield receiver


@pytest.fixture
def guide(open_guide):
    guide = open_guide("../agents.md")
    guide.names |= {"Agent": Agent, "Durable": Durable, "Any": Any}
    return guide


@pytest.fixture
def mcp():
    """Yields the address of an MCP server, and the calls of its tool."""
    shop, calls = FastMCP("shop"), []

    @shop.tool
    def price(tea: str) -> int:
        calls.append(tea)
        return 990

    server = uvicorn.Server(uvicorn.Config(shop.http_app(), log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", calls
        server.should_exit = True
        thread.join()


def ask(durable, work):
    """Awaits ``work()`` in a handler, which then suspends and is replayed."""

    @Service("Asker", elsewhere=True).handler
    async def main() -> str:
        answer = await work()
        await asyncio.sleep(3600)
        return str(answer)

    return durable.run(main)


def test_pydantic_ai_tool_waits_for_approval(durable, guide):
    questions = []

    @step
    def ask_a_person(order: str, cents: int, answer: str) -> None:
        questions.append(answer)

    payments = guide.add_steps("pay_back")
    guide.run('name="assistant"', ModelMessage=ModelMessage)
    guide.run("def refund", ask_a_person=ask_a_person)
    guide.run("def weather", body='return "sunny"')
    with guide.agent.override(model=TestModel()):
        run = durable.run(guide.Chat("ada").say, "My money, please")
        durable.resolve(*questions, True)
        assert json.loads(run.result) == {"refund": "paid", "weather": "sunny"}
    assert payments == ["pay_back"]


def test_pydantic_ai_streams_tokens(durable, guide):
    guide.run(
        "def show",
        Agent=lambda _, **options: Agent(TestModel(custom_output_text="tea"), name="a", **options),
        AgentStreamEvent=AgentStreamEvent,
        AsyncIterable=AsyncIterable,
        RunContext=RunContext,
        VercelAIEventStream=VercelAIEventStream,
        as_json=as_json,
        streams=streams,
    )
    run = ask(durable, lambda: guide.agent.run("What is there?"))
    assert "".join(each.get("delta", "") for each in run.published) == "tea"


def test_pydantic_ai_calls_an_mcp_tool_once(durable, guide, mcp):
    url, calls = mcp
    guide.run("MCPToolset", url)
    with guide.agent.override(model=TestModel()):
        assert "990" in ask(durable, lambda: guide.agent.run("How much?")).result
    assert len(calls) == 1


def test_openai_agents_calls_an_mcp_tool_once(durable, guide, mcp):
    url, calls = mcp
    guide.run("DurableMCPServer", url, Agent=agents.Agent)
    script = [[function_call("price", {"tea": "green"}, call_id="1")], [assistant_message("990")]]
    model = openai_agents.DurableModel(ScriptedModel(script))
    config = agents.RunConfig(model=model, tracing_disabled=True)
    run = ask(durable, lambda: agents.Runner.run(guide.agent, "How much?", run_config=config))
    assert "990" in run.result and calls == ["green"]


@pytest.mark.filterwarnings("ignore:`langchain.mcp` is in beta")
def test_langchain_calls_an_mcp_tool_once(durable, guide, mcp):
    url, calls = mcp
    guide.run("MCPAdapter", url, durable=langgraph.durable)
    (price,) = guide.tools

    async def compare():
        answers = await asyncio.gather(*(price.ainvoke({"tea": tea}) for tea in ("black", "green")))
        return [answer[0]["text"] for answer in answers]

    assert ask(durable, compare).result == "['990', '990']"
    assert sorted(calls) == ["black", "green"]


def test_google_adk_remembers_the_conversation(durable, guide):
    class Counting(BaseLlm):
        async def generate_content_async(self, llm_request, stream=False):
            yield LlmResponse(content=types.ModelContent(f"{len(llm_request.contents)} messages"))

    guide.run(
        "StateSessions",
        DurableRunner=google_adk.DurableRunner,
        StateSessions=google_adk.StateSessions,
        agent=LlmAgent(name="helper", model=google_adk.DurableModel(Counting(model="counting"))),
        types=types,
    )
    durable.run(guide.Chat("ada").say, "Hello")
    assert durable.run(guide.Chat("ada").say, "Tea?").result == "3 messages"


def test_langchain_remembers_the_conversation(durable, guide, provider):
    guide.names |= {"DurableModel": langgraph.DurableModel, "init_chat_model": init_chat_model}
    exec(find_block("api.md", "init_chat_model"), guide.names)
    completion = {"choices": [{"message": {"role": "assistant", "content": "Yes"}}]}
    provider.responses = [(200, json.dumps(completion))] * 2
    guide.run(
        "to_state",
        AnyMessage=AnyMessage,
        HumanMessage=HumanMessage,
        agent=create_agent(guide.model),
        to_state=langgraph.to_state,
    )
    for text in ("Hello", "Tea?"):
        assert durable.run(guide.Chat("ada").say, text).result == "Yes"
    _, second = map(json.loads, provider.bodies("/chat/completions"))
    assert [each["content"] for each in second["messages"]] == ["Hello", "Yes", "Tea?"]


def test_reference_configures_each_framework(open_guide):
    reference, graph = open_guide("api.md"), StateGraph(MessagesState)

    async def search(state: MessagesState) -> None: ...

    reference.run("capabilities=[Durable()]", Agent=Agent, Durable=Durable)
    assert reference.agent.name == "helper"
    reference.run(
        "LlmAgent", LlmAgent=LlmAgent, DurableModel=google_adk.DurableModel, refund=search
    )
    assert reference.agent.model.model.startswith("gemini")
    names = {"DurableMCPServer": DurableMCPServer, "MCPServerStdio": MCPServerStdio}
    reference.run("MCPServerStdio", Agent=agents.Agent, **names)
    assert reference.shop.name == "shop"
    reference.run("add_node", graph=graph, durable=langgraph.durable, search=search)
    assert list(graph.nodes) == ["search"]


def test_langgraph_interrupt_waits_for_a_person(durable, guide, capsys):
    guide.run("class Draft")
    run = durable.run(guide.review, "good")
    question, answer = capsys.readouterr().out.split()
    durable.resolve(answer, "better")
    assert (question, run.result) == ("good", "better")
