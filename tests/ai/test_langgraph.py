"""Graphs of LangGraph in handlers, with LangChain's fake models."""

import asyncio
import operator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage
from langchain_core.output_parsers import StrOutputParser
from langchain_core.runnables import Runnable
from langchain_core.tools import StructuredTool, ToolException
from langgraph.cache.memory import InMemoryCache
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import CachePolicy, RetryPolicy
from tests.ai.langgraph_program import make_service
from tests.sdk import strict_runs

from perdure import Retry, Service, StepFailed, awakeable, current_step, step
from perdure.ai.langgraph import DurableModel, durable
from perdure.testing import Durable, Stuck


class Found(TypedDict):
    notes: Annotated[list[str], operator.add]
    answers: Annotated[list[AnyMessage], operator.add]


class FakeModel(GenericFakeChatModel):
    """A model with scripted answers that accepts tools."""

    def bind_tools(self, tools: Any, **kwargs: Any) -> Runnable[Any, AIMessage]:
        return self.bind(tools=[tool.__name__ for tool in tools])  # type: ignore[return-value]


def make_model(*answers: AIMessage) -> DurableModel:
    return DurableModel(model=FakeModel(messages=iter(answers)))


def test_parallel_nodes_run_once(durable_engine: Durable) -> None:
    ran = list[str]()

    async def search(state: Found) -> dict[str, Any]:
        ran.append("search")
        return {"notes": ["web"], "answers": [AIMessage("found it", id="1")]}

    def read(state: Found) -> dict[str, Any]:
        ran.append("read")
        return {"notes": ["file"]}

    async def conclude(state: Found) -> dict[str, Any]:
        await asyncio.sleep(3600)
        return {"notes": [f"{len(state['notes'])} notes, {type(state['answers'][0]).__name__}"]}

    builder = StateGraph(Found)
    builder.add_node("search", durable(search))
    builder.add_node("read", durable(read))
    builder.add_node("conclude", conclude)
    builder.add_edge(START, "search")
    builder.add_edge(START, "read")
    builder.add_edge(["search", "read"], "conclude")
    builder.add_edge("conclude", END)
    graph = builder.compile()
    research = Service("Research", elsewhere=True)

    @research.handler
    async def find(topic: str) -> list[str]:
        return list((await graph.ainvoke({"notes": [topic], "answers": []}))["notes"])

    run = durable_engine.run(find, "tea")
    assert run.result[-1] == "3 notes, AIMessage"
    assert sorted(run.result[1:3]) == ["file", "web"]
    assert sorted(ran) == ["read", "search"]
    assert sorted(run.journal) == ["sleep 1h", "step read", "step search"]


def test_agent_with_a_tool_that_waits(durable_engine: Durable) -> None:
    sent = list[str]()

    @step
    def ask_a_person(answer_id: str) -> None:
        sent.append(answer_id)

    async def refund(cents: int) -> str:
        """Pays money back."""
        answer = awakeable(bool)
        await ask_a_person(answer.id)
        return f"{cents} paid" if await answer else "refused"

    call = {"name": "refund", "args": {"cents": 990}, "id": "1"}
    model = make_model(AIMessage("", tool_calls=[call]), AIMessage("done")).bind_tools([refund])

    async def ask(state: MessagesState) -> dict[str, Any]:
        return {"messages": [await model.ainvoke(state["messages"])]}

    builder = StateGraph(MessagesState)
    builder.add_node("ask", ask)
    builder.add_node("tools", ToolNode([refund]))
    builder.add_edge(START, "ask")
    builder.add_conditional_edges("ask", tools_condition)
    builder.add_edge("tools", "ask")
    graph = builder.compile()
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def say(text: str) -> list[str]:
        found = await graph.ainvoke({"messages": [HumanMessage(text)]})
        return [str(message.content) for message in found["messages"]]

    run = durable_engine.run(say, "I want my money back")
    assert not run.has_ended
    durable_engine.resolve(sent[0], True)
    assert run.result == ["I want my money back", "", "990 paid", "done"]


class Problem(ToolException):
    """Has a class of its own, as errors of MCP servers."""


def explain(error: ToolException) -> str:
    return f"explained: {error}" if isinstance(error, Problem) else "?"


@pytest.mark.parametrize(
    ("handle", "answer"), [(True, "only tea"), (explain, "explained: only tea")]
)
def test_tools_of_a_server_run_once(durable_engine: Durable, handle: Any, answer: str) -> None:
    called = list[str]()

    async def price(tea: str) -> str:
        """Returns the price. Tools of MCP servers are such functions."""
        called.append(tea)
        if tea == "coffee":
            raise Problem("only tea")
        return "9"

    found = StructuredTool.from_function(coroutine=price, handle_tool_error=handle)
    tools = ToolNode([durable(found)])
    teas = ("green", "coffee")
    calls = [{"name": "price", "args": {"tea": tea}, "id": tea} for tea in teas]
    builder = StateGraph(MessagesState)
    builder.add_node("tools", tools)
    builder.add_edge(START, "tools")
    graph = builder.compile()
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def ask() -> list[str]:
        state = await graph.ainvoke({"messages": [AIMessage("", tool_calls=calls, id="1")]})
        await asyncio.sleep(3600)
        return [str(message.content) for message in state["messages"][1:]]

    run = durable_engine.run(ask)
    assert run.result == ["9", answer]
    assert sorted(called) == sorted(teas)
    assert run.journal[:2] == ["step price"] * 2


def test_synchronous_tool_follows_its_retry_policy(durable_engine: Durable) -> None:
    called = list[str]()

    def price(tea: str) -> str:
        """Returns the price."""
        called.append(tea)
        if len(called) < 5:
            raise ConnectionError("closed")
        return "9"

    tool = durable(StructuredTool.from_function(price), retry=Retry(tries=2))
    shop = Service("Shop", elsewhere=True)

    @shop.handler
    async def ask() -> str:
        try:
            return await tool.ainvoke({"tea": "green"})
        except StepFailed:
            return "unknown"

    assert durable_engine.run(ask).result == "unknown"
    assert called == ["green"] * 2


def test_streamed_tokens_are_parsed_without_steps(durable_engine: Durable) -> None:
    chain = make_model(AIMessage("It is warm")) | StrOutputParser()
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def say() -> list[str]:
        return [str(token) async for token in chain.astream("Hello") if token.strip()]

    run = durable_engine.run(say)
    assert run.result == ["It", "is", "warm"]
    assert run.journal == ["step model"]


@pytest.mark.parametrize(
    ("error", "options"), [(ConnectionError, {}), (ValueError, {"retry": Retry(tries=9)})]
)
def test_outages_and_explicit_retries_bypass_graph(durable_engine: Durable, error, options) -> None:
    keys = list[str]()

    def pay() -> str:
        """Pays."""
        keys.append(current_step().idempotency_key)
        if len(keys) < 6:
            raise error
        return "paid"

    tool = durable(StructuredTool.from_function(pay), **options)
    builder = StateGraph(MessagesState).add_edge(START, "tools")
    builder.add_node(ToolNode([tool], handle_tool_errors=True), retry_policy=RetryPolicy())
    graph, shop = builder.compile(), Service("Shop", elsewhere=True)

    @shop.handler
    async def buy() -> str:
        message = AIMessage("", tool_calls=[{"name": "pay", "args": {}, "id": "1"}])
        return (await graph.ainvoke({"messages": [message]}))["messages"][-1].content

    assert durable_engine.run(buy).result == "paid"
    assert len(set(keys)) == 1


def test_journals_of_release_0_8_0_replay(durable_engine: Durable) -> None:
    durable_engine.serve(make_service("http://127.0.0.1:0"))  # a replay sends no requests
    durable_engine.replay(Path(__file__).parent / "journals" / "langgraph-0.8.0")


def test_tokens_arrive_in_the_step(durable_engine: Durable) -> None:
    tokens = list[str]()

    async def show(chunk: Any) -> None:
        tokens.append(chunk.content)

    inner = GenericFakeChatModel(messages=iter([AIMessage("It is warm")]))
    assert run_model(durable_engine, DurableModel(model=inner, on_chunk=show)) == "It is warm"
    assert "".join(tokens) == "It is warm" and len(tokens) > 1


def run_model(engine: Durable, model: BaseChatModel) -> str:
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def say(text: str) -> str:
        return str((await model.ainvoke(text)).content)

    return engine.run(say, "How warm is it?").result


def test_model_without_await_is_refused(durable_engine: Durable) -> None:
    model = make_model(AIMessage("hello"))
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def say(text: str) -> str:
        return str(model.invoke(text).content)

    with pytest.raises(Stuck, match=r"test_langgraph.py:\d+ in say .*\.ainvoke"):
        _ = durable_engine.run(say, "Hello").result


def test_model_works_outside_of_handlers() -> None:
    model = make_model(AIMessage("one"), AIMessage("two"))
    assert model.invoke("Hello").content == "one"
    assert asyncio.run(model.ainvoke("Hello")).content == "two"


@pytest.fixture
def durable_engine(request: pytest.FixtureRequest) -> Durable:
    """The fixture ``durable``: here this is the name of a function."""
    found: Durable = request.getfixturevalue("durable")
    return found


def test_node_cache_has_no_effect_in_a_handler(caplog) -> None:
    calls = []

    def double(number: int) -> int:
        calls.append(number)
        return 2 * number

    builder = StateGraph(int).add_node(double, cache_policy=CachePolicy())
    graph = builder.set_entry_point("double").compile(cache=InMemoryCache())

    async def work() -> int:
        return await graph.ainvoke(2)

    assert [strict_runs.run(work), strict_runs.run(work)] == [4, 4]
    assert calls == [2, 2]
    assert "has no effect in a handler" in caplog.text
