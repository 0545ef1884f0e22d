"""Durable agents with the OpenAI Agents SDK.

    config = RunConfig(model_provider=durable_models())
    result = await Runner.run(agent, "Where is my parcel?", run_config=config)

In a handler, each model request is a step. Everything else runs in the handler and is replayed, so
put ``@step`` below ``@function_tool`` on tools that have side effects. Other tools can wait for
awakeables and call handlers.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from perdure.ai import requirements as _requirements

with _requirements.importing(_requirements.OPENAI_AGENTS):
    from agents import Model, ModelProvider, ModelResponse, ModelSettings, MultiProvider
    from agents.exceptions import (
        InputGuardrailTripwireTriggered,
        MaxTurnsExceeded,
        ModelBehaviorError,
        ModelRefusalError,
        OutputGuardrailTripwireTriggered,
        ToolInputGuardrailTripwireTriggered,
        ToolOutputGuardrailTripwireTriggered,
    )
    from agents.items import TResponseInputItem, TResponseStreamEvent
    from agents.memory import SessionABC
    from agents.models._retry_runtime import provider_managed_retries_disabled
    from agents.retry import ModelRetryAdvice, ModelRetryAdviceRequest
    from openai.types.responses import ResponseCompletedEvent, ResponseIncompleteEvent

    from perdure.ai import openai_patches as _patches
    from perdure.ai import openai_records as _records

from perdure.ai.model_requests import request_model
from perdure.ai.refusals import is_bad_response, is_final_code
from perdure.sdk import errors
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt

_patches.install()
errors.results += (
    InputGuardrailTripwireTriggered,
    MaxTurnsExceeded,
    ModelBehaviorError,
    ModelRefusalError,
    OutputGuardrailTripwireTriggered,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)

OnEvent = Callable[[TResponseStreamEvent], Awaitable[None]]
"""A callback that receives a response's events, such as tokens, as they arrive."""

_ERROR_CODE = re.compile(r"\bcode(?:=|': )'?(?!None\b)([\w-]+)")
# Parts of the ``ModelBehaviorError`` messages that mean that the provider failed to respond.
_NO_RESPONSE = re.compile(r"has no choices|ended before|`(response\.)?(failed|error)`")


def durable_models(
    provider: ModelProvider | None = None,
    *,
    retry: Retry = UNTIL_IT_WORKS,
    on_event: OnEvent | None = None,
) -> ModelProvider:
    """Returns a model provider that runs each request made from a handler as a step.

        config = RunConfig(model_provider=durable_models())
        result = await Runner.run(agent, "Where is my parcel?", run_config=config)

    Tools run in the handler and are replayed, so put ``@step`` below ``@function_tool`` on those
    that have side effects.

    Args:
        provider: The provider to wrap. Defaults to the Agents SDK's ``MultiProvider``.
        retry: The ``Retry`` policy for requests, which replaces the SDK's own retries. By default,
            transient errors are retried forever.
        on_event: An optional async callback that receives the tokens of ``Runner.run_streamed`` as
            they arrive. The runner's own events only arrive once a response is complete.
    """
    return _DurableModels(provider or MultiProvider(), retry, on_event)


class _DurableModels(ModelProvider):
    def __init__(self, provider: ModelProvider, retry: Retry, on_event: OnEvent | None) -> None:
        self._provider = provider
        self._retry = retry
        self._on_event = on_event

    def get_model(self, model_name: str | None) -> Model:
        model = self._provider.get_model(model_name)
        return DurableModel(model, retry=self._retry, on_event=self._on_event, name=model_name)


class DurableModel(Model):
    """Wraps a model so that each request made from a handler is a step.

    Use it for agents that are given a model object rather than a name. For ``retry`` and
    ``on_event``, see ``durable_models``.

    Args:
        model: The model to wrap.
        name: An optional name for journals, where the step appears as ``model <name>``.
    """

    def __init__(
        self,
        model: Model,
        *,
        retry: Retry = UNTIL_IT_WORKS,
        on_event: OnEvent | None = None,
        name: str | None = None,
    ) -> None:
        self._model = model
        self._retry = retry
        self._on_event = on_event
        self._name = f"model {name}" if name else "model"

    def get_default_model_settings(self) -> ModelSettings | None:
        """Returns the wrapped model's default settings."""
        return self._model.get_default_model_settings()

    def get_retry_advice(self, request: ModelRetryAdviceRequest) -> ModelRetryAdvice | None:
        return self._model.get_retry_advice(request)

    async def close(self) -> None:
        await self._model.close()

    def _get_request_settings(self, *args: Any, **kwargs: Any) -> ModelSettings:
        return self._model._get_request_settings(*args, **kwargs)

    def _supports_default_prompt_cache_key(self) -> bool:
        supports = getattr(self._model, "_supports_default_prompt_cache_key", None)
        return supports is not None and bool(supports())

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        if not is_in_handler():
            return await self._model.get_response(*args, **kwargs)

        async def ask() -> Any:
            return _records.dump_response(await self._model.get_response(*args, **kwargs))

        return _records.load_response(await self._request(ask))

    async def stream_response(
        self, *args: Any, **kwargs: Any
    ) -> AsyncIterator[TResponseStreamEvent]:
        if not is_in_handler():
            async for event in self._model.stream_response(*args, **kwargs):
                yield event
            return

        async def ask() -> Any:
            earlier = list[dict[str, Any]]()
            async for event in self._model.stream_response(*args, **kwargs):
                if self._on_event is not None:
                    await self._on_event(event)
                if isinstance(event, ResponseCompletedEvent | ResponseIncompleteEvent):
                    return _records.dump_stream(earlier, event)
                earlier.append(_records.dump_event(event))
            raise ConnectionError("the stream ended before the response was complete")

        for event in _records.load_stream(await self._request(ask)):
            yield event

    async def _request(self, ask: Callable[[], Awaitable[Any]]) -> Any:
        async def ask_once() -> Any:
            with provider_managed_retries_disabled(True):
                return await ask()

        _check_tools()
        return await request_model(self._name, self._retry, ask_once, is_delivered=_is_delivered)


def _is_delivered(error: BaseException) -> bool:
    """Returns whether an error describes the provider's response, rather than an outage."""
    if not isinstance(error, ModelBehaviorError):
        return isinstance(error, ModelRefusalError) or is_bad_response(error)
    if "response.incomplete" not in error.message and (code := _ERROR_CODE.search(error.message)):
        return is_final_code(code[1])
    return not _NO_RESPONSE.search(error.message)


def _check_tools() -> None:
    """Re-raises the error if a tool tried to use a file, the network or a thread outside a step.

    The Agents SDK catches this error, and would otherwise pass it to the model.
    """
    refusal = running_handler_attempt().loop.refusal
    if refusal is not None:
        raise refusal


class StateSession(SessionABC):
    """An Agents SDK session that stores the conversation in an object's state.

        result = await Runner.run(agent, text, session=StateSession(self.items))

    Args:
        items: The value of a field declared as ``state(factory=list[dict[str, Any]])``.
    """

    def __init__(self, items: list[Any]) -> None:
        self.session_id = _patches.STATE_SESSION_ID
        self._items = items

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        if limit is None:
            return list(self._items)
        return self._items[-limit:] if limit else []

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        self._items.extend(items)

    async def pop_item(self) -> TResponseInputItem | None:
        return self._items.pop() if self._items else None

    async def clear_session(self) -> None:
        self._items.clear()
