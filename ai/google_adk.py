"""Durable agents with Google's Agent Development Kit (ADK).

    agent = LlmAgent(name="helper", model=DurableModel("gemini-3.5-flash"), tools=[refund])
    sessions = StateSessions(self.sessions)  # stored in an object's state
    runner = DurableRunner(agent=agent, app_name="shop", session_service=sessions)

In a handler, each model request is a step. Everything else runs in the handler and is replayed, so
decorate tools that have side effects with ``@step``. Other tools can wait for awakeables and call
handlers.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any

try:
    from google.adk.agents.invocation_context import LlmCallsLimitExceededError
    from google.adk.events import Event
    from google.adk.models import BaseLlm, LLMRegistry, LlmRequest, LlmResponse
    from google.adk.runners import Runner
    from pydantic_core import to_json

    from perdure.ai.google_providers import agent_run
    from perdure.ai.google_sessions import StateSessions
except ImportError as failure:
    raise ImportError(
        "perdure.ai.google_adk needs google-adk 2.17 or newer: pip install 'perdure[google-adk]'"
    ) from failure

from perdure.ai.model_requests import request_model
from perdure.ai.refusals import is_final_code
from perdure.sdk import errors
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler

__all__ = ["DurableModel", "DurableRunner", "OnResponse", "StateSessions"]

errors.results += (LlmCallsLimitExceededError,)

OnResponse = Callable[[LlmResponse], Awaitable[None]]
"""A callback that receives partial responses, such as tokens, as they arrive."""


class DurableModel(BaseLlm):  # type: ignore[misc]  # google-adk is an extra
    """Wraps an ADK model so that each request made from a handler is a step.

        agent = LlmAgent(name="helper", model=DurableModel("gemini-3.5-flash"), tools=[refund])

    Tools run in the handler and are replayed, so decorate those that have side effects with
    ``@step``.

    Args:
        model: The model or its name. Disable the model's own retries.
        retry: The ``Retry`` policy for requests. By default, transient errors are retried forever.
        on_response: An optional async callback that receives partial responses, such as tokens, as
            they arrive.
    """

    def __init__(
        self,
        model: BaseLlm | str,
        *,
        retry: Retry = UNTIL_IT_WORKS,
        on_response: OnResponse | None = None,
    ) -> None:
        chosen = LLMRegistry.new_llm(model) if isinstance(model, str) else model
        super().__init__(model=chosen.model)
        self._chosen = chosen
        self._retry = retry
        self._on_response = on_response

    @property
    def capabilities(self) -> Any:
        return self._chosen.capabilities

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse, None]:
        if not is_in_handler():
            async for response in self._chosen.generate_content_async(llm_request, stream):
                yield response
            return

        async def ask() -> Any:
            is_shown, whole = self._on_response is not None, None
            async for response in self._chosen.generate_content_async(llm_request, is_shown):
                if self._on_response is not None:
                    await self._on_response(response)
                if not response.partial:
                    whole = response
            if whole is None:
                raise ConnectionError("the stream ended before the response was complete")
            if whole.error_code and not whole.content and not is_final_code(whole.error_code):
                # ADK returns errors that arrive within a stream instead of raising them.
                raise ConnectionError(f"{whole.error_code}: {whole.error_message}")
            return whole.model_dump(mode="json", exclude_none=True)

        recorded = await request_model(f"model {self.model}", self._retry, ask)
        # Validate as JSON, because pydantic decodes base64 `bytes` fields only in that mode.
        yield LlmResponse.model_validate_json(to_json(recorded))


class DurableRunner(Runner):  # type: ignore[misc]
    """An ADK ``Runner`` for use in handlers. It gives events deterministic IDs and timestamps.

        runner = DurableRunner(agent=agent, app_name="shop", session_service=sessions)

    It takes the same arguments as ``Runner``.
    """

    async def run_async(self, **options: Any) -> AsyncGenerator[Event, None]:
        with agent_run():
            async for event in super().run_async(**options):
                yield event
