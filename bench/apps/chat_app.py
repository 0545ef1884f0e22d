"""The manual's chat with a scripted model, and the same chat with pydantic-ai alone."""

import time

from pydantic_ai import Agent, ModelMessage, ModelRequest, ModelResponse, TextPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from pydantic_ai.usage import RequestUsage

from perdure import Object, Service, handler, state, step
from perdure.ai.pydantic_ai import Durable

_QUESTION = "Where is my order? " * 3
_ANSWER = "It is on its way. " * 10


def make_response() -> ModelResponse:
    # Without a usage, the scripted model would estimate one by splitting the history into words.
    return ModelResponse([TextPart(_ANSWER)], usage=RequestUsage(input_tokens=9, output_tokens=9))


def make_history(turns: int) -> list[ModelMessage]:
    history: list[ModelMessage] = []
    for _ in range(turns):
        history += ModelRequest.user_text_prompt(_QUESTION), make_response()
    return history


async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    return make_response()


agent = Agent(FunctionModel(respond), name="assistant", capabilities=[Durable()])
bare_agent = Agent(FunctionModel(respond), name="bare")
other = Service("Other")


class Chat(Object):
    history = state(factory=list[ModelMessage])

    @handler
    async def fill(self, turns: int) -> None:
        self.history = make_history(turns)

    @handler
    async def say(self) -> str:
        answer = await agent.run(_QUESTION, message_history=self.history)
        self.history = answer.all_messages()
        return answer.output


@step
async def time_bare_chat(turns: int, count: int) -> float:
    history = make_history(turns)
    started = time.process_time()
    for _ in range(count):
        history = (await bare_agent.run(_QUESTION, message_history=history)).all_messages()
    return time.process_time() - started


@other.handler
async def bare(turns: int, count: int) -> float:
    """Returns the CPU seconds for ``count`` more turns of a chat that is kept in memory."""
    return await time_bare_chat(turns, count)


@other.handler
async def ping(number: int) -> int:
    return number
