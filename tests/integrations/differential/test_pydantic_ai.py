"""The patterns in pydantic-ai's guides, with the real model clients."""

import asyncio
import json
import uuid

import pytest
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    BinaryContent,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RunContext,
    ToolOutput,
    ToolReturn,
    UsageLimits,
)
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import AgentRunError, FallbackExceptionGroup
from pydantic_ai.models.fallback import FallbackModel
from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.provider import (
    altered,
    call,
    failing,
    script,
    structured,
    truncated,
)
from tests.integrations.differential.pydantic_models import make_model
from tests.integrations.differential.steps import echo

from perdure import Retry, current_step, step, uuid4
from perdure.ai.pydantic_ai import Durable

pytestmark = pytest.mark.slow
each_api = pytest.mark.parametrize("api", ["chat", "responses", "anthropic"])


class Order(BaseModel):
    customer: str
    cents: int


def make_agent(side, api="chat", *, model=None, capabilities=(), name="desk", **options):
    capabilities = [*capabilities, *side.pick([], [Durable()])]
    return Agent(
        model or make_model(side.model_url, api), name=name, capabilities=capabilities, **options
    )


def make_booking(side):
    def book(guest: str) -> str:
        """Books a room.

        Args:
            guest: Who is staying.
        """
        side.effect(guest, "booked")
        return f"room for {guest}"

    return book


def ask(agent, *turns, **options):
    """Returns a program that runs the agent once, with the caller's name in place of NAME."""

    async def main(name):
        try:
            result = await agent.run(script(*turns).replace("NAME", name), **options)
        except AgentRunError as error:
            return type(error), str(error)
        return result.output, result.usage.requests, result.usage.total_tokens

    return main


@agrees
def test_conversation(side):
    agent = make_agent(side, instructions="Be brief.", model_settings={"max_tokens": 99})

    async def main(name):
        first = await agent.run(script(f"Hello, {name}"))
        second = await agent.run(script("Goodbye"), message_history=first.all_messages())
        return first.output, second.output, len(second.all_messages())

    return main


@agrees
def test_dependencies_and_dynamic_instructions(side):
    agent = make_agent(side, deps_type=str)

    @agent.instructions
    def greet(ctx: RunContext[str]) -> str:
        return f"You work at {ctx.deps}."

    @agent.tool
    def locate(ctx: RunContext[str]) -> str:
        return ctx.deps

    return ask(agent, call("locate"), deps="the Ritz")


@pytest.mark.long
@each_api
@agrees
def test_parallel_plain_tools(side, api):
    agent = make_agent(side, api, tools=[make_booking(side)])
    return ask(agent, call("book", guest="NAME") + call("book", guest="NAME's dog"))


@agrees
def test_async_tool(side):
    book = step(make_booking(side))

    async def stay(guest: str) -> str:
        await asyncio.sleep(0.001)
        return await book(guest)

    return ask(make_agent(side, tools=[stay]), call("stay", guest="NAME"))


@agrees
def test_toolset(side):
    toolset = FunctionToolset([make_booking(side)], id="hotel").prefixed("hotel")
    return ask(make_agent(side, toolsets=[toolset]), call("hotel_book", guest="NAME"))


@agrees
def test_rich_tool_results(side):
    def find() -> Order:
        return Order(customer="ada", cents=5)

    def scan() -> ToolReturn:
        return ToolReturn("scanned", content=[BinaryContent(b"\xff\0", media_type="image/png")])

    return ask(make_agent(side, tools=[find, scan]), call("find") + call("scan"))


@pytest.mark.parametrize(
    ("api", "mode"),
    [
        ("chat", ToolOutput),
        ("chat", PromptedOutput),
        ("responses", NativeOutput),
        ("anthropic", NativeOutput),
    ],
)
@agrees
def test_structured_output(side, api, mode):
    return ask(make_agent(side, api, output_type=mode(Order)), structured(customer="NAME", cents=5))


@reports("Ticket.id", "perdure.uuid4")
def test_random_default_in_output(side):
    class Ticket(BaseModel):
        id: uuid.UUID = Field(default_factory=uuid.uuid4)

    capabilities = side.pick([], [Durable()])  # reported
    agent = Agent(make_model(side.model_url, "chat"), name="desk", capabilities=capabilities)
    return ask(agent, structured(response=[{}]), output_type=list[Ticket])


@agrees
def test_deterministic_default_in_output(side):
    class Ticket(BaseModel):
        title: str
        id: uuid.UUID = Field(default_factory=side.pick(uuid.uuid4, uuid4))

    agent = make_agent(side, output_type=Ticket)

    async def main(name):
        ticket = (await agent.run(script(structured(title=name)))).output
        return await echo(str(ticket.id)) == str(ticket.id)

    return main


@agrees
def test_output_validator(side):
    agent = make_agent(side)

    @agent.output_validator
    def check(text: str) -> str:
        if not text.istitle():
            raise ModelRetry("Use title case.")
        return text

    return ask(agent, "hello", "Hello")


@each_api
@agrees
def test_truncated_output(side, api):
    turn = truncated(structured(customer="NAME", cents=5))
    return ask(make_agent(side, api, output_type=Order), turn, turn)


@pytest.mark.parametrize(
    ("api", "fields"),
    [
        ("chat", {"choices": []}),
        ("chat", {"choices": None}),
        ("responses", {"output": [{"type": "message", "content": 5}]}),
        ("responses", {"usage": None, "service_tier": "new"}),
    ],
)
@agrees(ignoring=["failed"])
def test_unusual_response(side, api, fields):
    agent = make_agent(side, api)

    async def main(name):
        try:
            return (await agent.run(script(altered(name, **fields)))).output
        except (AgentRunError, TypeError) as error:
            return type(error).__name__, str(error)

    return main


@agrees
def test_rejected_request(side):
    return ask(make_agent(side), failing(400, then="NAME"))


@agrees(ignoring=["429"])
def test_rate_limit(side):
    model = make_model(side.model_url, max_retries=side.pick(1, 0))
    agent = make_agent(side, model=model, tools=[make_booking(side)])
    return ask(agent, call("book", guest="NAME"), failing(429))


@pytest.mark.parametrize("statuses", [(500,), (400, 400)])
@agrees
def test_fallback_model(side, statuses):
    agent = make_agent(
        side, model=FallbackModel(make_model(side.model_url), make_model(side.model_url))
    )

    async def main(name):
        try:
            return (await agent.run(script(failing(*statuses, then=name)))).output
        except FallbackExceptionGroup as group:
            return [each.status_code for each in group.exceptions]

    return main


@agrees
def test_usage_limit(side):
    agent = make_agent(side, tools=[make_booking(side)])
    return ask(agent, call("book", guest="NAME"), usage_limits=UsageLimits(request_limit=1))


@each_api
@agrees
def test_streamed_text(side, api):
    agent = make_agent(side, api)

    async def main(name):
        async with agent.run_stream(script(f"A very warm welcome, {name}")) as response:
            return [each async for each in response.stream_text(delta=True, debounce_by=None)]

    return main


@agrees
def test_debounced_text(side):
    agent = make_agent(side)

    async def main(name):
        async with agent.run_stream(script(name * 20)) as response:
            chunks = response.stream_text(delta=True, debounce_by=1e-4)
            shown = [await step(str.upper)(each) async for each in chunks]
        assert len(shown) == 1 or not side.is_durable  # a replay mustn't depend on its own speed
        return "".join(shown)

    return main


@agrees
def test_streamed_structured_output(side):
    agent = make_agent(side, output_type=NativeOutput(Order))

    async def main(name):
        async with agent.run_stream(script(structured(cents=5, customer=name * 9))) as response:
            return [each async for each in response.stream_output(debounce_by=None)]

    return main


@agrees
def test_streamed_events(side):
    agent = make_agent(side, tools=[make_booking(side)])

    async def main(name):
        async with agent.run_stream_events(script(call("book", guest=name))) as events:
            return [(each.event_kind, getattr(each, "delta", None)) async for each in events]

    return main


@pytest.mark.long
@agrees
def test_event_stream_handler(side):
    async def show(ctx, events):
        async for event in events:
            side.effect(ctx.prompt, event.event_kind)

    capabilities = side.pick([], [Durable(event_stream_handler=show)])
    model, tools = make_model(side.model_url), [make_booking(side)]
    agent = Agent(model, name="desk", tools=tools, capabilities=capabilities)
    return ask(agent, call("book", guest="NAME"), event_stream_handler=side.pick(show, None))


@agrees
def test_iterating_over_nodes(side):
    agent = make_agent(side, tools=[make_booking(side)])

    async def main(name):
        async with agent.iter(script(call("book", guest=name))) as run:
            return [type(node) async for node in run], run.result.output

    return main


@agrees
def test_approval(side):
    agent = make_agent(side, output_type=[str, DeferredToolRequests])
    agent.tool_plain(requires_approval=True)(make_booking(side))

    async def main(name):
        first = await agent.run(script(call("book", guest=name)))
        approvals = {each.tool_call_id: True for each in first.output.approvals}
        results = DeferredToolResults(approvals=approvals)
        second = await agent.run(
            message_history=first.all_messages(), deferred_tool_results=results
        )
        return second.output

    return main


@agrees
def test_tool_asks_the_model_to_retry(side):
    def find(order: str) -> str:
        side.effect(order)
        raise ModelRetry("There is no such order.")

    return ask(make_agent(side, tools=[find]), call("find", order="NAME"))


def explain(ctx, *, call, tool_def, args, error):
    if isinstance(error, LookupError | ValueError):
        return f"{type(error).__name__}: {error}"
    raise error


@pytest.mark.long
@pytest.mark.parametrize("kind", ["plain", "step", "inner step"])
@agrees(ignoring=["KeyError"])
def test_handled_tool_error(side, kind):
    def find(order: str) -> str:
        return {}[order] if current_step().attempt <= 3 else "retried too often"

    async def search(order: str) -> str:
        return await step(find)(order)

    tool = {"plain": find, "step": step(find), "inner step": search}[kind]
    agent = make_agent(side, tools=[tool], capabilities=[Hooks(tool_execute_error=explain)])
    return ask(agent, call(tool.__name__, order="NAME"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "options"),
    [
        (ConnectionError("down"), {}),
        (json.JSONDecodeError("down", "", 0), {}),
        (KeyError("down"), {"retry": Retry(tries=9)}),
    ],
)
@agrees(ignoring=["down"])
def test_other_tool_errors_are_hidden_from_the_model(side, error, options):
    @step(**options)
    def find() -> str:
        if side.is_durable and current_step().attempt < 5:
            raise error
        return "found"

    agent = make_agent(side, tools=[find], capabilities=[Hooks(tool_execute_error=explain)])
    return ask(agent, call("find"))


@pytest.mark.long
@reports("KeyError", "ModelRetry")
def test_unhandled_tool_error(side):
    def find(order: str) -> str:
        return {}[order] if current_step().attempt < 8 else "fixed"  # reported

    hooks = Hooks()
    hooks.on.tool_execute_error(tools=["another"])(explain)
    return ask(make_agent(side, tools=[find], capabilities=[hooks]), call("find", order="NAME"))


@pytest.mark.long
@agrees(ignoring=["429"])
def test_subagent_in_an_async_tool(side):
    model = make_model(side.model_url, max_retries=side.pick(1, 0))
    clerk = make_agent(side, model=model, name="clerk", tools=[make_booking(side)])

    async def delegate(ctx: RunContext, guest: str) -> str:
        task = script(call("book", guest=guest), failing(429))
        return (await clerk.run(task, usage=ctx.usage)).output

    return ask(make_agent(side, tools=[delegate]), call("delegate", guest="NAME"))


@pytest.mark.parametrize("capabilities", [[], [Durable()]])
@reports("delegate", "async")
def test_subagent_in_a_plain_tool(side, capabilities):
    clerk = Agent(
        make_model(side.model_url),
        name="clerk",
        tools=[make_booking(side)],
        capabilities=capabilities,
    )

    def delegate(guest: str) -> str:  # reported
        return asyncio.run(clerk.run(script(call("book", guest=guest), failing(429)))).output

    return ask(make_agent(side, tools=[delegate]), call("delegate", guest="NAME"))


@reports("deltas", "event_stream_handler")
def test_streamed_structured_output_of_a_fallback_model(side):
    model = FallbackModel(make_model(side.model_url))
    capabilities = side.pick([], [Durable()])  # reported
    agent = Agent(model, name="desk", output_type=Order, capabilities=capabilities)

    async def main(name):
        async with agent.run_stream(script(structured(customer=name, cents=5))) as response:
            return await response.get_output()

    return main
