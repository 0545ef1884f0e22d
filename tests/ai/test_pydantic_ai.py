"""Agents of pydantic-ai in handlers. The fixture replays them each time that they have waited."""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator
from datetime import datetime, timedelta
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel
from pydantic_ai import Agent, ModelRetry, RunContext
from pydantic_ai.capabilities import (
    HandleDeferredToolCalls,
    Instrumentation,
    ModelFallback,
    ResolveModelId,
)
from pydantic_ai.exceptions import ModelHTTPError, ModelRateLimitError, ModelRequestRejectedError
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelMessage,
    ModelResponse,
    PartDeltaEvent,
    TextPart,
    ToolCallPart,
)
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import AgentInfo, FunctionModel
from pydantic_ai.models.instrumented import InstrumentationSettings
from pydantic_ai.models.test import TestModel
from pydantic_ai.tools import DeferredToolRequests
from tests.ai.scripted_model import CITIES, Script

from perdure import Object, Retry, Service, TerminalError, awakeable, handler, state, step
from perdure.ai.pydantic_ai import Durable
from perdure.testing import Durable as Engine
from perdure.testing import Stuck


class Weather(BaseModel):
    degrees: int


def make_agent(script: Script, **options: Any) -> Agent[None, str]:
    return Agent(FunctionModel(script.respond), name="helper", capabilities=[Durable(**options)])


def serve(agent: Agent[None, str]) -> Any:
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> str:
        return (await agent.run(question)).output

    return ask


def test_parallel_tools_and_requests_run_once(durable: Engine) -> None:
    script = Script(*(ToolCallPart("weather", {"city": city}) for city in CITIES))
    agent = make_agent(script)
    asked = list[str]()

    @agent.tool_plain
    def weather(city: str) -> str:
        asked.append(city)
        return f"{city} 20"

    run = durable.run(serve(agent), "How warm is it?")
    assert run.result == "Rome 20, Oslo 20, Lima 20"
    assert (sorted(asked), script.requests) == (sorted(CITIES), 2)
    model = "step helper model"
    assert run.journal == ["step now", model, *["step weather"] * 3, model]


def test_tool_can_run_at_most_once(durable: Engine) -> None:
    agent = make_agent(Script(ToolCallPart("post", {})))

    @agent.tool_plain
    @step(at_most_once=True)
    async def post() -> str:
        raise TimeoutError

    with pytest.raises(TerminalError, match="outcome of step post is unknown"):
        _ = durable.run(serve(agent), "Announce it").result


def test_tool_waits_for_an_approval(durable: Engine) -> None:
    agent = make_agent(Script(ToolCallPart("refund", {"cents": 990})))
    sent = list[str]()

    @step
    def ask_a_person(cents: int, answer_id: str) -> None:
        sent.append(answer_id)

    @agent.tool_plain
    async def refund(cents: int) -> str:
        answer = awakeable(bool)
        await ask_a_person(cents, answer.id)
        return f"{cents} paid" if await answer else "refused"

    run = durable.run(serve(agent), "I want my money back")
    assert not run.has_ended and len(sent) == 1
    durable.resolve(sent[0], True)
    assert run.result == "990 paid"


@pytest.mark.parametrize("is_answered", [True, False])
def test_token_of_a_deferred_call_is_an_awakeable(durable: Engine, is_answered: bool) -> None:
    tokens = list[str]()

    def hand_over(ctx: RunContext[None], calls: DeferredToolRequests, token: str) -> None:
        tokens.append(token)

    approval = HandleDeferredToolCalls[None](hand_over, timeout=timedelta(days=2))
    script = Script(ToolCallPart("refund", {}, tool_call_id="call"))
    agent = Agent(FunctionModel(script.respond), name="helper", capabilities=[approval, Durable()])

    @agent.tool_plain(requires_approval=True)
    def refund() -> str:
        return "paid"

    run = durable.start(serve(agent), "I want my money back")
    durable.advance(days=1)
    assert not run.has_ended
    if is_answered:
        durable.resolve(tokens[0], {"approvals": {"call": True}})
        assert run.result == "paid"
    else:
        durable.advance(days=2)
        assert "no answer within 2 days" in run.result


def test_tool_that_is_a_step_can_ask_the_model_again(durable: Engine) -> None:
    agent = make_agent(Script(ToolCallPart("find", {"name": "ada"})))

    @agent.tool_plain
    @step(name="find a customer")
    async def find(name: str) -> str:
        raise ModelRetry(f"several are called {name}")

    run = durable.run(serve(agent), "Who is ada?")
    assert run.result == "several are called ada"
    assert run.journal[2] == "step find a customer"


class Chat(Object, elsewhere=True):
    history = state(factory=list[ModelMessage])

    @handler
    async def say(self, text: str) -> str:
        answer = await chatting.run(text, message_history=self.history)
        self.history = answer.all_messages()
        return answer.output


chatting = make_agent(Script())


def test_history_belongs_to_an_object(durable: Engine) -> None:
    assert durable.run(Chat("ada").say, "Hello").result == "message 1"
    assert durable.run(Chat("ada").say, "Hello again").result == "message 3"
    assert durable.run(Chat("bob").say, "Hello").result == "message 1"


def test_tokens_arrive_in_the_step(durable: Engine) -> None:
    async def stream(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str]:
        yield "It is "
        yield "warm"

    tokens = list[str]()

    async def show(ctx: RunContext[None], events: AsyncIterable[AgentStreamEvent]) -> None:
        async for event in events:
            if isinstance(event, PartDeltaEvent):
                tokens.append(getattr(event.delta, "content_delta", ""))

    model = FunctionModel(stream_function=stream)
    agent = Agent(model, name="helper", capabilities=[Durable(event_stream_handler=show)])
    assert durable.run(serve(agent), "How warm is it?").result == "It is warm"
    assert "".join(tokens) in ("warm", "It is warm")


def test_provider_says_when_to_try_again(durable: Engine) -> None:
    busy = ModelHTTPError.for_category(
        ModelRateLimitError, status_code=429, model_name="m", headers={"Retry-After": "7200"}
    )
    script = Script(fails=(busy,))
    began = durable.now
    assert durable.run(serve(make_agent(script)), "Hello").result == "message 1"
    assert script.requests == 2
    assert timedelta(hours=2) <= durable.now - began < timedelta(hours=3)


def test_refused_request_ends_the_handler(durable: Engine) -> None:
    refused = ModelHTTPError.for_category(
        ModelRequestRejectedError, status_code=400, model_name="m", body="too long"
    )
    script = Script(fails=(refused,))
    with pytest.raises(TerminalError, match=r"ModelRequestRejectedError: .* too long"):
        _ = durable.run(serve(make_agent(script)), "Hello").result
    assert script.requests == 1


@pytest.mark.parametrize("status", [401, 503])
def test_fallback_model_is_retried_unless_all_models_refuse(durable: Engine, status: int) -> None:
    def fail(messages: list[ModelMessage], _: AgentInfo) -> ModelResponse:
        if statuses:
            raise ModelHTTPError(statuses.pop(), "m")
        return ModelResponse([TextPart("hello")])

    statuses = [status, 400]
    model = FallbackModel(FunctionModel(fail), FunctionModel(fail))
    run = durable.run(serve(Agent(model, name="helper", capabilities=[Durable()])), "Hello")
    if status == 503:
        assert run.result == "hello"
    else:
        with pytest.raises(TerminalError, match="FallbackExceptionGroup"):
            _ = run.result


def test_another_model_takes_over(durable: Engine) -> None:
    script = Script(fails=(ModelHTTPError(503, "m"),))
    agent = Agent(
        FunctionModel(script.respond),
        name="helper",
        capabilities=[
            ModelFallback[None]("other"),
            ResolveModelId[None](lambda ctx, name: TestModel(custom_output_text="from the other")),
            Durable(),
        ],
    )
    assert durable.run(serve(agent), "Hello").result == "from the other"
    assert script.requests == 1


def test_messages_keep_their_times_in_replays(durable: Engine) -> None:
    agent = Agent(TestModel(), name="helper", output_type=Weather, capabilities=[Durable()])

    @agent.tool_plain
    async def wait() -> str:
        await asyncio.sleep(3 * 86_400)
        return "waited"

    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> list[datetime]:
        messages = (await agent.run(question)).all_messages()
        await asyncio.sleep(7 * 86_400)
        times = [message.timestamp for message in messages]
        times += [getattr(message.parts[-1], "timestamp", None) for message in messages]
        return [time for time in times if time]

    began = durable.now
    times = [(time - began).days for time in durable.run(ask, "Hello").result]
    assert times == [0, 0, 3, 3, 3, *(0, 3, 3)]


def test_replays_are_not_traced_again(durable: Engine) -> None:
    script = Script(ToolCallPart("wait", {}))
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    traces = Instrumentation(settings=InstrumentationSettings(tracer_provider=provider))
    agent = Agent(FunctionModel(script.respond), name="helper", capabilities=[traces, Durable()])

    @agent.tool_plain
    async def wait() -> str:
        await asyncio.sleep(86_400)
        await asyncio.sleep(86_400)
        return "waited"

    assert durable.run(serve(agent), "Hello").result == "waited"
    names = [span.name for span in exporter.get_finished_spans()]
    assert len([name for name in names if name.startswith("chat")]) == script.requests == 2


def test_agent_without_await_is_refused(durable: Engine) -> None:
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> str:
        return make_agent(Script()).run_sync(question).output

    with pytest.raises(Stuck, match=r"test_pydantic_ai.py:\d+ in ask waits without `await`"):
        _ = durable.run(ask, "Hello").result


def test_response_can_be_streamed_to_the_handler(durable: Engine) -> None:
    model = TestModel(custom_output_text="It is warm")
    agent = Agent(model, name="helper", capabilities=[Durable()])
    chat = Service("Chat", elsewhere=True)

    @chat.handler
    async def ask(question: str) -> list[str]:
        async with agent.run_stream(question) as answer:
            return [text async for text in answer.stream_text(debounce_by=None)]

    assert durable.run(ask, "How warm is it?").result[-1] == "It is warm"


def test_plain_tool_that_waits_is_explained(durable: Engine) -> None:
    agent = make_agent(Script(ToolCallPart("ask", {})), retry=Retry(tries=1))

    @agent.tool_plain
    def ask() -> str:
        return awakeable(str).id

    with pytest.raises(TerminalError, match="must be `async` and must not use @step"):
        _ = durable.run(serve(agent), "Hello").result


def test_tool_without_step_is_named(durable: Engine) -> None:
    agent = make_agent(Script(ToolCallPart("connect", {})))

    @agent.tool_plain
    async def connect() -> None:
        await asyncio.open_connection("127.0.0.1", 24_000)

    with pytest.raises(Stuck, match=r"test_pydantic_ai.py:\d+ in connect .* @step"):
        _ = durable.run(serve(agent), "Hello").result


def test_agent_works_outside_of_handlers() -> None:
    script = Script(ToolCallPart("weather", {"city": "Rome"}))
    agent = make_agent(script)

    @agent.tool_plain
    @step
    async def weather(city: str) -> str:
        return f"{city} 20"

    assert asyncio.run(agent.run("How warm is it?")).output == "Rome 20"


def test_any_model_can_take_the_place_of_the_agents_own(durable: Engine) -> None:
    agent = Agent(TestModel(custom_output_text="own"), name="helper", capabilities=[Durable()])

    @Service("Override", elsewhere=True).handler
    async def ask(question: str) -> str:
        model = TestModel(custom_output_text="another") if question == "why?" else None
        return (await agent.run(question, model=model)).output

    durable.serve(ask.service)
    assert durable.run(ask, "how?").result == "own"
    another = durable.run(ask, "why?")
    with agent.override(model=TestModel(custom_output_text="a third")):
        third = durable.run(ask, "how?")
        assert (another.result, third.result) == ("another", "a third")
    assert another.journal[-1] == third.journal[-1] == "step helper model.test:test"
