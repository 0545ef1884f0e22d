"""Agents of LangChain's ``create_agent`` in handlers, and their conversations in objects."""

from collections.abc import Iterator
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain.agents.structured_output import ProviderStrategy
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AnyMessage, BaseMessage, HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic import BaseModel

from perdure import Object, Service, TerminalError, awakeable, handler, state, step
from perdure.ai.langgraph import DurableModel, to_state
from perdure.testing import Durable, Run

REFUND = {"name": "refund", "args": {"cents": 990}, "id": "1"}
LOOK_UP = {"name": "look_up", "args": {"order": "order-7"}, "id": "2"}


class Rules(BaseChatModel):
    """Calls both tools if somebody wants money, and then says what they returned."""

    @property
    def _llm_type(self) -> str:
        return "rules"

    def bind_tools(self, tools: Any, **kwargs: Any) -> Any:
        return self.bind(tools=[tool.name for tool in tools])

    def _generate(self, messages: list[BaseMessage], *_: Any, **kwargs: Any) -> ChatResult:
        returned = [str(each.content) for each in messages if isinstance(each, ToolMessage)]
        if "Weather" in kwargs["tools"]:
            call = {"name": "Weather", "args": {"degrees": 20}, "id": "1"}
            answer = AIMessage("", tool_calls=[call])
        elif isinstance(messages[-1], HumanMessage) and "money" in messages[-1].content:
            answer = AIMessage("", tool_calls=[REFUND, LOOK_UP])
        else:
            answer = AIMessage(", ".join(returned))
        return ChatResult(generations=[ChatGeneration(message=answer)])


questions = list[str]()
looked_up = list[str]()


@pytest.fixture(autouse=True)
def forgotten() -> Iterator[None]:
    yield
    questions.clear()
    looked_up.clear()


@step
def ask_a_person(answer_id: str) -> None:
    questions.append(answer_id)


async def refund(cents: int) -> str:
    """Pays money back, if a person agrees."""
    answer = awakeable(bool)
    await ask_a_person(answer.id)
    return f"{cents} paid" if await answer else "refused"


def look_up(order: str) -> str:
    """Finds an order."""
    looked_up.append(order)
    return "tea"


agent = create_agent(DurableModel(model=Rules()), [refund, look_up], system_prompt="Be kind.")


class Chat(Object, elsewhere=True):
    messages = state(factory=list[AnyMessage])

    @handler
    async def say(self, text: str) -> str:
        found = await agent.ainvoke({"messages": [*self.messages, HumanMessage(text)]})
        self.messages = to_state(found["messages"])
        return str(found["messages"][-1].content)


def test_conversation_is_kept(durable: Durable) -> None:
    run = durable.run(Chat("ada").say, "I want my money back")
    assert not run.has_ended and looked_up == ["order-7"]
    durable.resolve(questions[0], True)
    assert run.result == "990 paid, tea"
    steps = [line for line in run.journal if line.startswith("step")]
    assert sorted(steps) == ["step ask_a_person", "step look_up", *["step model"] * 2]
    assert durable.run(Chat("ada").say, "What happened?").result == "990 paid, tea"
    assert durable.run(Chat("bob").say, "What happened?").result == ""


def test_any_crash_gives_the_same_answer(durable: Durable) -> None:
    def agree(_: Run[str]) -> None:
        for question in questions:
            durable.resolve(question, True)
        questions.clear()

    for run in durable.crashes(Chat("ada").say, "I want my money back", meanwhile=agree):
        assert run.result == "990 paid, tea"


def test_events_reach_the_handler(durable: Durable) -> None:
    service = Service("Events", elsewhere=True)

    @service.handler
    async def listen(text: str) -> list[str]:
        events = agent.astream_events({"messages": [HumanMessage(text)]}, version="v2")
        return [event["event"] async for event in events]

    assert "on_chat_model_end" in durable.run(listen, "Hello").result


class Weather(BaseModel):
    degrees: int


def test_answer_with_a_type(durable: Durable) -> None:
    forecaster = create_agent(DurableModel(model=Rules()), response_format=Weather)
    weather = Service("Weather", elsewhere=True)

    @weather.handler
    async def forecast(city: str) -> Weather:
        found = await forecaster.ainvoke({"messages": [HumanMessage(city)]})
        answer: Weather = found["structured_response"]
        return answer

    assert durable.run(forecast, "Rome").result == Weather(degrees=20)


def test_unparsable_answer_is_terminal(durable: Durable) -> None:
    forecaster = create_agent(
        DurableModel(model=Rules()), response_format=ProviderStrategy(Weather)
    )
    weather = Service("Weather", elsewhere=True)

    @weather.handler
    async def forecast(city: str) -> None:
        await forecaster.ainvoke({"messages": [HumanMessage(city)]})

    with pytest.raises(TerminalError, match="StructuredOutputValidationError"):
        _ = durable.run(forecast, "Rome").result


def test_middleware_asks_a_person(durable: Durable) -> None:
    """Middleware is traced, for which LangSmith wants threads."""
    asked, paid = list[str](), list[int]()

    @step
    def ask(action: Any, answer_id: str) -> None:
        assert action["name"] == "refund"
        asked.append(answer_id)

    def refund(cents: int) -> str:
        """Pays money back."""
        paid.append(cents)
        return f"{cents} paid"

    middleware = [HumanInTheLoopMiddleware({"refund": True}), ToolRetryMiddleware(initial_delay=60)]
    careful = create_agent(
        DurableModel(model=Rules()),
        [refund, look_up],
        middleware=middleware,
        checkpointer=InMemorySaver(),
    )
    chat = Service("CarefulChat", elsewhere=True)

    @chat.handler
    async def say(text: str) -> str:
        thread: Any = {"configurable": {"thread_id": "1"}}
        found = await careful.ainvoke({"messages": [HumanMessage(text)]}, thread)
        (question,) = found["__interrupt__"]
        answer = awakeable(str)
        await ask(question.value["action_requests"][0], answer.id)
        decisions = {question.id: {"decisions": [{"type": await answer}]}}
        found = await careful.ainvoke(Command(resume=decisions), thread)
        return str(found["messages"][-1].content)

    run = durable.run(say, "I want my money back")
    assert not run.has_ended and not paid
    durable.resolve(asked[0], "approve")
    assert run.result == "990 paid, tea" and paid == [990]
