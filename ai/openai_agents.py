"""Durable agents with the OpenAI Agents SDK.

    config = RunConfig(model_provider=durable_models())
    result = await Runner.run(agent, "Where is my parcel?", run_config=config)

In a handler, each model request is a step. Everything else runs in the handler and is replayed, so
put ``@step`` below ``@function_tool`` on tools that have side effects. Other tools can wait for
awakeables and call handlers.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import asdict, replace
from typing import Any

try:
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
    from agents.retry import ModelRetryAdvice, ModelRetryAdviceRequest, ModelRetrySettings
    from openai.types.responses import ResponseCompletedEvent, ResponseIncompleteEvent
    from pydantic import TypeAdapter
except ImportError as failure:
    raise ImportError(
        "perdure.ai.openai_agents needs openai-agents 0.28 or newer: "
        "pip install 'perdure[openai-agents]'"
    ) from failure

from perdure.ai.model_requests import request_model
from perdure.ai.refusals import is_final_code, is_refused
from perdure.sdk import errors
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt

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

_response = TypeAdapter(ModelResponse)
# Serialize items exactly as they were received, because the Agents SDK compares them with earlier
# items and sends them back to the provider.
_AS_RECEIVED: Any = {"mode": "json", "by_alias": True, "exclude_unset": True}
# Newer Agents SDKs attach the model's decision to a stream's last event, outside its fields. The
# decision can reject the response, request another turn, or stop at a checkpoint.
_DECISION = "_agents_control"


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
        """Returns the wrapped model's default settings.

        Inside a handler, the Agents SDK's own retries are disabled.
        """
        settings = self._model.get_default_model_settings()
        if not is_in_handler():
            return settings
        return replace(settings or ModelSettings(), retry=ModelRetrySettings(max_retries=0))

    def get_retry_advice(self, request: ModelRetryAdviceRequest) -> ModelRetryAdvice | None:
        return self._model.get_retry_advice(request)

    async def close(self) -> None:
        await self._model.close()

    def _get_request_settings(self, *args: Any, **kwargs: Any) -> ModelSettings:
        return self._model._get_request_settings(*args, **kwargs)

    async def get_response(self, *args: Any, **kwargs: Any) -> ModelResponse:
        if not is_in_handler():
            return await self._model.get_response(*args, **kwargs)

        _check_tools()

        async def ask() -> Any:
            return _response.dump_python(
                await self._model.get_response(*args, **kwargs), **_AS_RECEIVED
            )

        return _response.validate_python(
            await request_model(self._name, self._retry, ask, _is_final)
        )

    async def stream_response(
        self, *args: Any, **kwargs: Any
    ) -> AsyncIterator[TResponseStreamEvent]:
        if not is_in_handler():
            async for event in self._model.stream_response(*args, **kwargs):
                yield event
            return
        _check_tools()

        async def ask() -> Any:
            async for event in self._model.stream_response(*args, **kwargs):
                if self._on_event is not None:
                    await self._on_event(event)
                if isinstance(event, ResponseCompletedEvent | ResponseIncompleteEvent):
                    return _dump_last_event(event)
            raise ConnectionError("the stream ended before the response was complete")

        yield _load_last_event(await request_model(self._name, self._retry, ask, _is_final))


def _dump_last_event(event: ResponseCompletedEvent | ResponseIncompleteEvent) -> Any:
    decision = vars(event).get(_DECISION)
    return event.model_dump(**_AS_RECEIVED) | {_DECISION: decision and asdict(decision)}


def _load_last_event(recorded: Any) -> TResponseStreamEvent:
    decision = recorded.pop(_DECISION, None)
    is_complete = recorded["type"] == "response.completed"
    event_class = ResponseCompletedEvent if is_complete else ResponseIncompleteEvent
    event = event_class.model_validate(recorded)
    if decision is not None:
        from agents.items import _StreamResponseControl  # not in 0.28

        vars(event)[_DECISION] = _StreamResponseControl(**decision)
    return event


def _is_final(error: Exception) -> bool:
    """Returns whether a failed model request is non-retryable.

    A ``ModelBehaviorError`` is non-retryable if its message reports a truncated response or
    contains a non-retryable provider error code.
    """
    if not isinstance(error, ModelBehaviorError):
        return is_refused(error)
    code = re.search(r"\bcode(?:=|': )'?(?!None\b)([\w-]+)", error.message)
    # The response was cut off by a limit or a filter.
    is_cut = "response.incomplete" in error.message or "finish_reason='length'" in error.message
    return is_cut or (code is not None and is_final_code(code[1]))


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
        self.session_id = "state"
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
