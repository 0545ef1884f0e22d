"""The patterns in the OpenAI Agents SDK's guides, with the real client."""

import asyncio
import sys
from dataclasses import dataclass, field

import agents
import pytest
from agents import (
    Agent,
    GuardrailFunctionOutput,
    ModelBehaviorError,
    ModelSettings,
    RunConfig,
    RunContextWrapper,
    Runner,
    function_tool,
)
from agents.mcp import MCPServerStdio
from openai import AsyncOpenAI, DefaultAsyncHttpxClient
from pydantic import BaseModel
from tests.integrations.differential.harness import agrees, reports
from tests.integrations.differential.provider import (
    Provider,
    altered,
    call,
    failing,
    script,
    structured,
    truncated,
)
from tests.support import mcp_basket

from perdure import current_step, step
from perdure.ai.openai_agents import DurableModel, StateSession, durable_models
from perdure.ai.openai_mcp import DurableMCPServer

RETRIES = ("be retried",)
both_apis = pytest.mark.parametrize("api", ["responses", "chat"])
both_modes = pytest.mark.parametrize("mode", ["whole", "streamed"])


class Review(BaseModel):
    rating: int


@dataclass
class Customer:
    name: str
    trips: list[str] = field(default_factory=list)


@pytest.fixture
def url():
    agents.set_tracing_disabled(True)
    with Provider() as provider:
        yield provider.url


class Desk:
    """A client that notes its requests, and a tool that notes its bookings."""

    def __init__(self, side, url, api="responses", mode="whole"):
        async def note(request):
            side.request(request.content.decode())

        @function_tool
        @step
        async def book(trip: str) -> str:
            side.effect(trip)
            return f"booked {trip}"

        http = DefaultAsyncHttpxClient(
            event_hooks={"request": [note]}, verify=False, trust_env=False
        )
        self.client = AsyncOpenAI(
            base_url=f"{url}/{side.is_durable}", api_key="test", http_client=http
        )
        models = agents.OpenAIProvider(openai_client=self.client, use_responses=api == "responses")
        self.config = RunConfig(model_provider=side.wrap(durable_models, models))
        self.book, self.mode = book, mode

    async def run(self, agent, prompt, **options):
        if self.mode == "whole":
            return await Runner.run(agent, prompt, run_config=self.config, **options)
        result = Runner.run_streamed(agent, prompt, run_config=self.config, **options)
        async for _ in result.stream_events():
            pass
        return result

    def asking(self, agent, *turns, catch=(), **options):
        """Returns a program that runs the turns, with the caller's name in place of NAME."""

        async def main(name):
            prompt = script(*turns).replace("NAME", name)
            try:
                result = await self.run(agent, prompt, context=Customer(name), **options)
            except catch as error:
                return type(error).__name__, str(error)
            usage = result.context_wrapper.usage
            return result.final_output, result.last_agent.name, result.to_input_list(), usage

        return main


BOOK = call("book", trip="NAME")


@both_apis
@agrees
def test_parallel_tools(side, url, api):
    desk = Desk(side, url, api)
    return desk.asking(Agent("desk", tools=[desk.book]), BOOK + call("book", trip="NAME's return"))


@agrees
def test_synchronous_step_as_tool(side, url):
    @function_tool
    @step
    def book(trip: str) -> Review:
        side.effect(trip)
        return Review(rating=5)

    return Desk(side, url).asking(Agent("desk", tools=[book]), BOOK)


@reports("@step")
def test_plain_synchronous_tool(side, url):
    @function_tool  # reported
    def book(trip: str) -> None:
        side.effect(trip)

    return Desk(side, url).asking(Agent("desk", tools=[book]), BOOK)


@agrees
def test_async_tool_changes_the_context_of_dynamic_instructions(side, url):
    @function_tool
    async def book(ctx: RunContextWrapper[Customer], trip: str) -> None:
        ctx.context.trips.append(trip)

    agent = Agent("desk", instructions=lambda ctx, _: f"Serve {ctx.context}", tools=[book])
    return Desk(side, url).asking(agent, BOOK)


@reports("trips")
def test_step_changes_the_context(side, url):
    @function_tool  # reported
    @step
    async def book(ctx: RunContextWrapper[Customer], trip: str) -> None:
        ctx.context.trips.append(trip)

    agent = Agent("desk", instructions=lambda ctx, _: f"Serve {ctx.context}", tools=[book])
    return Desk(side, url).asking(agent, BOOK)


@agrees
def test_model_object_with_forced_tool(side, url):
    desk = Desk(side, url)
    agent = Agent(
        "desk",
        model=side.wrap(DurableModel, agents.OpenAIChatCompletionsModel("gpt-4o", desk.client)),
        model_settings=ModelSettings(tool_choice="book", temperature=0.1),
        tools=[desk.book],
        tool_use_behavior="stop_on_first_tool",
    )
    return desk.asking(agent, BOOK)


@reports("durable_models", "DurableModel")
def test_model_that_is_not_wrapped(side, url):
    agent = Agent("desk", model=agents.OpenAIResponsesModel("gpt-4o", Desk(side, url).client))

    async def main(name):
        return (await Runner.run(agent, script(name))).final_output  # reported

    return main


@agrees
def test_prompt_cache_key(side, url):
    desk = Desk(side, url)
    model = agents.OpenAIResponsesModel("gpt-4o", desk.client)
    model._supports_default_prompt_cache_key = lambda: True  # as at OpenAI's own address
    desk.config.group_id = "travel"
    return desk.asking(Agent("desk", model=side.wrap(DurableModel, model)), "NAME")


@both_apis
@agrees
def test_strict_structured_output(side, url, api):
    return Desk(side, url, api).asking(Agent("desk", output_type=Review), structured(rating=5))


@both_apis
@both_modes
@agrees(ignoring=RETRIES)
def test_truncated_output(side, url, api, mode):
    agent, turn = Agent("desk", output_type=Review), truncated(structured(rating=5))
    return Desk(side, url, api, mode).asking(agent, turn, catch=ModelBehaviorError)


@both_modes
@agrees
def test_response_with_missing_fields_and_unknown_values(side, url, mode):
    content = [{"type": "output_text", "text": "Hello"}]
    message = {
        "type": "message",
        "id": "1",
        "role": "assistant",
        "status": "new",
        "content": content,
    }
    usage = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
    usage |= {"input_tokens_details": {"cached_tokens": 1}, "output_tokens_details": {}}
    turn = altered("", output=[message], usage=usage, service_tier="new")
    return Desk(side, url, mode=mode).asking(Agent("desk"), turn)


@agrees
def test_stream_without_usage(side, url):
    return Desk(side, url, "chat", "streamed").asking(Agent("desk"), altered("Hello", usage=None))


@agrees
def test_hosted_tool_and_reasoning(side, url):
    text = {"type": "output_text", "text": "Sunny", "annotations": []}
    output = [
        {"type": "reasoning", "id": "1", "summary": [], "encrypted_content": "abc"},
        {
            "type": "web_search_call",
            "id": "2",
            "status": "completed",
            "action": {"type": "search", "query": "Oslo"},
        },
        {
            "type": "message",
            "id": "3",
            "role": "assistant",
            "status": "completed",
            "content": [text],
        },
    ]
    agent = Agent("desk", tools=[agents.WebSearchTool()])
    return Desk(side, url).asking(agent, altered("", output=output))


@both_apis
@agrees
def test_stream_events(side, url, api):
    desk = Desk(side, url, api)

    def describe(event):
        if event.type == "raw_response_event":
            return type(event.data), event.data.model_dump(exclude={"response": {"created_at"}})
        return event.type, getattr(event, "name", None)

    async def main(name):
        prompt = script(call("book", trip=name), f"Your trip is booked, {name}.")
        result = Runner.run_streamed(
            Agent("desk", tools=[desk.book]), prompt, run_config=desk.config
        )
        return [describe(event) async for event in result.stream_events()]

    return main


@agrees(ignoring=RETRIES)
def test_rate_limit(side, url):
    desk = Desk(side, url)
    return desk.asking(Agent("desk", tools=[desk.book]), BOOK, failing(429))


def explain(_, error):
    return f"unknown order {error.args[0]}" if isinstance(error, KeyError) else "broken"


@pytest.mark.parametrize("options", [{}, {"failure_error_function": explain}])
@agrees(ignoring=RETRIES)
def test_tool_rejects_its_arguments(side, url, options):
    @function_tool(**options)
    @step
    async def find(order: str) -> str:
        return {"17": "shipped"}[order]

    agent = Agent("desk", tools=[find])
    return Desk(side, url).asking(agent, call("find", order="71"), call("find", order="17"))


@reports("To hand this error to the model", "failure_error_function")
def test_unhandled_tool_error(side, url):
    @function_tool(failure_error_function=None)
    @step
    async def find(order: str) -> str:
        orders = {"71": "shipped"} if current_step().attempt > 3 else {}
        return orders[order]  # reported

    return Desk(side, url).asking(Agent("desk", tools=[find]), call("find", order="71"))


@reports("To hand this error to the model", "@function_tool")
def test_error_in_a_custom_function_tool(side, url):
    @step
    async def find() -> str:
        orders = {"71": "shipped"} if current_step().attempt > 3 else {}
        return orders["71"]  # reported

    tool = agents.FunctionTool("find", "Finds the order.", {}, lambda *_: find())
    return Desk(side, url).asking(Agent("desk", tools=[tool]), call("find"))


@agrees
def test_tool_timeout(side, url):
    @function_tool(timeout=0.01)
    async def book(trip: str) -> None:
        await asyncio.Event().wait()

    return Desk(side, url).asking(Agent("desk", tools=[book]), BOOK)


@agrees
def test_turn_limit(side, url):
    desk = Desk(side, url)
    agent = Agent("desk", tools=[desk.book])
    return desk.asking(agent, BOOK, max_turns=1, catch=agents.MaxTurnsExceeded)


@agrees
def test_handoff_with_input(side, url):
    @step
    async def escalate(ctx: RunContextWrapper[Customer], review: Review) -> None:
        side.effect(ctx.context.name, review.rating)

    clerk = agents.handoff(Agent("clerk"), on_handoff=escalate, input_type=Review)
    return Desk(side, url).asking(
        Agent("desk", handoffs=[clerk]), call("transfer_to_clerk", rating=1)
    )


@agrees(ignoring=RETRIES)
def test_agent_as_tool(side, url):
    desk = Desk(side, url)
    clerk = Agent("clerk", tools=[desk.book]).as_tool("clerk", "Books trips.")
    return desk.asking(
        Agent("desk", tools=[clerk]), call("clerk", input=script(BOOK, failing(429)))
    )


@agrees(ignoring=RETRIES)
def test_subagent_in_async_tool(side, url):
    desk = Desk(side, url)

    @function_tool
    async def clerk(task: str) -> str:
        return (await desk.run(Agent("clerk", tools=[desk.book]), task)).final_output

    return desk.asking(Agent("desk", tools=[clerk]), call("clerk", task=script(BOOK, failing(429))))


@reports("repeated", "as_tool")
def test_subagent_in_step(side, url):
    desk = Desk(side, url)

    @function_tool  # reported
    @step
    async def clerk(task: str) -> str:
        return (await desk.run(Agent("clerk", tools=[desk.book]), task)).final_output

    task = script(BOOK, failing(429, 429, 429))  # the client retries twice
    return desk.asking(Agent("desk", tools=[clerk]), call("clerk", task=task))


@agrees
def test_parallel_agents_and_a_judge(side, url):
    desk, agent = Desk(side, url), Agent("writer")

    async def main(name):
        drafts = await asyncio.gather(*(desk.run(agent, script(f"{name} {n}")) for n in (1, 2)))
        return (await desk.run(agent, script(str([d.final_output for d in drafts])))).final_output

    return main


@agrees
def test_input_guardrail_with_its_own_agent(side, url):
    desk = Desk(side, url)

    @agents.input_guardrail(run_in_parallel=False)
    async def check(ctx, agent, prompt):
        verdict = await desk.run(Agent("guard"), prompt)
        return GuardrailFunctionOutput(None, verdict.final_output == "bob")

    agent = Agent("desk", input_guardrails=[check])
    return desk.asking(agent, "NAME", catch=agents.InputGuardrailTripwireTriggered)


@agrees
def test_output_guardrail(side, url):
    @agents.output_guardrail
    async def check(ctx, agent, output):
        return GuardrailFunctionOutput(None, output == "bob")

    agent = Agent("desk", output_guardrails=[check])
    return Desk(side, url).asking(agent, "NAME", catch=agents.OutputGuardrailTripwireTriggered)


@agrees
def test_hooks_that_call_steps(side, url):
    @step
    async def audit(name: str, tokens: int) -> None:
        side.effect(name, tokens)

    class Hooks(agents.RunHooks):
        async def on_llm_end(self, context, agent, response):
            await audit(context.context.name, response.usage.total_tokens)

    return Desk(side, url).asking(Agent("desk"), "NAME", hooks=Hooks())


@agrees
def test_approval(side, url):
    desk = Desk(side, url)
    desk.book.needs_approval = True
    agent = Agent("desk", tools=[desk.book])

    async def main(name):
        result = await desk.run(agent, script(call("book", trip=name)))
        state = await agents.RunState.from_string(agent, result.to_state().to_string())
        (state.approve if name == "ada" else state.reject)(*state.get_interruptions())
        return (await desk.run(agent, state)).final_output

    return main


@agrees
def test_session(side, url):
    desk = Desk(side, url)

    async def main(name):
        session = StateSession([])
        for text in ("Hello", name):
            await desk.run(Agent("desk"), script(text), session=session)
        return await session.get_items()

    return main


@reports("StateSession")
def test_sqlite_session(side, url, request):
    desk, session = Desk(side, url), agents.SQLiteSession("chat")
    request.addfinalizer(session.close)

    async def main(name):
        await Runner.run(Agent("desk"), name, session=session, run_config=desk.config)  # reported

    return main


@agrees
def test_conversation_on_the_server(side, url):
    desk, agent = Desk(side, url), Agent("desk")

    async def main(name):
        first = await desk.run(agent, script("Hello"))
        second = await desk.run(agent, script(name), previous_response_id=first.last_response_id)
        return second.final_output

    return main


def make_basket():
    command = {"command": sys.executable, "args": ["-IS", mcp_basket.__file__]}
    return MCPServerStdio(command, name="basket", client_session_timeout_seconds=60)


def shopping(side, url, durable_server, *turns):
    desk = Desk(side, url)

    async def main(name):
        server = side.pick(make_basket(), durable_server)
        await server.connect()
        try:
            return await desk.asking(Agent("desk", mcp_servers=[server]), *turns)(name)
        finally:
            await server.cleanup()

    return main


@agrees
def test_mcp_tool(side, url):
    return shopping(side, url, DurableMCPServer(make_basket), call("add", item="NAME"))


@pytest.mark.long
@reports("reconnected", "outside the session")
def test_stateful_mcp_server(side, url):
    server = DurableMCPServer(make_basket)  # reported
    return shopping(side, url, server, call("add", item="tea"), call("add", item="milk"))
