"""The agent and its conversations. See README.md in this folder for how to run it."""

import asyncio
import os
import re
from collections.abc import AsyncIterable, AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal

from pydantic import BaseModel
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import (
    AgentStreamEvent,
    ModelMessage,
    ModelRequest,
    ToolReturnPart,
    UserPromptPart,
)
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel
from pydantic_ai.ui.vercel_ai import VercelAIEventStream
from pydantic_ai.ui.vercel_ai.response_types import ToolApprovalRequestChunk

from perdure import (
    Object,
    Saga,
    TerminalError,
    awakeable,
    handler,
    invocation,
    now,
    running,
    state,
    step,
    stream,
    streams,
)
from perdure.ai.pydantic_ai import Durable

# How to handle a message that arrives during an answer: "queue", "cancel" or "refuse".
SECOND_MESSAGE: Literal["queue", "cancel", "refuse"] = "queue"
WORD_S = 0.1  # the delay between words in ``rehearse``


async def rehearse(
    messages: list[ModelMessage], info: AgentInfo
) -> AsyncIterator[str | dict[int, DeltaToolCall]]:
    """Returns scripted responses, so that the example runs without an API key."""
    last = messages[-1].parts[-1]
    order = re.search(r"order-\d+", str(getattr(last, "content", "")))
    if isinstance(last, ToolReturnPart):
        text = f"Your refund is {last.content}."
    elif order:
        arguments = f'{{"order": "{order[0]}", "cents": 990}}'
        yield {0: DeltaToolCall("refund", arguments, tool_call_id=order[0])}
        return
    else:
        text = "Good tea takes its time. " * 10 + "You can also ask me to refund order-7."
    for word in text.split():
        await asyncio.sleep(WORD_S)
        yield f"{word} "


def as_json(value: BaseModel) -> dict[str, Any]:
    return value.model_dump(mode="json", by_alias=True, exclude_none=True)


async def show(ctx: RunContext[None], events: AsyncIterable[AgentStreamEvent]) -> None:
    """Publishes events for the page. A retried request replaces the earlier attempt's text."""
    page = VercelAIEventStream[None, str](sdk_version=6)
    async with streams.open(piece="answer") as out:
        await out.send({"type": "start", "messageId": ctx.run_id})
        async for event in events:
            async for chunk in page.handle_event(event):
                await out.send(as_json(chunk))


agent = Agent(
    os.environ.get("MODEL") or FunctionModel(stream_function=rehearse),
    name="assistant",
    instructions="You help the customers of a tea shop. You can refund orders.",
    capabilities=[Durable(event_stream_handler=show)],
)


@step
async def pay_back(order: str, cents: int) -> None:
    print(f"{cents} cents paid back for {order}", flush=True)


@agent.tool
async def refund(ctx: RunContext[None], order: str, cents: int) -> str:
    """Issues a refund if a person approves it."""
    answer = awakeable(bool)
    question = ToolApprovalRequestChunk(approval_id=answer.id, tool_call_id=ctx.tool_call_id or "")
    await stream(as_json(question))
    if not await answer:  # this can take days
        return "refused"
    await pay_back(order, cents)
    return "paid"


@dataclass
class Turn:
    """A question and its answer. ``answer`` identifies the answering invocation and its stream."""

    id: str
    answer: str
    messages: list[ModelMessage]
    is_open: bool = True


class Chat(Object):
    """A conversation. Its handlers all return quickly, so the page can read it at any time."""

    turns = state(factory=list[Turn])

    @handler
    async def ask(self, id: str, question: str) -> str:
        """Starts the agent's answer, and returns the answer that is in progress.

        ``id`` is the message's id, which is used to detect duplicates.
        """
        if any(turn.id == id for turn in self.turns):
            return next(turn.answer for turn in self.turns if turn.is_open or turn.id == id)
        unanswered = [turn for turn in self.turns if turn.is_open]
        if unanswered and SECOND_MESSAGE == "refuse":
            raise TerminalError("Please wait for the answer.", code=409)
        if SECOND_MESSAGE == "cancel":
            for turn in unanswered:
                await running(turn.answer).cancel()
                turn.is_open = False
        sent = Answers(self.key).write.send(question)
        prompt = UserPromptPart(question, timestamp=now())
        self.turns.append(Turn(id, await sent.id(), [ModelRequest([prompt])]))
        return next(turn.answer for turn in self.turns if turn.is_open)

    @handler
    async def end(self, answer: str, messages: list[ModelMessage] | None = None) -> None:
        for turn in self.turns:
            if turn.answer == answer and turn.is_open:
                turn.messages, turn.is_open = messages or turn.messages, False

    @handler(shared=True)
    async def read(self) -> list[Turn]:
        return self.turns


class Answers(Object):
    """Generates a conversation's answers, one at a time."""

    @handler
    async def write(self, question: str) -> None:
        chat, this = Chat(self.key), invocation().id
        async with Saga() as saga:
            saga.undo(chat.end, this)  # runs even after a failure
            turns = await chat.read()
            history = [each for turn in turns if not turn.is_open for each in turn.messages]
            answer = await agent.run(question, message_history=history)
        await chat.end(this, answer.new_messages())
