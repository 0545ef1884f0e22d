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

from perdure.ai import requirements as _requirements

with _requirements.importing(_requirements.GOOGLE_ADK):
    from google.adk.agents.invocation_context import LlmCallsLimitExceededError
    from google.adk.events import Event
    from google.adk.models import BaseLlm, LLMRegistry, LlmRequest, LlmResponse
    from google.adk.runners import Runner
    from pydantic_core import to_json

    from perdure.ai.google_memory import check_sessions
    from perdure.ai.google_providers import agent_run
    from perdure.ai.google_sessions import StateSessions
    from perdure.ai.google_tools import report_subagent, run_location

from perdure.ai.event_packing import pack_events, unpack_events
from perdure.ai.model_requests import request_model
from perdure.ai.refusals import is_final_code, is_refused
from perdure.sdk import errors
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.source_location import find_user_code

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
        self._retry = retry
        self._on_response = on_response
        self._chosen = chosen

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:
        """The wrapped model's class, because ADK uses ``isinstance`` to decide what to send."""
        return type(vars(self).get("_chosen", self))

    @property
    def use_interactions_api(self) -> bool:
        return getattr(self._chosen, "use_interactions_api", False)

    @property
    def capabilities(self) -> Any:
        return self._chosen.capabilities

    def _supports_dynamic_instruction_routing(self) -> Any:
        return self._chosen._supports_dynamic_instruction_routing()

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse, None]:
        if not is_in_handler():
            report_subagent()
            async for response in self._chosen.generate_content_async(llm_request, stream):
                yield response
            return

        async def ask() -> Any:
            *earlier, last = await self._collect(llm_request, stream)
            return last | {"earlier": pack_events(earlier)} if earlier else last

        # Refusals keep their class too, for ``on_model_error_callback``.
        last = await request_model(f"model {self.model}", self._retry, ask, is_delivered=is_refused)
        earlier = unpack_events(last.pop("earlier")) if "earlier" in last else []
        for recorded in (*earlier, last):
            # Validate as JSON, because pydantic decodes base64 `bytes` fields only in that mode.
            yield LlmResponse.model_validate_json(to_json(recorded))

    async def _collect(self, request: LlmRequest, stream: bool) -> list[Any]:
        """Makes a request, and serializes the responses that ADK expects to receive."""
        responses, whole = [], None
        is_streamed = stream or self._on_response is not None
        async for response in self._chosen.generate_content_async(request, is_streamed):
            if self._on_response is not None:
                await self._on_response(response)
            if not response.partial:
                whole = response
            if stream or not response.partial:
                responses.append(response.model_dump(mode="json", exclude_none=True))
        if whole is None:
            raise ConnectionError("the stream ended before the response was complete")
        if _is_outage(whole):
            raise ConnectionError(f"{whole.error_code}: {whole.error_message}")
        return responses


class DurableRunner(Runner):  # type: ignore[misc]
    """An ADK ``Runner`` for use in handlers. It gives events deterministic IDs and timestamps.

        runner = DurableRunner(agent=agent, app_name="shop", session_service=sessions)

    It takes the same arguments as ``Runner``.
    """

    async def run_async(self, **options: Any) -> AsyncGenerator[Event, None]:
        if is_in_handler():
            run_location.set(find_user_code())
            check_sessions(self.session_service, run_location.get())
        with agent_run():
            async for event in super().run_async(**options):
                yield event


def _is_outage(response: LlmResponse) -> bool:
    """Recognizes a transient error in a stream, which ADK returns instead of raising it."""
    code = response.error_code
    # ADK also uses this field for the finish reason of a delivered response.
    if not code or code == response.finish_reason or response.content:
        return False
    return not is_final_code(code)
