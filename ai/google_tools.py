"""Passes the errors of ADK's tools to its callbacks, and reports tools that can't be durable.

This module wraps the methods of ``PluginManager``, because a plugin of our own wouldn't reach the
subagents that exclude their parent's plugins.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

from google.adk.plugins import BasePlugin, PluginManager, ReflectAndRetryToolPlugin

from perdure.ai.subagents import warn_of_subagent
from perdure.ai.tool_errors import ToolPolicy
from perdure.sdk.detectors.run_contexts import ContextGuard
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.steps.caller_policy import caller_policy

_ERROR_ADVICE = "return it as the tool's result, or give the agent an `on_tool_error_callback`"
_SUBAGENT_ADVICE = "Use `AgentTool`, or run that agent in an `async` tool, outside any step"
_running_tool = ContextVar[object]("running_tool", default=None)
_guard = ContextVar[ContextGuard | None]("context_guard", default=None)

run_location = ContextVar("run_location", default="the handler")
"""The line that started the current agent run."""


def report_subagent() -> None:
    """Warns if the calling agent is running inside a step of another agent's tool."""
    warn_of_subagent(_running_tool.get(), _SUBAGENT_ADVICE)


@isolating_check()
def _check_toolsets(*, agent: Any, **_: Any) -> None:
    if any(map(_is_mcp_toolset, getattr(agent, "tools", ()))):
        warn_of_mistake(
            "mcp-toolset",
            f"{run_location.get()} runs an agent with an McpToolset, which can't connect from a "
            "handler. Replace it with a tool that has @step, and that opens its own MCP session",
        )


def _enter_tool(*, tool: Any, tool_context: Any, **_: Any) -> None:
    run = tool_context._invocation_context
    callbacks = getattr(run.agent, "on_tool_error_callback", None)
    is_handled = bool(callbacks) or any(map(_handles_errors, run.plugin_manager.plugins))
    caller_policy.set(ToolPolicy(is_handled=is_handled, advice=_ERROR_ADVICE))
    _running_tool.set(getattr(tool, "func", tool.run_async))
    _guard.set(ContextGuard(tool.name, tool_context, is_stored=True))


def _leave_tool(**_: Any) -> None:
    caller_policy.set(None)
    _running_tool.set(None)
    if (guard := _guard.get()) is not None:
        guard.finish()


def _handles_errors(plugin: BasePlugin) -> bool:
    # ADK's other plugins only log errors.
    module = plugin.on_tool_error_callback.__module__
    is_custom = not module.startswith("google.adk.")
    return is_custom or isinstance(plugin, ReflectAndRetryToolPlugin)


def _is_mcp_toolset(tool: object) -> bool:
    # Importing the class would require the optional MCP package.
    return any(kind.__name__ == "McpToolset" for kind in type(tool).__mro__)


def _observe(method: str, observer: Callable[..., None]) -> None:
    original = getattr(PluginManager, method)

    @wraps(original)
    async def run(plugins: PluginManager, **arguments: Any) -> Any:
        if is_in_handler():
            observer(**arguments)
        return await original(plugins, **arguments)

    setattr(PluginManager, method, run)


with isolating_check():
    _observe("run_before_agent_callback", _check_toolsets)
_observe("run_before_tool_callback", _enter_tool)
_observe("run_after_tool_callback", _leave_tool)
_observe("run_on_tool_error_callback", _leave_tool)
