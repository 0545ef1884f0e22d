"""Durable LangGraph graphs. The graph runs in the handler, and its side effects run in steps.

    graph.add_node("search", durable(search))               # the node is a step
    agent = create_agent(DurableModel(model=model), tools)  # each model request is a step

Synchronous nodes, tools and conditions always run as steps. Async ones run in the handler and are
replayed, unless you wrap them with ``durable``, so they can wait for awakeables and call handlers
and steps. You don't need a checkpointer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from inspect import getclosurevars, isawaitable, iscoroutinefunction
from typing import Any, ParamSpec, TypeVar, cast, overload

try:
    from langchain_core.callbacks import (
        AsyncCallbackManagerForLLMRun,
        CallbackManagerForLLMRun,
    )
    from langchain_core.language_models import BaseChatModel, LanguageModelInput
    from langchain_core.messages import (
        AIMessage,
        AIMessageChunk,
        BaseMessage,
        message_chunk_to_message,
        message_to_dict,
        messages_from_dict,
    )
    from langchain_core.outputs import ChatGeneration, ChatResult
    from langchain_core.runnables import Runnable, RunnableBinding, RunnableConfig
    from langchain_core.tools import StructuredTool, ToolException
    from langgraph.errors import GraphRecursionError
    from langgraph.runtime import get_runtime

    from perdure.ai import langgraph_memory as _memory  # noqa: F401
    from perdure.ai.langgraph_interrupts import Run, run_asking
except ImportError as failure:
    raise ImportError(
        "perdure.ai.langgraph needs langgraph 1.3 or newer: pip install 'perdure[langgraph]'"
    ) from failure

from perdure.ai.model_requests import request_model
from perdure.sdk import errors
from perdure.sdk.api.steps import step
from perdure.sdk.errors import OutsideStep
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.runtime.loop import HandlerExecutor, executors
from perdure.sdk.runtime.lost_changes import watch_changes
from perdure.sdk.source_location import find_user_code

errors.results += (GraphRecursionError, ToolException)

P = ParamSpec("P")
R = TypeVar("R")

_OPTIONS = "_perdure_step_options"


class _Steps(HandlerExecutor):
    """An executor that runs LangChain's synchronous functions as steps instead of in threads."""

    def run(self, work: Callable[[], R]) -> "asyncio.Future[R]":
        return asyncio.get_running_loop().create_task(self._record(work))

    async def _record(self, work: Callable[[], R]) -> R:
        # `work` runs a LangChain wrapper in a copied context. The user's function and its arguments
        # are in the wrapper's closure.
        within, wrapper = (work.func, work.args[0]) if isinstance(work, partial) else (_call, work)
        found = getclosurevars(wrapper).nonlocals
        function = found.get("func", wrapper)
        args, kwargs = found.get("args", ()), found.get("kwargs", {})

        def record(answers: list[Any]) -> Awaitable[bytes]:
            def call() -> bytes:
                with Run(answers) as run:
                    run.result = run.call(function, *args, **kwargs)
                return run.encode()

            def call_within() -> bytes:
                return within(call)

            work = step(call_within, name=_name_of(function), **_options_of(function))
            return _watch_context(work(), function)

        result: R = await run_asking(record)
        return result


def _call(function: Callable[[], R]) -> R:
    return function()


def _options_of(function: Any) -> dict[str, Any]:
    """Returns the step options that ``durable`` has attached to a synchronous tool, if any."""
    tool = getattr(function, "__self__", None)
    return getattr(getattr(tool, "func", None), _OPTIONS, {})


def _watch_context(result: Awaitable[R], function: Any) -> Awaitable[R]:
    """Warns if a node or tool modifies ``runtime.context``. Returns the step's ``result``."""
    runtime: object = None
    with suppress(RuntimeError, KeyError):  # no graph is running
        runtime = get_runtime()
    tool = getattr(function, "__self__", None)
    watch_changes(result, _name_of(function), getattr(tool, "func", function), [runtime])
    return result


def _name_of(function: Any) -> str:
    owner = getattr(function, "__self__", None)  # a tool
    return getattr(owner, "name", None) or getattr(function, "__name__", "function")


executors["langchain_core.runnables.config"] = _Steps()
# LangSmith uses an executor to trace agent middleware, but that work doesn't need a thread.
for _module in ("run_helpers", "run_trees", "client"):
    executors[f"langsmith.{_module}"] = HandlerExecutor()


@overload
def durable(
    node: Callable[P, R | Awaitable[R]],
    *,
    retry: Retry = UNTIL_IT_WORKS,
    timeout: float | None = None,
) -> Callable[P, Awaitable[R]]: ...
@overload
def durable(
    node: StructuredTool, *, retry: Retry = UNTIL_IT_WORKS, timeout: float | None = None
) -> StructuredTool: ...
def durable(node: Any, *, retry: Retry = UNTIL_IT_WORKS, timeout: float | None = None) -> Any:
    """Wraps a LangGraph node, task or tool so that it runs as a step.

        graph.add_node("search", durable(search))

    Use it for async functions that have side effects. Synchronous functions always run as steps.
    The result can be anything that a checkpoint can store, such as messages and dataclasses.

    Args:
        node: The function or ``StructuredTool`` to wrap.
        retry: The ``Retry`` policy. By default, the step is retried forever.
        timeout: The maximum duration of each attempt, in seconds. Unlimited by default.
    """
    if isinstance(node, StructuredTool):
        return _with_steps(node, retry, timeout)
    return _as_step(node, node.__name__, retry, timeout)


def _with_steps(tool: StructuredTool, retry: Retry, timeout: float | None) -> StructuredTool:
    """Wraps a tool so that each call runs as a step."""
    function, explain = tool.coroutine, tool.handle_tool_error
    if function is None:
        return _with_options(tool, {"retry": retry, "timeout": timeout})

    @wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return await function(*args, **kwargs)
        except ToolException as error:
            # Call the error handler here, because it may depend on the exception's class, which the
            # journal doesn't record.
            if callable(explain):
                raise ToolException(explain(error)) from error
            raise

    steps = _as_step(call, tool.name, retry, timeout)

    @wraps(function)
    async def read(*args: Any, **kwargs: Any) -> Any:
        found: Any = await steps(*args, **kwargs)
        is_pair = tool.response_format == "content_and_artifact"
        return tuple(found) if is_pair else found  # tuples are deserialized as lists

    changes: dict[str, Any] = {"coroutine": read}
    if callable(explain):
        changes["handle_tool_error"] = lambda error: error.args[0]
    return tool.model_copy(update=changes)


def _with_options(tool: StructuredTool, options: dict[str, Any]) -> StructuredTool:
    """Returns a copy of a synchronous tool with the given step options attached.

    Synchronous tools already run as steps, so there is no need to wrap this one in a step.
    """
    function = cast("Callable[..., Any]", tool.func)

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    setattr(call, _OPTIONS, options)
    return tool.model_copy(update={"func": call})


def _as_step(
    node: Callable[P, R | Awaitable[R]], name: str, retry: Retry, timeout: float | None
) -> Callable[P, Awaitable[R]]:
    @wraps(node)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R:
        if not is_in_handler():
            found = node(*args, **kwargs)
            return await found if isawaitable(found) else found

        def record(answers: list[Any]) -> Awaitable[bytes]:
            async def wait() -> bytes:
                with Run(answers) as run:
                    run.result = await cast("Awaitable[R]", run.call(node, *args, **kwargs))
                return run.encode()

            def call() -> bytes:
                with Run(answers) as run:
                    run.result = run.call(node, *args, **kwargs)
                return run.encode()

            work: Callable[[], Any] = wait if iscoroutinefunction(node) else call
            return _watch_context(step(work, name=name, retry=retry, timeout=timeout)(), node)

        result: R = await run_asking(record)
        return result

    return run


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

    def _generate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: CallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        if is_in_handler():
            raise OutsideStep(
                f"{find_user_code()} calls a model synchronously, which would block all other "
                "handlers. Use `await model.ainvoke(...)`"
            )
        return _result(self.model.invoke(messages, stop=stop, **kwargs))

    async def _agenerate(
        self,
        messages: list[BaseMessage],
        stop: list[str] | None = None,
        run_manager: AsyncCallbackManagerForLLMRun | None = None,
        **kwargs: Any,
    ) -> ChatResult:
        async def ask() -> Any:
            return message_to_dict(await self._ask(messages, stop=stop, **kwargs))

        recorded = await request_model("model", self.retry, ask)
        (message,) = messages_from_dict([recorded])
        return _result(message)

    async def _ask(self, messages: list[BaseMessage], **kwargs: Any) -> BaseMessage:
        # The graph's callbacks run in the handler, which passes them the message.
        config: RunnableConfig = {"callbacks": []}
        if self.on_chunk is None:
            return await self.model.ainvoke(messages, config, **kwargs)
        whole: Any = None
        async for chunk in self.model.astream(messages, config, **kwargs):
            await self.on_chunk(chunk)
            whole = chunk if whole is None else whole + chunk
        return message_chunk_to_message(whole)


def to_state(messages: Sequence[BaseMessage]) -> list[Any]:
    """Prepares a graph's messages for storage in an object's state.

        self.messages = to_state(result["messages"])  # messages = state(factory=list[AnyMessage])

    LangGraph assigns random IDs to messages, which would differ on replay, so this replaces them
    with their positions. Model responses retain their IDs, which are recorded in the journal.

    Args:
        messages: The messages of the conversation.
    """
    return [
        message if isinstance(message, AIMessage) else message.model_copy(update={"id": f"{place}"})
        for place, message in enumerate(messages)
    ]


def _result(message: BaseMessage) -> ChatResult:
    return ChatResult(generations=[ChatGeneration(message=message)])
