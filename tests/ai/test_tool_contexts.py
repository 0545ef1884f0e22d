"""In every framework, a step's change to the run's context is reported."""

from agents import RunContextWrapper
from google.adk.agents import LlmAgent
from google.adk.agents.invocation_context import InvocationContext
from google.adk.sessions import InMemorySessionService, Session
from google.adk.tools import ToolContext
from langgraph.graph import StateGraph
from pydantic_ai import Agent, RunContext
from tests.sdk.strict_runs import run

from perdure import step
from perdure.ai import langgraph, pydantic_ai


class Cart:
    def __init__(self):
        self.items = []


def test_pydantic_ai_deps(caplog):
    agent = Agent("test", name="clerk", deps_type=list, capabilities=[pydantic_ai.Durable()])

    @agent.tool
    def add(ctx: RunContext[list]) -> None:
        ctx.deps.append("tea")

    async def buy() -> None:
        await agent.run("tea", deps=[])

    run(buy)
    assert "step add (test_tool_contexts.py:" in caplog.text
    assert "modified RunContext.deps" in caplog.text


def test_langgraph_context(caplog):
    def add(state, runtime):
        runtime.context["plain"].items.append("tea")

    async def add_more(state, runtime):
        runtime.context["durable"].items.append("tea")

    builder = StateGraph(dict).add_sequence([add, langgraph.durable(add_more)])
    graph = builder.set_entry_point("add").compile()

    async def buy() -> None:
        await graph.ainvoke({}, context={"plain": Cart(), "durable": Cart()})

    run(buy)
    assert caplog.text.count("modified Runtime.context[...].items") == 2


def test_openai_context(caplog):
    @step
    async def add(ctx) -> None:
        ctx.context.items.append("tea")

    async def buy() -> None:
        await add(RunContextWrapper(Cart()))

    run(buy)
    assert "modified RunContextWrapper.context.items" in caplog.text


def test_google_state(caplog):
    options = {"agent": LlmAgent(name="clerk"), "session_service": InMemorySessionService()}

    @step
    async def add(tool_context) -> None:
        tool_context.state["item"] = "tea"

    async def buy() -> None:
        session = Session(id="1", app_name="shop", user_id="ada")
        await add(ToolContext(InvocationContext(invocation_id="1", session=session, **options)))

    run(buy)
    assert "modified Context.state" in caplog.text
