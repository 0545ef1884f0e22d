"""A Pydantic AI model that follows a script instead of calling a provider."""

from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import AgentInfo

CITIES = ("Rome", "Oslo", "Lima")


class Script:
    """A model that calls tools first, and then says what they returned."""

    def __init__(self, *calls: ToolCallPart, fails: tuple[Exception, ...] = ()) -> None:
        self.requests = 0
        self._calls = calls
        self._fails = iter(fails)

    def respond(self, messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        self.requests += 1
        if (failure := next(self._fails, None)) is not None:
            raise failure
        returned = [part for part in messages[-1].parts if isinstance(part, ToolReturnPart)]
        if self._calls and not returned:
            return ModelResponse(parts=list(self._calls))
        text = ", ".join(str(part.content) for part in returned)
        return ModelResponse(parts=[TextPart(text or f"message {len(messages)}")])
