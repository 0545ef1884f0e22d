"""An assistant that remembers the conversation and asks for approval before issuing a refund.

    pip install '.[server,pydantic-ai]'
    perdure dev examples/python/chat.py
    curl localhost:8080/Chat/ada/say --json '"Please refund order-7, the tea was stale"'

Approve the refund with the id that it prints. This works even if you restart everything first:

    curl localhost:8080/perdure/awakeables/sign_1.../resolve --json true

By default, ``rehearse`` simulates the model, so you don't need an API key. To use a real model,
install ``pydantic-ai-slim[openai]`` and set ``MODEL=openai:gpt-6.1-sol`` and ``OPENAI_API_KEY``.
"""

import os
import re

from pydantic_ai import Agent
from pydantic_ai.messages import (
    ModelMessage,
    ModelResponse,
    TextPart,
    ToolCallPart,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import AgentInfo, FunctionModel

from perdure import Object, awakeable, handler, state, step
from perdure.ai.pydantic_ai import Durable


def rehearse(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """Returns scripted responses, so that the example runs without an API key."""
    last = messages[-1].parts[-1]
    if isinstance(last, ToolReturnPart):
        return ModelResponse(parts=[TextPart(f"Your refund is {last.content}.")])
    order = re.search(r"order-\d+", str(getattr(last, "content", "")))
    if order:
        return ModelResponse(parts=[ToolCallPart("refund", {"order": order[0], "cents": 990})])
    said = sum(isinstance(part, UserPromptPart) for each in messages for part in each.parts)
    return ModelResponse(parts=[TextPart(f"Hello! That was message {said}.")])


agent = Agent(
    os.environ.get("MODEL") or FunctionModel(rehearse),
    name="assistant",
    instructions="You help the customers of a tea shop. You can refund orders.",
    capabilities=[Durable()],
)


@step
async def ask_a_person(order: str, cents: int, answer: str) -> None:
    """A real application would notify the approvers here."""
    print(f"refund {cents} cents for {order}? {answer}", flush=True)


@step
async def pay_back(order: str, cents: int) -> None:
    print(f"{cents} cents paid back for {order}", flush=True)


@agent.tool_plain
async def refund(order: str, cents: int) -> str:
    """Issues a refund if a person approves it."""
    answer = awakeable(bool)
    await ask_a_person(order, cents, answer.id)
    if not await answer:  # this can take days
        return "refused"
    await pay_back(order, cents)
    return "paid"


class Chat(Object):
    """A conversation with one customer."""

    history = state(factory=list[ModelMessage])

    @handler
    async def say(self, text: str) -> str:
        answer = await agent.run(text, message_history=self.history)
        self.history = answer.all_messages()
        return answer.output
