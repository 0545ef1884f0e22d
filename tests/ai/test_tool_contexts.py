"""In every framework, a step's change to the run's context is reported, or pauses its handler."""

from dataclasses import dataclass, field

import pytest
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
from perdure.embed.testing.errors import Stuck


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


@dataclass
class Order:
    items: list[str] = field(default_factory=list)
    cart: Cart = field(default_factory=Cart)


SHARED_ORDER = Order()


@pytest.fixture(params=["pydantic-ai", "langgraph"])
def apply(request):
    """Calls a function with a run's context, in a tool or node that is a step unless it's async."""

    async def apply(change, order, *, is_step=True):
        def tool(ctx: RunContext[Order]) -> None:
            change(ctx.deps)

        async def async_tool(ctx: RunContext[Order]) -> None:
            await step(int)()
            change(ctx.deps)
            await step(int)()

        def node(state, runtime):
            change(runtime.context)

        async def async_node(state, runtime):
            change(runtime.context)

        if request.param == "langgraph":
            builder = StateGraph(dict).add_node("add", node if is_step else async_node)
            await builder.set_entry_point("add").compile().ainvoke({}, context=order)
        else:
            tools = [tool if is_step else async_tool]
            agent = Agent("test", name="clerk", tools=tools, capabilities=[pydantic_ai.Durable()])
            await agent.run("tea", deps=order)

    return apply


def add_tea(order):
    order.items.append("tea")


def test_change_that_the_handler_would_read_pauses(apply):
    async def buy() -> list[str]:
        order = Order()
        await apply(add_tea, order)
        return order.items

    with pytest.raises(Stuck, match=r"a step modified Run\w+\.\w+\.items.*PY0006"):
        run(buy)


@pytest.mark.parametrize("case", ["async", "global", "plain class"])
def test_other_changes_do_not_pause(apply, case):
    async def buy() -> bool:
        order = SHARED_ORDER if case == "global" else Order()
        change = (lambda order: add_tea(order.cart)) if case == "plain class" else add_tea
        await apply(change, order, is_step=case != "async")
        return order is not None

    assert run(buy)
