"""Agents of Google's Agent Development Kit in handlers, with a scripted model."""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from typing import Any

import pytest
from google.adk.agents import LlmAgent
from google.adk.events import Event, EventActions
from google.adk.models import BaseLlm, LlmRequest, LlmResponse
from google.adk.platform.time import get_time
from google.adk.platform.uuid import new_uuid
from google.adk.sessions import InMemorySessionService
from google.adk.sessions.base_session_service import GetSessionConfig
from google.adk.tools import ToolContext
from google.genai import errors, types
from tests.sdk import strict_runs

from perdure import Object, TerminalError, awakeable, handler, state, step
from perdure.ai.google_adk import DurableModel, DurableRunner, StateSessions
from perdure.embed.testing.errors import Stuck
from perdure.testing import Durable, Run


class Rules(BaseLlm):
    """Calls both tools if somebody wants money, and then says what they returned."""

    model: str = "rules"

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse, None]:
        if failures:
            if isinstance(failure := failures.pop(), Exception):
                raise failure
            yield failure
            return
        assert new_uuid() != new_uuid() and get_time() > 0  # as models do, in the step
        parts = [part for content in llm_request.contents for part in content.parts or []]
        returned = [part.function_response for part in parts if part.function_response]
        if parts[-1].text and "money" in parts[-1].text:
            calls = [("refund", {"cents": 990}), ("look_up", {"order": "order-7"})]
            answer = [types.Part.from_function_call(name=name, args=args) for name, args in calls]
        else:
            text = ", ".join(str((each.response or {})["result"]) for each in returned)
            answer = [types.Part(text=text or "nothing")]
        yield LlmResponse(content=types.Content(role="model", parts=answer))


failures = list[Exception | LlmResponse]()
questions = list[str]()
looked_up = list[str]()


@pytest.fixture(autouse=True)
def forgotten() -> Iterator[None]:
    yield
    questions.clear()
    looked_up.clear()
    failures.clear()


@step
def ask_a_person(answer_id: str) -> None:
    questions.append(answer_id)


async def refund(cents: int) -> str:
    """Pays money back, if a person agrees."""
    answer = awakeable(bool)
    await ask_a_person(answer.id)
    return f"{cents} paid" if await answer else "refused"


@step
def look_up(order: str) -> str:
    """Finds an order."""
    looked_up.append(order)
    return "tea"


agent = LlmAgent(name="helper", model=DurableModel(Rules()), tools=[refund, look_up])


class Chat(Object, elsewhere=True):
    sessions = state(factory=dict[str, Any])

    @handler
    async def say(self, text: str) -> str:
        runner = DurableRunner(
            agent=agent,
            app_name="shop",
            session_service=StateSessions(self.sessions),
            auto_create_session=True,
        )
        message = types.UserContent(text)
        answer = ""
        async for event in runner.run_async(user_id="ada", session_id="1", new_message=message):
            if event.is_final_response() and event.content and event.content.parts:
                answer = event.content.parts[0].text or ""
        return answer

    @handler
    async def open(self, id: str, values: dict[str, str]) -> dict[str, str]:
        sessions = StateSessions(self.sessions)
        session = await sessions.create_session(app_name="shop", user_id="ada", session_id=id)
        event = Event(author="user", actions=EventActions(state_delta={**values}))
        await sessions.append_event(session, event)
        return dict(session.state)


def test_conversation_is_kept(durable: Durable) -> None:
    run = durable.run(Chat("ada").say, "I want my money back")
    assert not run.has_ended and looked_up == ["order-7"]
    durable.resolve(questions[0], True)
    assert run.result == "990 paid, tea"
    steps = [line for line in run.journal if line.startswith("step")]
    assert sorted(steps) == [
        "step ask_a_person",
        "step look_up",
        *["step model rules"] * 2,
        "step now",
    ]
    assert durable.run(Chat("ada").say, "What happened?").result == "990 paid, tea"
    assert durable.run(Chat("bob").say, "What happened?").result == "nothing"


@pytest.mark.long
def test_any_crash_gives_the_same_answer(durable: Durable) -> None:
    def agree(_: Run[str]) -> None:
        for question in questions:
            durable.resolve(question, True)
        questions.clear()

    for run in durable.crashes(Chat("ada").say, "I want my money back", meanwhile=agree):
        assert run.result == "990 paid, tea"


def test_refused_request_ends_the_handler(durable: Durable) -> None:
    failures.append(errors.ServerError(503, {"error": {"message": "busy"}}))
    run = durable.run(Chat("ada").say, "Hello")
    assert (run.result, run.tries("model rules")) == ("nothing", 2)
    failures.append(errors.ClientError(400, {"error": {"message": "wrong"}}))
    run = durable.run(Chat("ada").say, "Hello")
    with pytest.raises(TerminalError, match="wrong"):
        _ = run.result
    assert run.tries("model rules") == 1


@pytest.mark.parametrize(("code", "tries"), [("resource_exhausted", 2), ("SAFETY", 1)])
def test_temporary_error_in_a_response_is_retried(durable: Durable, code: str, tries: int) -> None:
    failures.append(LlmResponse(error_code=code, error_message="no"))
    assert durable.run(Chat("ada").say, "Hello").tries("model rules") == tries


def test_shared_state_outlives_the_invocation(durable: Durable) -> None:
    assert durable.run(Chat("ada").open, "1", {"user:language": "de", "topic": "tea"}).result
    assert durable.run(Chat("ada").open, "", {}).result == {"user:language": "de"}
    with pytest.raises(TerminalError, match="already exists"):
        _ = durable.run(Chat("ada").open, "1", {}).result


def test_sessions_are_read_in_part() -> None:
    async def read() -> None:
        sessions = StateSessions({})
        names = {"app_name": "shop", "user_id": "ada"}
        session = await sessions.create_session(**names, session_id="1")
        for number in range(3):
            actions = EventActions(state_delta={"number": number, "temp:number": number})
            event = Event(author="user", timestamp=number, actions=actions)
            await sessions.append_event(session, event)
        for config, expected in (
            (GetSessionConfig(num_recent_events=0), []),
            (GetSessionConfig(num_recent_events=2), [1, 2]),
            (GetSessionConfig(num_recent_events=5), [0, 1, 2]),
            (GetSessionConfig(after_timestamp=2), [2]),
        ):
            found = await sessions.get_session(**names, session_id="1", config=config)
            assert found is not None
            assert [event.timestamp for event in found.events] == expected
            assert found.state == {"number": 2}
        assert [each.id for each in (await sessions.list_sessions(**names)).sessions] == ["1"]
        await sessions.delete_session(**names, session_id="1")
        assert await sessions.get_session(**names, session_id="1") is None

    asyncio.run(read())


def ask_with_sessions(make_sessions, *tools):
    agent = LlmAgent(name="clerk", model=DurableModel(Rules()), tools=[*tools])

    async def ask() -> int:
        options = {"session_service": make_sessions(), "auto_create_session": True}
        runner = DurableRunner(agent=agent, app_name="shop", **options)
        message = types.UserContent("money" if tools else "hello")
        events = runner.run_async(user_id="ada", session_id="1", new_message=message)
        return len([each async for each in events])

    return strict_runs.run(ask)


def test_sessions_in_memory_must_belong_to_the_handler() -> None:
    assert ask_with_sessions(InMemorySessionService) == 1
    shared = InMemorySessionService()
    with pytest.raises(Stuck, match=r"outlives the handler.*PY0004"):
        ask_with_sessions(lambda: shared)


def test_step_that_writes_session_state_pauses() -> None:
    @step
    def refund(cents: int, tool_context: ToolContext) -> None:
        tool_context.state["cents"] = cents

    def look_up(order: str) -> None: ...

    with pytest.raises(Stuck, match=r"modified \w+\.state.* during refund.*PY0006"):
        ask_with_sessions(InMemorySessionService, refund, look_up)
