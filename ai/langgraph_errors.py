"""Decides which errors of nodes and tools go to LangGraph instead of being retried by their steps.

LangGraph doesn't tell a function about its node's ``RetryPolicy`` or its agent's middleware, so
this module wraps the two functions that know about them.
"""

import dis
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from traceback import walk_tb
from types import FunctionType
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tracers.context import register_configure_hook
from langgraph.errors import GraphRecursionError
from langgraph.prebuilt import tool_node
from langgraph.pregel import _runner

from perdure.ai.langgraph_closures import find_captured
from perdure.ai.refusals import causes_of, is_bad_response, is_outage, is_refused
from perdure.ai.tool_errors import ToolPolicy
from perdure.sdk.errors import RetryLater
from perdure.sdk.mistakes import log_warning
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.source_location import find_raising_line
from perdure.sdk.steps.caller_policy import CallerPolicy, caller_policy, using_policy

# Prefixes of module names.
_CLIENTS = ("langchain_core.language_models.", "openai.", "anthropic.", "google.genai.", "litellm.")
_PARSERS = (
    "langchain_core.output_parsers.",
    "langchain.agents.structured_output",
    "langchain_openai.chat_models.",
)
_FRAMEWORK = ("langchain.", "langchain_core.", "langgraph.", "langsmith.")
_ERROR_MIDDLEWARE = tuple(f"langchain.agents.middleware.tool_{each}" for each in ("error", "retry"))
_ADVICE = "add ToolErrorMiddleware to the agent, or pass handle_tool_errors=True to the ToolNode"


class FunctionPolicy(CallerPolicy, BaseCallbackHandler):
    """The policy for a node, tool or parser that runs as a step, and may call models inside it."""

    run_inline = True

    def __init__(self, name: str) -> None:
        self.has_response = False  # a model has responded during the current attempt
        self._name = name
        self._outer = caller_policy.get() or CallerPolicy()

    @contextmanager
    def watching_models(self) -> Iterator[None]:
        """Notes whether a model responds during one attempt of the step."""
        self.has_response = False
        token = running_function.set(self)
        try:
            yield
        finally:
            running_function.reset(token)

    def on_llm_end(self, *_: Any, **__: Any) -> None:
        self.has_response = True

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        if not has_own_retry and _is_models_verdict(error):
            return True
        if self._outer.takes_over(error, attempt, has_own_retry=has_own_retry):
            return True
        if self.has_response and isinstance(error, Exception):
            log_warning(
                "agent-in-step",
                "%s failed after a model had responded. %s runs as a single step, so a retry "
                "repeats its model requests and tool calls. To record each of them, make it an "
                "`async` function without `durable`, and await `ainvoke`",
                find_raising_line(error) or self._name,
                self._name,
            )
        return False

    def advise(self, error: BaseException, *, has_own_retry: bool) -> str:
        return self._outer.advise(error, has_own_retry=has_own_retry)


running_function = ContextVar[FunctionPolicy | None]("running_function", default=None)


class _NodePolicy(CallerPolicy):
    """Leaves retries to a node's ``RetryPolicy``, whose few attempts can't outlast an outage."""

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        if has_own_retry or isinstance(error, RetryLater) or not isinstance(error, Exception):
            return False
        return not (is_outage(error) and _has_passed(error, _CLIENTS))


class _ToolNodePolicy(CallerPolicy):
    """Hands a tool's rejections to the ``ToolNode`` if that handles them."""

    def __init__(self, node: tool_node.ToolNode) -> None:
        self._node = node
        self._outer = caller_policy.get()

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        return self._select(error).takes_over(error, attempt, has_own_retry=has_own_retry)

    def advise(self, error: BaseException, *, has_own_retry: bool) -> str:
        return self._select(error).advise(error, has_own_retry=has_own_retry)

    def _select(self, error: BaseException) -> CallerPolicy:
        middleware = find_captured(self._node._awrap_tool_call)
        if _is_listed(error, self._node._handle_tool_errors) or any(map(_can_catch, middleware)):
            return ToolPolicy(is_handled=True)
        return self._outer or ToolPolicy(is_handled=False, advice=_ADVICE)


def _is_listed(error: BaseException, option: Any) -> bool:
    """Returns whether a ``handle_tool_errors`` option covers an error."""
    if isinstance(option, type | tuple):
        return isinstance(error, option)
    if option is tool_node._default_handle_tool_errors:
        return False
    if callable(option):
        return isinstance(error, tool_node._infer_handled_types(option))
    return bool(option)


def _can_catch(function: object) -> bool:
    """Tells middleware that handles errors from middleware that only logs or approves calls."""
    if not isinstance(function, FunctionType):
        return False
    module = str(function.__globals__.get("__name__"))
    if module.startswith(_FRAMEWORK):
        return module in _ERROR_MIDDLEWARE
    return any(each.opname == "CHECK_EXC_MATCH" for each in dis.get_instructions(function))


def _is_models_verdict(error: BaseException) -> bool:
    """Returns whether a model has rejected a request, or has given responses that are unusable."""
    if _has_passed(error, _CLIENTS):
        return is_refused(error) or is_bad_response(error)
    return isinstance(error, GraphRecursionError) or (
        not is_outage(error) and _has_passed(error, _PARSERS)
    )


def _has_passed(error: BaseException, modules: tuple[str, ...]) -> bool:
    return any(
        str(frame.f_globals.get("__name__")).startswith(modules)
        for each in causes_of(error)
        for frame, _ in walk_tb(each.__traceback__)
    )


def _install() -> None:
    run_node, run_tool = vars(_runner)["arun_with_retry"], tool_node.ToolNode._arun_one

    @wraps(run_node)
    async def run_node_with_policy(task: Any, retry_policy: Any, *args: Any, **kwargs: Any) -> Any:
        has_policy = (task.retry_policy or retry_policy) and is_in_handler()
        with using_policy(_NodePolicy() if has_policy else caller_policy.get()):
            return await run_node(task, retry_policy, *args, **kwargs)

    @wraps(run_tool)
    async def run_tool_with_policy(node: tool_node.ToolNode, *args: Any, **kwargs: Any) -> Any:
        with using_policy(_ToolNodePolicy(node) if is_in_handler() else caller_policy.get()):
            return await run_tool(node, *args, **kwargs)

    vars(_runner)["arun_with_retry"] = run_node_with_policy
    tool_node.ToolNode._arun_one = run_tool_with_policy  # type: ignore[assignment,method-assign]
    register_configure_hook(running_function, inheritable=True)


_install()
