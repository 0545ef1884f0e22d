"""Passes the errors of pydantic-ai's tools to its hooks, and reports subagents in steps."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from pydantic_ai.capabilities import AbstractCapability, Hooks
from pydantic_ai.tools import RunContext

from perdure.ai.subagents import warn_of_subagent
from perdure.ai.tool_errors import ToolPolicy
from perdure.sdk.steps.caller_policy import using_policy

_ERROR_ADVICE = "raise `ModelRetry` instead, or add a `tool_execute_error` hook to the agent"
_SUBAGENT_ADVICE = (
    "Give that agent `Durable()`, and await its `run` in an `async` tool, outside any step"
)
_running_tool = ContextVar[object]("running_tool", default=None)


@contextmanager
def calling_tool(ctx: RunContext[Any], name: str) -> Iterator[None]:
    """Marks the steps that are called in the block as part of a tool."""
    capabilities = list[AbstractCapability[Any]]()
    if ctx.root_capability is not None:
        ctx.root_capability.apply(capabilities.append)
    is_handled = any(_has_error_hook(each, name) for each in capabilities)
    tools = ctx.tool_manager.tools if ctx.tool_manager is not None else None
    token = _running_tool.set(find_function((tools or {}).get(name)) or name)
    try:
        with using_policy(ToolPolicy(is_handled=is_handled, advice=_ERROR_ADVICE)):
            yield
    finally:
        with suppress(ValueError):  # the garbage collector closes coroutines in any context
            _running_tool.reset(token)


def report_subagent() -> None:
    """Warns if the calling agent is running inside a step of another agent's tool."""
    warn_of_subagent(_running_tool.get(), _SUBAGENT_ADVICE)


def find_function(tool: object) -> object:
    """Returns the Python function behind a toolset's tool, or None if it has none."""
    while (source := getattr(tool, "source_tool", None)) is not None:
        tool = source
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)


def _has_error_hook(capability: Any, tool: str) -> bool:
    if not type(capability).on_tool_execute_error.__module__.startswith("pydantic_ai."):
        return True
    if isinstance(capability, Hooks):
        scopes = (getattr(each, "tools", None) for each in capability._get("on_tool_execute_error"))
        return any(tools is None or tool in tools for tools in scopes)
    wrapped = getattr(capability, "wrapped", None)
    return isinstance(wrapped, AbstractCapability) and _has_error_hook(wrapped, tool)
