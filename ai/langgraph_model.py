"""A LangChain chat model that sends the same requests as the model it wraps, but from steps."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, count, islice
from typing import Any, TypeVar, cast
from weakref import WeakSet

from langchain_core.callbacks import AsyncCallbackManagerForLLMRun, CallbackManagerForLLMRun
from langchain_core.language_models import BaseChatModel, LangSmithParams, LanguageModelInput
from langchain_core.messages import AIMessage, AIMessageChunk, BaseMessage, message_chunk_to_message
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.runnables import Runnable, RunnableBinding, RunnableConfig
from langchain_core.tracers.context import _configure_hooks

from perdure.ai.langgraph_chains import with_legacy, wrap_model
from perdure.ai.langgraph_errors import running_function
from perdure.ai.langgraph_responses import (
    STEP_NAME,
    dump_response,
    is_legacy_invocation,
    load_chunks,
    load_message,
)
from perdure.ai.model_requests import request_model, retry_after
from perdure.ai.output_defaults import check_output_type
from perdure.ai.refusals import is_outage
from perdure.core.clock import SystemClock
from perdure.sdk.errors import OutsideStep
from perdure.sdk.mistakes import log_warning
from perdure.sdk.retries import UNTIL_IT_WORKS
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.source_location import find_user_code
from perdure.sdk.steps.current_step import current_step

R = TypeVar("R")

# LangChain picks a strategy by the profile, and filters events by the tags and metadata.
_INHERITED_FIELDS = frozenset(("profile", "tags", "metadata"))
# The graph's callbacks are attached to the wrapper, and would otherwise see each request twice.
_NO_CALLBACKS: RunnableConfig = {"callbacks": []}
# Retries inside a node or tool occupy its thread, so longer outages are left to its step. With the
# default backoff, these attempts span a minute, which is the period of most rate limits.
_NESTED_ATTEMPTS_MAX = 8
_NESTED_DELAY_S_MAX = 60
_clock = SystemClock()

streaming_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""The loops of the handlers that have received a response in chunks."""


class DurableModel(BaseChatModel):
    """Wraps a LangChain chat model so that each request made from a handler is a step.

        model = DurableModel(model=init_chat_model("openai:gpt-6.1-sol", max_retries=0))

    Args:
        model: The chat model. Disable its own retries.
        retry: The ``Retry`` policy for requests. By default, transient errors are retried forever.
        on_chunk: An optional async callback that receives tokens as they arrive.
    """

    model: BaseChatModel
    retry: Any = UNTIL_IT_WORKS
    on_chunk: Callable[[AIMessageChunk], Awaitable[None]] | None = None

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name not in _INHERITED_FIELDS or is_legacy_invocation():
            return value
        inherited = getattr(self.model, name)
        if name == "metadata" and value and inherited:
            return inherited | value
        return inherited if value is None else value

    @property
    def _llm_type(self) -> str:
        return self.model._llm_type

    @property
    def model_name(self) -> str:
        """The wrapped model's name, from which LangChain infers its capabilities."""
        names = (getattr(self.model, field, None) for field in ("model_name", "model", "model_id"))
        return next((name for name in names if isinstance(name, str) and name), self._llm_type)

    def bind_tools(
        self, tools: Sequence[Any], *, tool_choice: str | None = None, **kwargs: Any
    ) -> Runnable[LanguageModelInput, AIMessage]:
        """Returns a runnable that calls this model with the given tools."""
        if tool_choice is not None:
            kwargs["tool_choice"] = tool_choice
        bound = self.model.bind_tools(tools, **kwargs)
        if not isinstance(bound, RunnableBinding):
            raise TypeError(
                f"{type(self.model).__name__} is not supported, because its `bind_tools` doesn't "
                "return a RunnableBinding"
            )
        return cast("Runnable[LanguageModelInput, AIMessage]", self.bind(**bound.kwargs))

    def with_structured_output(
        self, schema: Any = None, *, include_raw: bool = False, **kwargs: Any
    ) -> Runnable[LanguageModelInput, Any]:
        """Returns the wrapped model's chain for structured output, with durable requests."""
        with_tool = partial(super().with_structured_output, schema, include_raw=include_raw)
        original = self.model.with_structured_output(schema, include_raw=include_raw, **kwargs)
        try:
            wrapped = wrap_model(original, lambda model: self.model_copy(update={"model": model}))
        except LookupError as error:
            log_warning(
                "structured-output",
                "%s requests structured output with a tool call, because the model's own chain "
                "can't be made durable: %s. To use that chain, call the unwrapped model in a step",
                find_user_code(),
                error,
            )
            return with_tool()
        return with_legacy(wrapped, with_tool, partial(check_output_type, schema, find_user_code()))

    @property
    def _serialized(self) -> dict[str, Any]:
        """The description from which events and traces take the model's name."""
        if self.name or is_legacy_invocation():
            return super()._serialized
        return self.model._serialized

    def _get_ls_params(self, stop: list[str] | None = None, **kwargs: Any) -> LangSmithParams:
        if is_legacy_invocation():
            return super()._get_ls_params(stop, **kwargs)
        return self.model._get_ls_params(stop, **kwargs)

    def _should_stream(self, **kwargs: Any) -> bool:
        return self._can_stream(kwargs) and self.model._should_stream(**kwargs)

    def _should_use_protocol_streaming(self, **kwargs: Any) -> bool:
        return self._can_stream(kwargs) and self.model._should_use_protocol_streaming(**kwargs)

    def _can_stream(self, kwargs: dict[str, Any]) -> bool:
        return not (is_legacy_invocation() or self._streaming_disabled(**kwargs))

    def _generate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        request = partial(self.model.invoke, messages, _NO_CALLBACKS, stop=stop, **kwargs)
        return _result(self._send(request))

    def _stream(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> Iterator[ChatGenerationChunk]:
        def start() -> Iterator[AIMessageChunk]:
            chunks = self.model.stream(messages, _NO_CALLBACKS, stop=stop, **kwargs)
            return chain([*islice(chunks, 1)], chunks)

        for chunk in self._send(start):
            yield ChatGenerationChunk(message=chunk)

    async def _agenerate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        async def request() -> Any:
            if self.on_chunk is None:
                call = partial(self.model.ainvoke, messages, _NO_CALLBACKS, stop=stop, **kwargs)
                return dump_response(await self._asend(call), [])
            chunks = [each async for each in self._receive(messages, stop=stop, **kwargs)]
            return dump_response(_join(chunks), [])

        recorded = await request_model(STEP_NAME, self.retry, request)
        return _result(load_message(recorded, kwargs.get("response_format")))

    async def _astream(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> AsyncIterator[ChatGenerationChunk]:
        if not is_in_handler():
            async for chunk in self._receive(messages, stop=stop, **kwargs):
                yield ChatGenerationChunk(message=chunk)
            return

        async def request() -> Any:
            chunks = [each async for each in self._receive(messages, stop=stop, **kwargs)]
            return dump_response(_join(chunks), chunks)

        recorded = await request_model(STEP_NAME, self.retry, request)
        streaming_loops.add(asyncio.get_running_loop())
        for chunk in load_chunks(recorded, kwargs.get("response_format")):
            yield ChatGenerationChunk(message=chunk)

    async def _receive(
        self, messages: list[BaseMessage], **kwargs: Any
    ) -> AsyncIterator[AIMessageChunk]:
        async def start() -> tuple[AIMessageChunk | None, AsyncIterator[AIMessageChunk]]:
            chunks = self.model.astream(messages, _NO_CALLBACKS, **kwargs)
            return await anext(chunks, None), chunks

        chunk, chunks = await self._asend(start)
        while chunk is not None:
            if self.on_chunk is not None:
                await self.on_chunk(chunk)
            yield chunk
            chunk = await anext(chunks, None)

    def _send(self, request: Callable[[], R]) -> R:
        if is_in_handler():
            raise OutsideStep(
                f"{find_user_code()} calls a model synchronously, which would block all other "
                "handlers. Use `await model.ainvoke(...)`"
            )
        attempts = count(1)
        while True:
            try:
                with _without_context_callbacks():
                    return request()
            except Exception as error:  # bulkhead: raised again unless it is transient
                if (delay_s := self._find_nested_delay(error, next(attempts))) is None:
                    raise
            current_step().sleep(delay_s)

    async def _asend(self, request: Callable[[], Awaitable[R]]) -> R:
        attempts = count(1)
        while True:
            try:
                with _without_context_callbacks():
                    return await request()
            except Exception as error:  # bulkhead: raised again unless it is transient
                if (delay_s := self._find_nested_delay(error, next(attempts))) is None:
                    raise
            await asyncio.sleep(delay_s)

    def _find_nested_delay(self, error: Exception, attempt: int) -> float | None:
        """Returns when to retry a request inside a node's or tool's step, or None to fail the step.

        Failing the step would repeat its earlier requests, and a subagent's tool calls.
        """
        function = running_function.get()
        if function is None or not function.has_response or not is_outage(error):
            return None
        if attempt in (self.retry.tries, _NESTED_ATTEMPTS_MAX):
            return None
        delay_s: float = retry_after(error, _clock.now_ms()) or self.retry.delay(attempt)
        return delay_s if delay_s <= _NESTED_DELAY_S_MAX else None


@contextmanager
def _without_context_callbacks() -> Iterator[None]:
    """Hides callbacks such as ``get_usage_metadata_callback``, which already see the wrapper."""
    tokens = [variable.set(None) for variable, *_ in _configure_hooks]
    try:
        yield
    finally:
        for token in tokens:
            token.var.reset(token)


def _join(chunks: list[AIMessageChunk]) -> BaseMessage:
    first, *others = chunks
    return message_chunk_to_message(first + others if others else first)


def _result(message: BaseMessage) -> ChatResult:
    return ChatResult(generations=[ChatGeneration(message=message)])
