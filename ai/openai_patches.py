"""Patches the Agents SDK where it has no public hook. Code outside perdure is unaffected."""

from collections.abc import Callable
from typing import Any, NoReturn

from agents import OpenAIChatCompletionsModel, OpenAIResponsesModel
from agents.run_internal import tool_execution
from agents.run_internal.prompt_cache_key import PromptCacheKeyResolver
from agents.tool import (
    _FailureHandlingFunctionToolInvoker,
    _invoke_function_tool_with_metadata,
    resolve_function_tool_failure_error_function,
)

from perdure.ai.tool_errors import ToolPolicy
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.handler_attempt import is_in_handler, running_handler_attempt
from perdure.sdk.runtime.loop import HandlerExecutor, executors
from perdure.sdk.steps.caller_policy import using_policy
from perdure.sdk.steps.current_step import running_step
from perdure.sdk.steps.step_attempt import StepAttempt

STATE_SESSION_ID = "state"  # the same for every object
_ADVICE = "give the tool a `failure_error_function` other than None"
_CUSTOM_ADVICE = "create the tool with @function_tool, or catch the error in the step and return it"

_original_call = _FailureHandlingFunctionToolInvoker.__call__
_original_resolve = PromptCacheKeyResolver.resolve


def install() -> None:
    vars(tool_execution)["_invoke_function_tool_with_metadata"] = _invoke_tool
    _FailureHandlingFunctionToolInvoker.__call__ = _call_tool  # type: ignore[method-assign]
    PromptCacheKeyResolver.resolve = _resolve_cache_key  # type: ignore[method-assign]
    executors["agents.memory.sqlite_session"] = _SQLiteRefusal()


async def _call_tool(self: Any, ctx: Any, input: str) -> Any:
    """Calls a ``@function_tool``, and tells its steps whether the model will see their errors."""
    if is_in_handler():
        formatter = resolve_function_tool_failure_error_function(self._function_tool, ctx)
        with using_policy(ToolPolicy(is_handled=formatter is not None, advice=_ADVICE)):
            return await _original_call(self, ctx, input)
    return await _original_call(self, ctx, input)


async def _invoke_tool(**options: Any) -> Any:
    """Runs any ``FunctionTool``. Nothing handles the errors of a custom ``on_invoke_tool``."""
    if is_in_handler():
        with using_policy(ToolPolicy(is_handled=False, advice=_CUSTOM_ADVICE)):
            return await _invoke_function_tool_with_metadata(**options)
    if isinstance(step := running_step.get(), StepAttempt) and step._is_repeatable:
        warn_of_mistake(
            "agent-in-step",
            f"step {step.name} ({step.location}) runs an agent, whose tool calls are all repeated "
            "if the step is retried. Use `agent.as_tool(...)`, or make it an async function "
            "without @step that awaits `Runner.run` with `durable_models()`",
        )
    return await _invoke_function_tool_with_metadata(**options)


def _resolve_cache_key(self: Any, *args: Any, **options: Any) -> str | None:
    """Derives the prompt cache key from the invocation where the Agents SDK would use a random one.

    A key that changed with every replay would miss the provider's cache. The runner calls this
    before each request, so it is also the place to notice a model that isn't wrapped.
    """
    if is_in_handler():
        _check_model(options.get("model"))
        start = running_handler_attempt().start
        self.run_state = None  # handlers may store it, and in-flight journals lack the key
        if getattr(options["session"], "session_id", None) == STATE_SESSION_ID:
            options |= {"session": None, "group_id": start.key}
        options["group_id"] = options["group_id"] or start.name
    return _original_resolve(self, *args, **options)


@isolating_check()
def _check_model(model: object) -> None:
    if type(model) in (OpenAIChatCompletionsModel, OpenAIResponsesModel):
        warn_of_mistake(
            "unrecorded-model",
            f"{running_handler_attempt().loop.find_caller()} runs an agent whose model requests "
            "aren't steps. Pass `run_config=RunConfig(model_provider=durable_models())` to every "
            "run, including those in tools and guardrails, and wrap model objects in "
            "`DurableModel`",
        )


class _SQLiteRefusal(HandlerExecutor):
    """Replaces the usual advice to add ``@step``, which users can't apply to a session."""

    def run(self, work: Callable[[], Any]) -> NoReturn:
        loop = running_handler_attempt().loop
        loop.refuse(
            f"{loop.find_caller()} uses a SQLiteSession, to which every replay would add the same "
            "messages. Store the conversation in an object's state with `StateSession`"
        )
