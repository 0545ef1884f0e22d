"""Durable LangGraph graphs. The graph runs in the handler, and its side effects run in steps.

    graph.add_node("search", durable(search))               # the node is a step
    agent = create_agent(DurableModel(model=model), tools)  # each model request is a step

Synchronous nodes, tools and conditions always run as steps. Async ones run in the handler and are
replayed, unless you wrap them with ``durable``, so they can wait for awakeables and call handlers
and steps. You don't need a checkpointer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from inspect import getclosurevars, isawaitable, iscoroutinefunction
from typing import Any, ParamSpec, TypeVar, cast, overload

from perdure.ai import requirements as _requirements

with _requirements.importing(_requirements.LANGGRAPH):
    from langchain_core.messages import AIMessage, BaseMessage
    from langchain_core.tools import StructuredTool, ToolException
    from langgraph.errors import GraphRecursionError
    from langgraph.runtime import get_runtime

    from perdure.ai import langgraph_cache as _cache  # noqa: F401
    from perdure.ai import langgraph_callbacks as _callbacks  # noqa: F401
    from perdure.ai import langgraph_ids as _ids  # noqa: F401
    from perdure.ai import langgraph_memory as _memory  # noqa: F401
    from perdure.ai.langgraph_errors import FunctionPolicy
    from perdure.ai.langgraph_events import Events, Listeners
    from perdure.ai.langgraph_interrupts import Run, run_asking
    from perdure.ai.langgraph_model import DurableModel, streaming_loops

from perdure.ai.mcp_labels import find_recorded_labels, watching_sessions
from perdure.sdk import errors
from perdure.sdk.api.steps import step
from perdure.sdk.detectors.lost_changes import watch_changes
from perdure.sdk.detectors.run_contexts import ContextGuard
from perdure.sdk.errors import StepFailed
from perdure.sdk.mistakes import isolating_check
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.runtime.loop import HandlerExecutor, callback_interceptor, executors
from perdure.sdk.source_location import find_raising_line, find_user_code
from perdure.sdk.steps.caller_policy import using_policy

__all__ = ["DurableModel", "durable", "to_state"]

errors.results += (GraphRecursionError, ToolException)
with suppress(ImportError):  # LangGraph can be installed without LangChain's agents
    from langchain.agents.structured_output import StructuredOutputError

    errors.results += (StructuredOutputError,)

P = ParamSpec("P")
R = TypeVar("R")
_Async = Callable[..., Awaitable[Any]]

_OPTIONS = "_perdure_step_options"


class _Steps(HandlerExecutor):
    """An executor that runs LangChain's synchronous functions as steps instead of in threads."""

    def run(self, work: Callable[[], R]) -> "asyncio.Future[R]":
        return asyncio.get_running_loop().create_task(self._record(work))

    async def _record(self, work: Callable[[], R]) -> R:
        # `work` runs a LangChain wrapper in a copy of this task's context. The user's function and
        # its arguments are in the wrapper's closure.
        wrapper = work.args[0] if isinstance(work, partial) else work
        found = getclosurevars(wrapper).nonlocals
        function = found.get("func", wrapper)
        args, kwargs = found.get("args", ()), found.get("kwargs", {})
        if _is_builtin_parser(function) and asyncio.get_running_loop() in streaming_loops:
            try:
                return work()  # there would be a step for each token otherwise
            except ValueError as error:  # every replay parses the same response
                raise error from StepFailed(name_error(error))
        call = _Call(_name_of(function), function, args, kwargs)
        result: R = await call.record(**_options_of(function))
        return result


class _Call:
    """One call of a node or tool, which runs as a step, and as another after each interrupt."""

    def __init__(self, name: str, function: Any, args: Any, kwargs: dict[str, Any]) -> None:
        self._name, self._function, self._args, self._kwargs = name, function, args, kwargs
        self._listeners = Listeners(*args, *kwargs.values())
        self._policy = FunctionPolicy(name)

    async def record(self, **options: Any) -> Any:
        with ContextGuard(self._name, _find_runtime()):
            return await run_asking(partial(self._record_step, options))

    async def _record_step(self, options: dict[str, Any], answers: list[Any]) -> bytes:
        async def wait() -> bytes:
            with self._attempt() as events, Run(answers) as run:
                run.result = await run.call(self._function, *self._args, **self._kwargs)
            return events.attach(run.encode())

        def call() -> bytes:
            with self._attempt() as events, Run(answers) as run:
                run.result = run.call(self._function, *self._args, **self._kwargs)
            return events.attach(run.encode())

        work: Callable[[], Any] = wait if iscoroutinefunction(self._function) else call
        with using_policy(self._policy):
            recorded = step(work, name=self._name, **options)()
            _watch_context(recorded, self._function)
        return self._listeners.deliver(await recorded)

    @contextmanager
    def _attempt(self) -> Iterator[Events]:
        events = Events(self._listeners)
        token = callback_interceptor.set(events.intercept)
        try:
            with self._policy.watching_models():
                yield events
        except Exception as error:  # bulkhead: raised again
            events.discard(find_raising_line(error) or self._name)
            raise
        finally:
            callback_interceptor.reset(token)


def _is_builtin_parser(function: Any) -> bool:
    return type(getattr(function, "__self__", None)).__module__.startswith(
        "langchain_core.output_parsers."
    )


def _options_of(function: Any) -> dict[str, Any]:
    """Returns the step options that ``durable`` has attached to a synchronous tool, if any."""
    tool = getattr(function, "__self__", None)
    return getattr(getattr(tool, "func", None), _OPTIONS, {})


@isolating_check()
def _watch_context(result: Awaitable[Any], function: Any) -> None:
    """Warns if a node or tool modifies ``runtime.context``."""
    tool = getattr(function, "__self__", None)
    watch_changes(result, _name_of(function), getattr(tool, "func", function), [_find_runtime()])


def _find_runtime() -> object:
    with suppress(RuntimeError, KeyError):  # no graph is running
        return get_runtime()
    return None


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

    as_step = partial(_as_step, name=tool.name, retry=retry, timeout=timeout)
    if getattr(function, "__module__", None) == "langchain.mcp.tools":
        steps = _as_mcp_step(call, as_step, f"the tool {tool.name} at {find_user_code()}")
    else:
        steps = as_step(call)

    @wraps(function)
    async def read(*args: Any, **kwargs: Any) -> Any:
        found: Any = await steps(*args, **kwargs)
        is_pair = tool.response_format == "content_and_artifact"
        return tuple(found) if is_pair else found  # tuples are deserialized as lists

    changes: dict[str, Any] = {"coroutine": read}
    if callable(explain):
        changes["handle_tool_error"] = lambda error: error.args[0]
    return tool.model_copy(update=changes)


def _as_mcp_step(call: _Async, as_step: Callable[[_Async], _Async], caller: str) -> _Async:
    """Wraps an MCP tool in a step that records its session after its content and artifact."""

    async def run(**arguments: Any) -> Any:
        earlier = find_recorded_labels() if is_in_handler() else {}

        @wraps(call)
        async def call_and_label() -> Any:
            with watching_sessions(earlier, caller) as labels:
                result = await call(**arguments)
            return (*result, labels) if labels else result

        content, artifact, *labels = await as_step(call_and_label)()
        earlier.update(*labels)
        return content, artifact

    return run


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
        result: R = await _Call(name, node, args, kwargs).record(retry=retry, timeout=timeout)
        return result

    return run


def to_state(messages: Sequence[BaseMessage]) -> list[Any]:
    """Prepares a graph's messages for storage in an object's state.

        self.messages = to_state(result["messages"])  # messages = state(factory=list[AnyMessage])

    A message that was created outside the handler has a random ID, so this replaces IDs with
    positions. Model responses retain their IDs, which are recorded in the journal.

    Args:
        messages: The messages of the conversation.
    """
    return [
        message if isinstance(message, AIMessage) else message.model_copy(update={"id": f"{place}"})
        for place, message in enumerate(messages)
    ]
