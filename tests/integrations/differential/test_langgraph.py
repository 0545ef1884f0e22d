"""The patterns in the guides of LangChain and LangGraph, with the real model clients."""

import asyncio
import json
import operator
from dataclasses import dataclass
from datetime import date
from typing import Annotated, TypedDict

import httpx
import pytest
from fastmcp import Client, FastMCP
from langchain.agents import create_agent, middleware
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime, tool
from langchain_anthropic import ChatAnthropic
from langchain_core.callbacks import dispatch_custom_event, get_usage_metadata_callback
from langchain_core.messages import ToolMessage
from langchain_core.output_parsers import StrOutputParser
from langchain_openai import ChatOpenAI
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.errors import NodeError
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy, Command, RetryPolicy, Send, StreamWriter, interrupt
from openai import LengthFinishReasonError
from pydantic import AfterValidator, BaseModel, Field
from tests.integrations.differential.harness import CALLERS, agrees, reports
from tests.integrations.differential.provider import call, failing, script, structured, truncated

from perdure import step
from perdure.ai.langgraph import DurableModel, durable

pytestmark = pytest.mark.slow

ANSWER = "It is sunny in Oslo today."
WEATHER = script(call("weather", city="Oslo"), ANSWER)
REVIEW = structured(rating=4, writtenOn="2026-01-02")
QUICKLY = RetryPolicy(initial_interval=0.001, jitter=False)

each_api = pytest.mark.parametrize("api", ["chat", "responses", "anthropic"])
each_kind = pytest.mark.parametrize("kind", ["plain", "async"])


class Review(BaseModel):
    rating: Annotated[int, AfterValidator(lambda stars: stars * 20)]
    written_on: date = Field(alias="writtenOn")


class Notes(TypedDict):
    name: str
    notes: Annotated[list, operator.add]


@pytest.fixture(autouse=True)
def without_tracing(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")


def make_model(side, api="chat", **options):
    options |= {"base_url": side.model_url, "api_key": "test", "max_retries": side.pick(5, 0)}
    if api == "anthropic":
        model = ChatAnthropic(model="claude-sonnet-4-6", max_tokens=100, **options)
    else:
        model = ChatOpenAI(model="gpt-4o", use_responses_api=api == "responses", **options)
    return DurableModel(model=model) if side.is_durable else model


def make_agent(side, api="chat", **options):
    def weather(city: str) -> str:
        """Returns the weather."""
        side.effect(city)
        return "sunny"

    return create_agent(make_model(side, api), [weather], **options)


def make_graph(node, state=Notes, checkpointer=None, **options):
    builder = StateGraph(state).add_node("work", node, **options).add_edge(START, "work")
    return builder.compile(checkpointer=checkpointer)


def make_model_node(model, kind):
    def plain(state):
        return {"messages": [model.invoke(state["messages"])]}

    async def asynchronous(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    return plain if kind == "plain" else asynchronous


def asking(agent, *turns):
    async def main(name):
        state = await agent.ainvoke({"messages": [script(*turns, name)]})
        return [each.text for each in state["messages"]], state.get("structured_response")

    return main


def running(graph):
    async def main(name):
        return await graph.ainvoke({"name": name})

    return main


def catching(kind, function):
    async def main(name):
        with pytest.raises(kind) as caught:
            await function(name)
        return str(caught.value)

    return main


# --- Models ---------------------------------------------------------------------------------------


@agrees
def test_batch(side):
    chain = make_model(side) | StrOutputParser()

    async def main(name):
        return await chain.abatch([script(name), script(ANSWER)])

    return main


@pytest.mark.parametrize(
    ("api", "options"),
    [
        ("chat", {"method": "json_schema", "strict": True}),
        ("chat", {"method": "function_calling", "strict": True}),
        ("chat", {"method": "json_mode"}),
        ("responses", {}),
        ("anthropic", {}),
        ("anthropic", {"method": "json_schema"}),
    ],
)
@agrees
def test_structured_output(side, api, options):
    model = make_model(side, api).with_structured_output(Review, **options)

    async def main(name):
        return await model.ainvoke(script(REVIEW))

    return main


@pytest.mark.long
@agrees(ignoring=["Pydantic serializer warnings"])  # from langchain-openai
def test_streamed_structured_output(side):
    model = make_model(side).with_structured_output(Review)

    async def main(name):
        return [each async for each in model.astream(script(REVIEW))]

    return main


@reports("Ticket.opened", "perdure.now")
def test_clock_default_in_output(side):
    class Ticket(BaseModel):
        title: str
        opened: date = Field(default_factory=date.today)

    model = make_model(side, "anthropic").with_structured_output(Ticket)  # reported

    async def main(name):
        return (await model.ainvoke(script(structured(title=name)))).title

    return main


@agrees(ignoring=["failed"])
def test_invalid_output_with_include_raw(side):
    model = make_model(side, "anthropic").with_structured_output(Review, include_raw=True)

    async def main(name):
        output = await model.ainvoke(script(structured(rating="good")))
        return output["raw"].tool_calls, output["parsed"], str(output["parsing_error"])

    return main


@each_kind
@agrees(ignoring=["failed"])
def test_truncated_output(side, kind):
    node = make_model_node(make_model(side).with_structured_output(Review), kind)
    graph = make_graph(node, MessagesState)
    return catching(LengthFinishReasonError, asking(graph, truncated(REVIEW)))


@pytest.mark.parametrize("api", ["responses", "anthropic"])
@agrees(ignoring=["failed"])
def test_agent_receives_truncated_output(side, api):
    agent = make_agent(side, api, response_format=Review)
    return catching(Exception, asking(agent, truncated(REVIEW)))


@agrees(ignoring=["failed"])
def test_fallback_after_rejected_request(side):
    agent = make_agent(side, middleware=[middleware.ModelFallbackMiddleware(make_model(side))])
    return asking(agent, failing(400, then=ANSWER))


@agrees
def test_usage_callback(side):
    model = make_model(side)

    async def main(name):
        with get_usage_metadata_callback() as callback:
            await model.ainvoke(script(name))
        return callback.usage_metadata

    return main


@reports("ainvoke")
def test_synchronous_request_in_handler(side):
    model = make_model(side)

    async def main(name):
        return model.invoke(script(name)).text  # reported

    return main


# --- Agents ---------------------------------------------------------------------------------------


@each_api
@agrees
def test_parallel_tools(side, api):
    calls = call("weather", city="Oslo") + call("weather", city="Rome")
    return asking(make_agent(side, api, system_prompt="Be brief."), calls)


@each_api
@agrees
def test_response_format(side, api):
    return asking(make_agent(side, api, response_format=Review), REVIEW)


@agrees
def test_strategy_follows_model_profile(side):
    options = {"base_url": side.model_url, "api_key": "test", "max_retries": 0}
    model = ChatOpenAI(model="custom", profile={"structured_output": True}, **options)
    agent = create_agent(side.pick(model, DurableModel(model=model)), response_format=Review)
    return asking(agent, REVIEW)


@agrees
def test_model_corrects_its_output(side):
    agent = make_agent(side, response_format=ToolStrategy(Review))
    return asking(agent, structured(rating="good"), REVIEW)


@agrees
def test_context_and_store(side):
    @dataclass
    class Context:
        user: str

    def remember(fact: str, runtime: ToolRuntime[Context]) -> str:
        """Stores a fact."""
        runtime.store.put(("facts",), runtime.context.user, {"fact": fact})
        return runtime.store.get(("facts",), runtime.context.user).key

    @middleware.dynamic_prompt
    def greet(request):
        return f"Greet {request.runtime.context.user}."

    options = {"middleware": [greet], "store": InMemoryStore(), "context_schema": Context}
    agent = create_agent(make_model(side), [remember], **options)

    async def main(name):
        question = {"messages": [script(call("remember", fact="tea"))]}
        return (await agent.ainvoke(question, context=Context(name)))["messages"][-1].text

    return main


@agrees
def test_summarization(side):
    limits = {"trigger": ("fraction", 0.0001), "keep": ("messages", 2)}
    summarize = middleware.SummarizationMiddleware(make_model(side), **limits)
    agent = make_agent(side, middleware=[summarize])

    async def main(name):
        state = await agent.ainvoke({"messages": [name, ("ai", ANSWER), name, ("ai", ANSWER), "?"]})
        return [each.text for each in state["messages"]]

    return main


@agrees
def test_human_approval(side):
    approve = middleware.HumanInTheLoopMiddleware({"weather": True})
    agent = make_agent(side, middleware=[approve], checkpointer=InMemorySaver())

    async def main(name):
        thread = {"configurable": {"thread_id": name}}
        await agent.ainvoke({"messages": [WEATHER]}, thread)
        state = await agent.ainvoke(Command(resume={"decisions": [{"type": "approve"}]}), thread)
        return [each.text for each in state["messages"]]

    return main


@pytest.mark.parametrize("kind", ["plain", "async", "durable"])
@agrees(ignoring=["failed"])
def test_subagent_is_rate_limited(side, kind):
    inner = make_agent(side)

    def plain(question: str) -> str:
        return inner.invoke({"messages": [question]})["messages"][-1].text

    async def asynchronous(question: str) -> str:
        return (await inner.ainvoke({"messages": [question]}))["messages"][-1].text

    delegate = tool("delegate", description="Asks.")(plain if kind == "plain" else asynchronous)
    tools = [side.wrap(durable, delegate) if kind == "durable" else delegate]
    question = script(call("weather", city="Oslo"), failing(429, then=ANSWER))
    return asking(create_agent(make_model(side), tools), call("delegate", question=question))


@reports("repeats its model requests", "ainvoke")
def test_plain_node_fails_after_its_subagent(side):
    inner, bodies = make_agent(side), iter(["<html>"])

    def work(state):
        inner.invoke({"messages": [WEATHER]})
        return json.loads(next(bodies, "{}"))  # reported

    return running(make_graph(work))


@agrees
def test_async_tool(side):
    @step
    async def look_up(city: str) -> str:
        side.effect(city)
        return "sunny"

    async def weather(city: str) -> str:
        """Returns the weather."""
        return await look_up(city)

    return asking(create_agent(make_model(side), [weather]), call("weather", city="Oslo"))


def make_mcp_adapter(side):
    from langchain.mcp import MCPAdapter  # the import warns that this is in beta

    server = FastMCP("shop")

    @server.tool
    async def add(item: str) -> str:
        side.effect(item)
        return "added"

    return MCPAdapter(server)


@agrees(ignoring=["beta"])
def test_mcp_tool(side):
    tools = [side.wrap(durable, each) for each in asyncio.run(make_mcp_adapter(side).list_tools())]
    return asking(create_agent(make_model(side), tools), call("add", item="tea"))


def connect_to(url):
    from langchain.mcp import MCPAdapter

    return MCPAdapter(Client(url, verify=False))  # loading certificates is slow


@pytest.mark.long
@agrees(ignoring=["beta"])
def test_stateless_mcp_server(side, shop):
    (add,) = asyncio.run(connect_to(shop.url).list_tools())
    agent = create_agent(make_model(side), [side.wrap(durable, add)])
    return asking(agent, call("add", item="tea"), call("add", item="milk"))


@reports("lost any state", "in one step")
def test_stateful_mcp_server(side, shop):
    tools = {}
    for name in CALLERS:  # concurrent calls would keep a shared client connected
        (add,) = asyncio.run(connect_to(f"{shop.url}/stateful").list_tools())
        tools[name] = side.pick(add, durable(add))  # reported

    async def main(name):
        return [(await tools[name].ainvoke({"item": item}))[0]["text"] for item in (name, "tea")]

    return main


@agrees(ignoring=["beta"])
def test_mcp_session_in_node(side, shop):
    async def work(state):
        async with connect_to(f"{shop.url}/stateful") as adapter:
            (add,) = await adapter.list_tools()
            results = [await add.ainvoke({"item": item}) for item in ("tea", "milk")]
        assert results[-1][0]["text"] == "tea, milk"
        return {"notes": [each[0]["text"] for each in results]}

    return running(make_graph(side.wrap(durable, work)))


# --- Tool errors ----------------------------------------------------------------------------------


def price(item: str) -> int:
    """Returns an item's price."""
    return {"tea": 4}[item]


@agrees
def test_arguments_do_not_match_schema(side):
    return asking(create_agent(make_model(side), [price]), call("price", item=["{tea}"]))


@middleware.wrap_tool_call
async def explain_errors(request, handler):
    try:
        return await handler(request)
    except KeyError as error:
        return ToolMessage(f"Unknown: {error!r}", tool_call_id=request.tool_call["id"])


@middleware.wrap_tool_call
async def pass_through(request, handler):
    return await handler(request)


@pytest.mark.long
@pytest.mark.parametrize(
    "handling",
    [
        explain_errors,
        middleware.ToolErrorMiddleware(lambda error, _: f"Unknown: {error}"),
        middleware.ToolRetryMiddleware(max_retries=1, initial_delay=0.001),
    ],
    ids=lambda each: each.name,
)
@agrees(ignoring=["failed"])
def test_tool_error_middleware(side, handling):
    agent = create_agent(make_model(side), [price], middleware=[pass_through, handling])
    return asking(agent, call("price", item="gold"))


@agrees(ignoring=["failed"])
def test_tool_node_handles_errors(side):
    builder = StateGraph(MessagesState).add_edge(START, "model")
    model = make_model_node(make_model(side).bind_tools([price]), "plain")
    builder.add_sequence([("model", model), ("tools", ToolNode([price], handle_tool_errors=True))])
    return asking(builder.compile(), call("price", item="gold"))


@pytest.mark.long
@reports("To hand this error to the model", "ToolErrorMiddleware")
def test_unhandled_tool_error(side):
    failures = iter(range(10))

    def stock(item: str) -> int:
        """Counts an item."""
        for _ in failures:
            raise ValueError(item)  # reported
        return 0

    agent = create_agent(make_model(side), [stock], middleware=[pass_through])
    return asking(agent, call("stock", item="gold"))


# --- Graphs ---------------------------------------------------------------------------------------


@agrees
def test_map_reduce_with_commands(side):
    def work(state):
        side.effect(state["name"])
        return Command(update={"notes": [state["name"]]}, goto="count")

    builder = StateGraph(Notes).add_node(work)
    builder.add_node("count", lambda state: {"notes": [len(state["notes"])]})
    builder.add_conditional_edges(
        START, lambda state: [Send("work", {"name": state["name"] * n}) for n in (1, 2)]
    )
    return running(builder.compile())


@agrees
def test_interrupt_and_history(side):
    graph = make_graph(lambda _: {"notes": [interrupt("Why?")]}, checkpointer=InMemorySaver())

    async def main(name):
        thread = {"configurable": {"thread_id": name}}
        await graph.ainvoke({"name": name}, thread)
        await graph.ainvoke(Command(resume="Because."), thread)
        return [each.values async for each in graph.aget_state_history(thread)]

    return main


@agrees
def test_functional_api(side):
    @task
    def shout(name):
        side.effect(name)
        return name.upper()

    @entrypoint()
    async def flow(state):
        return await shout(state["name"])

    return running(flow)


@pytest.mark.parametrize("kind", ["node", "task"])
@reports("work has a CachePolicy", "inside a step")
def test_cache_policy(side, kind):
    def work(state):
        return {"notes": [state["name"]]}

    @entrypoint(cache=InMemoryCache())
    async def flow(state):
        return await task(work, cache_policy=CachePolicy())(state)  # reported

    builder = StateGraph(Notes).add_node(work, cache_policy=CachePolicy()).add_edge(START, "work")
    graph = builder.compile(cache=InMemoryCache()) if kind == "node" else flow

    async def main(name):
        return await graph.ainvoke({"name": name})  # reported

    return main


@pytest.mark.parametrize("error", [ConnectionError, ValueError])
@agrees(ignoring=["failed"])
def test_retry_policy(side, error):
    def work(state, runtime):
        side.effect(state["name"], runtime.execution_info.node_attempt)
        raise error("no luck")

    return catching(error, running(make_graph(work, retry_policy=QUICKLY)))


@pytest.mark.parametrize("status", [404, 503])
@agrees(ignoring=["failed"])
def test_retry_policy_reads_the_http_status(side, status):
    def work(state, runtime):
        side.effect(state["name"], runtime.execution_info.node_attempt)
        httpx.Response(status, request=httpx.Request("GET", "http://shop")).raise_for_status()

    return catching(httpx.HTTPStatusError, running(make_graph(work, retry_policy=QUICKLY)))


@each_kind
@agrees(ignoring=["failed"])
def test_outage_outlasts_retry_policy(side, kind):
    graph = make_graph(make_model_node(make_model(side), kind), MessagesState, retry_policy=QUICKLY)
    return asking(graph, failing(503, 503, 429, 503, then=ANSWER))


@agrees(ignoring=["failed"])
def test_default_retry_policy_of_task(side):
    @task(retry_policy=RetryPolicy(initial_interval=0.001))
    def fetch(name):
        side.effect(name)
        if len(side.effects[name]) == 1:
            raise ConnectionError
        return name

    @entrypoint()
    async def flow(state):
        return await fetch(state["name"])

    return running(flow)


@agrees(ignoring=["failed"])
def test_error_handler_after_retries(side):
    def work(state):
        side.effect(state["name"])
        raise ConnectionError("no luck")

    def recover(state, error: NodeError):
        return {"notes": [str(error.error)]}

    return running(make_graph(work, retry_policy=QUICKLY, error_handler=recover))


# --- Streaming ------------------------------------------------------------------------------------


@each_api
@agrees
def test_model_stream(side, api):
    model = make_model(side, api)

    async def main(name):
        return [(each.type, each.content) async for each in model.astream(script(ANSWER))]

    return main


@each_kind
@agrees
def test_tokens_of_node(side, kind):
    graph = make_graph(make_model_node(make_model(side, tags=["joke"]), kind), MessagesState)

    async def main(name):
        stream = graph.astream({"messages": [script(ANSWER)]}, stream_mode="messages")
        return [(token.type, token.text, about.get("tags")) async for token, about in stream]

    return main


@each_kind
@agrees(ignoring=["deprecated", "experimental"])
def test_typed_event_stream(side, kind):
    graph = make_graph(make_model_node(make_model(side), kind), MessagesState)

    async def main(name):
        run = await graph.astream_events({"messages": [script(ANSWER)]}, version="v3")
        return [[text async for text in message.text] async for message in run.messages]

    return main


@agrees
def test_events_of_agent(side):
    agent = make_agent(side)

    async def main(name):
        events = agent.astream_events({"messages": [WEATHER]})
        return [(each["event"], each["name"]) async for each in events]

    return main


@agrees
def test_custom_event(side):
    graph = make_graph(lambda state: dispatch_custom_event("progress", (state["name"], 1)))

    async def main(name):
        events = graph.astream_events({"name": name})
        return [each["data"] async for each in events if each["name"] == "progress"]

    return main


@pytest.mark.parametrize("nesting", ["none", "node", "call"])
@agrees
def test_stream_writer(side, nesting):
    def work(state, writer: StreamWriter):
        side.effect(state["name"])
        writer({"done": (1, 2)})
        get_stream_writer()(state["name"])
        return {"notes": ["done"]}

    graph = inner = make_graph(work)
    if nesting != "none":
        graph = make_graph(inner if nesting == "node" else lambda state: inner.invoke(state))

    async def main(name):
        stream = graph.astream({"name": name}, stream_mode=["custom", "updates"], subgraphs=True)
        return [(len(path), mode, event) async for path, mode, event in stream]

    return main


@agrees
def test_tool_reports_progress(side):
    def weather(city: str, runtime: ToolRuntime) -> str:
        """Returns the weather."""
        runtime.stream_writer(f"Looking up {city}")
        return "sunny"

    agent = create_agent(make_model(side), [weather])

    async def main(name):
        stream = agent.astream({"messages": [WEATHER]}, stream_mode=["custom", "tools"])
        return [event if mode == "custom" else event["event"] async for mode, event in stream]

    return main


@reports("can't be recorded", "async")
def test_event_is_not_serializable(side):
    graph = make_graph(lambda _: get_stream_writer()(object()))  # reported

    async def main(name):
        return [type(each) async for each in graph.astream({"name": name}, stream_mode="custom")]

    return main


@reports("are discarded", "async")
def test_node_fails_after_reporting_progress(side):
    def work(state):
        get_stream_writer()("halfway")
        raise ValueError  # reported

    graph = make_graph(work, retry_policy=QUICKLY)

    async def main(name):
        async for event in graph.astream({"name": name}, stream_mode="custom"):
            side.effect(name, event)

    return main
