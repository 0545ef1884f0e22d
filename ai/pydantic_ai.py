"""Durable agents with Pydantic AI: ``Agent(..., name="helper", capabilities=[Durable()])``."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal, cast
from weakref import WeakValueDictionary

from perdure.ai import requirements as _requirements

with _requirements.importing(_requirements.PYDANTIC_AI):
    from pydantic import JsonValue
    from pydantic.errors import PydanticUserError
    from pydantic_ai.agent import Agent, EventStreamHandler
    from pydantic_ai.capabilities import AbstractCapability, ModelFallback, RetryOnModelErrors
    from pydantic_ai.capabilities.abstract import WrapRunHandler
    from pydantic_ai.durable_exec import (
        JSON_CODEC,
        BaseDurabilityCapability,
        DurabilityEngineSpec,
        DurableOperationId,
        JournalCallableOperationBackend,
        ModelRequestId,
        RoleBasedOperationConfig,
        ToolsetCallToolId,
        conversation_id_from_run_id,
        is_non_retryable,
        model_error_retry_after,
        record_durable_unit,
        replay_scope,
    )
    from pydantic_ai.exceptions import (
        AgentRunError,
        FallbackExceptionGroup,
        ModelAPIError,
        ModelConnectionError,
        ModelQuotaExceededError,
        ModelRateLimitError,
        ModelRequestRejectedError,
        ModelServerError,
        ModelUnavailableError,
        UserError,
    )
    from pydantic_ai.external_events import (
        ExternalEventError,
        ExternalEventWaiter,
        external_event_scope,
    )
    from pydantic_ai.messages import ModelRequest, ModelResponse
    from pydantic_ai.models import Model, ModelRequestContext, ModelResolutionContext
    from pydantic_ai.run import AgentRunResult
    from pydantic_ai.tools import AgentDepsT, RunContext
    from pydantic_ai.toolsets.function import FunctionToolsetTool

    from perdure.ai.pydantic_clock import RunClock, move_clock, stamp
    from perdure.ai.pydantic_errors import decode_error, encode_error
    from perdure.ai.pydantic_mcp import call_unmanaged, find_session, keeping_sessions
    from perdure.ai.pydantic_streams import capture_events, restore_events, tap_events
    from perdure.ai.pydantic_tools import calling_tool, find_function, report_subagent

from perdure.ai.event_packing import pack_events
from perdure.ai.mcp_labels import find_recorded_labels
from perdure.ai.model_requests import RequestPolicy
from perdure.ai.output_defaults import check_output_type
from perdure.ai.refusals import has_final_status, is_bad_response, is_refused
from perdure.sdk import errors
from perdure.sdk.api.context import awakeable, changed, now, uuid4
from perdure.sdk.api.steps import Step, StepOptions, step
from perdure.sdk.detectors.lost_changes import watch_changes
from perdure.sdk.detectors.run_contexts import ContextGuard
from perdure.sdk.errors import (
    JournalMismatch,
    OutsideHandler,
    RetryLater,
    StepFailed,
    TerminalError,
)
from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import current, is_in_handler
from perdure.sdk.source_location import find_user_code
from perdure.sdk.steps.caller_policy import CallerPolicy, caller_policy, using_policy
from perdure.sdk.steps.current_step import current_step
from perdure.sdk.steps.library_threads import IN_HANDLER

errors.results += (AgentRunError, FallbackExceptionGroup)

_MAY_HEAL = (ModelRateLimitError, ModelUnavailableError, ModelServerError, ModelConnectionError)
_INSTANCE = "@process-"  # prefixes an id that differs on replay, so step names must omit it
_LONGEST_WAIT_S = 86_400.0  # the cap on a provider's Retry-After


class Durable(BaseDurabilityCapability[AgentDepsT]):
    """A Pydantic AI capability that makes an agent durable when it runs in a handler.

        agent = Agent("openai:gpt-6.1-sol", name="helper", capabilities=[Durable()])

    Model requests, MCP calls, synchronous tools and tools decorated with ``@step`` all run as
    steps. Other async tools run in the handler and are replayed, so they can wait for awakeables
    and call handlers. Outside a handler, the agent behaves as usual.

    Args:
        retry: The ``Retry`` policy for model requests, MCP calls and synchronous tools. By default,
            transient errors are retried forever. If the agent has ``ModelFallback`` or
            ``RetryOnModelErrors``, model requests default to a single attempt instead, so that
            those capabilities can handle the error.
        event_stream_handler: An optional callback that receives tokens as they arrive.
        models: Additional models that a run can select, by name. Empty by default.
        name: The name that identifies the agent in journals. Defaults to the agent's name. Don't
            change it while invocations are in flight.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="perdure",
        durable_unit_noun="step",
        durable_container_noun="handler",
        codec=JSON_CODEC,
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-outside-durable",
            "dynamic": "enter-never",
        },
        nondeterminism_error_types=(JournalMismatch,),
        thread_wakeable_loop=False,
    )

    def __init__(
        self,
        *,
        retry: Retry | None = None,
        event_stream_handler: EventStreamHandler[AgentDepsT] | None = None,
        models: Mapping[str, Model] | None = None,
        name: str | None = None,
    ) -> None:
        super().__init__(models=models, event_stream_handler=event_stream_handler, name=name)
        self._retry = retry
        self._location = find_user_code()
        # Models that have no registered name, such as test models.
        self._instances = WeakValueDictionary[str, Model]()

    @property
    def in_durable_context(self) -> bool:
        """Whether the caller is running in a handler and outside any step."""
        return is_in_handler()

    def get_durable_operation_backend(self) -> "_Steps":
        """Returns the executor that runs requests and tools as steps."""
        options = StepOptions(retry=self._retry or UNTIL_IT_WORKS)
        model = options
        if self._retry is None and self._handles_model_errors():
            model = StepOptions(retry=Retry(tries=1))
        config = RoleBasedOperationConfig(
            model=model,
            event=options,
            capability=options,
            tool=options,
            resolve_tool=_Tools(options),
        )
        return _Steps(self.name, self._location, config)

    def _handles_model_errors(self) -> bool:
        found = list[AbstractCapability[Any]]()
        if self.agent is not None:
            self.agent.root_capability.apply(found.append)
        return any(isinstance(each, ModelFallback | RetryOnModelErrors) for each in found)

    async def wrap_run(
        self, ctx: RunContext[AgentDepsT], *, handler: WrapRunHandler
    ) -> AgentRunResult[Any]:
        """Runs the agent, making the run safe to replay if it is in a handler.

        In a handler, messages get deterministic timestamps, external events use awakeables, and
        tracing is suppressed during replay. Outside steps, functions that Pydantic AI would run in
        a thread run inline instead.
        """
        if not self.in_durable_context:
            report_subagent()
            return await super().wrap_run(ctx, handler=handler)
        with (
            Agent.using_thread_executor(IN_HANDLER),
            # Before 2.82, pydantic-ai doesn't call `external_event_waiter`.
            external_event_scope(_Awakeables()),
            replay_scope(),
            RunClock().installed(),
            keeping_sessions(),
        ):
            result = await super().wrap_run(ctx, handler=handler)
            last = result.all_messages()[-1]
            if isinstance(last, ModelRequest):  # the results of output tools
                stamp(last)
            return result

    async def wrap_tool_execute(self, ctx: RunContext[AgentDepsT], **options: Any) -> Any:
        if not self.in_durable_context:
            return await super().wrap_tool_execute(ctx, **options)
        name = options["call"].tool_name
        with calling_tool(ctx, name), ContextGuard(name, ctx):
            return await super().wrap_tool_execute(ctx, **options)

    async def after_output_validate(self, ctx: RunContext[AgentDepsT], **options: Any) -> Any:
        check_output_type(options["output_context"].output_type, self._location)
        return await super().after_output_validate(ctx, **options)

    async def _model_request_stream_operation(self, params: Any) -> Any:
        result = await capture_events(super()._model_request_stream_operation, params)
        if not hasattr(result, "events") and super()._model_stream_event_handler() is None:
            warn_of_mistake(
                "lost-deltas",
                f"the agent at {self._location} streams a response whose deltas can't be replayed, "
                "so the handler receives each part as a single event. To receive the deltas, use "
                "`Durable(event_stream_handler=...)`",
            )
        return result

    def _model_stream_event_handler(self) -> EventStreamHandler[AgentDepsT] | None:
        return tap_events(super()._model_stream_event_handler())

    def _find_model_id(self, model: Model) -> str | None:
        """Returns the ID by which a step can look up a model, registering the model if needed.

        The base class rejects models that weren't registered in advance. Our steps run in the same
        process as their handler, so such a model is simply kept in memory under a new ID.
        """
        try:
            return super()._find_model_id(model)
        except UserError:
            name = f"{model.model_id}{_INSTANCE}{id(model)}"
            self._instances[name] = model
            return name

    async def resolve_model_id(
        self, ctx: ModelResolutionContext[AgentDepsT], *, model_id: str
    ) -> Model | None:
        found = self._instances.get(model_id)
        return found or await super().resolve_model_id(ctx, model_id=model_id)

    async def before_model_request(
        self, ctx: RunContext[AgentDepsT], request_context: ModelRequestContext
    ) -> ModelRequestContext:
        stamp(ctx.messages[-1])
        return await super().before_model_request(ctx, request_context)

    async def after_model_request(
        self,
        ctx: RunContext[AgentDepsT],
        *,
        request_context: ModelRequestContext,
        response: ModelResponse,
    ) -> ModelResponse:
        stamp(response)
        return response

    def get_default_run_id(self) -> str | None:
        return str(uuid4()) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def get_run_clock(self) -> Callable[[], datetime] | None:
        return now if self.in_durable_context else None

    async def _patched(self, patch_id: str) -> bool:
        """Returns whether Pydantic AI should use the new behaviour identified by ``patch_id``.

        The result is False for invocations that passed this point before the library was upgraded,
        so that they replay their original code path.
        """
        return changed(patch_id)

    async def durable_sleep(self, seconds: float) -> None:
        """Waits with a durable timer."""
        await asyncio.sleep(seconds)

    def external_event_waiter(self) -> ExternalEventWaiter:
        """Returns the object through which tools wait for external events, such as approvals.

        Each wait creates an awakeable, whose ID serves as the event's token.
        """
        return _Awakeables()


class _Tools:
    """A callable that decides whether a tool runs as a step.

    It returns the options for that step, or False if the tool runs in the handler.
    """

    def __init__(self, default: StepOptions) -> None:
        self._default = default

    def __call__(
        self, operation_id: DurableOperationId, tool: object | None, name: str
    ) -> StepOptions | Literal[False]:
        if not isinstance(tool, FunctionToolsetTool):
            return self._default
        function = find_function(tool)
        if isinstance(function, Step):
            return function.options
        return False if tool.is_async else self._default


class _Steps(JournalCallableOperationBackend[StepOptions]):
    """The backend through which Pydantic AI runs model requests and tool calls as steps."""

    def __init__(
        self, agent_name: str, location: str, config: RoleBasedOperationConfig[StepOptions]
    ) -> None:
        super().__init__(agent_name=agent_name, config=config)
        self._agent_name = agent_name
        self._location = location

    def execution_attempt(self) -> int:
        return current_step().attempt

    async def execute(
        self,
        *,
        operation_id: DurableOperationId,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        config: StepOptions,
    ) -> object:
        has_run, clock = False, current().clock
        is_request = isinstance(operation_id, ModelRequestId)
        session = find_session(cache_key[-1], self._location) if _is_mcp(operation_id) else None
        call = session.call if session else None
        if isinstance(operation_id, ToolsetCallToolId) and operation_id.toolset_kind == "dynamic":
            call = partial(call_unmanaged, earlier=find_recorded_labels(), location=self._location)

        async def attempt() -> dict[str, Any]:
            nonlocal has_run
            has_run = True
            try:
                outcome = await call(body) if call else {"value": await body()}
                value: Any = outcome["value"]
                if is_request and "events" in value:
                    outcome.update(value=value["response"], events=pack_events(value["events"]))
                return outcome | {"ended_ms": clock.now_ms()}
            except OutsideHandler as error:
                text = (
                    "a tool that waits for input or calls handlers must be `async` and must not "
                    "use @step"
                )
                raise OutsideHandler(f"{error}: {text}") from error
            except Exception as error:  # bulkhead: the step decides whether to retry
                if recorded := _settle_error(error, config, is_request):
                    return {"error": recorded}
                raise

        work = step(
            attempt,
            name=config.name or self._readable(operation_id, name),
            retry=config.retry,
            timeout=config.timeout,
            at_most_once=config.at_most_once,
        )
        with using_policy(_choose_policy(operation_id)):
            result = work()
        _watch_deps(result, cache_key)
        outcome = await result
        record_durable_unit(executed=has_run)
        if "error" in outcome:
            raise decode_error(outcome["error"])
        move_clock(outcome["ended_ms"])
        if session is not None:
            session.label = outcome.get("session")
        if "sessions" in outcome:
            find_recorded_labels().update(outcome["sessions"])
        if "events" in outcome:
            return restore_events(outcome["value"], outcome["events"])
        return outcome["value"]

    def _readable(self, operation_id: DurableOperationId, name: str) -> str:
        """Shortens Pydantic AI's internal name for an operation to a readable step name.

        A tool call is named after the tool. Other operations are prefixed with the agent's name, as
        in ``helper model``.
        """
        operation = name.removeprefix(f"{self._agent_name}__")
        if isinstance(operation_id, ToolsetCallToolId) and ":" in operation:
            return operation.rpartition(":")[2]
        if isinstance(operation_id, ModelRequestId):
            operation = re.sub(rf"{_INSTANCE}\d+", "", operation).replace(".request", "")
        return f"{self._agent_name} {operation}"


class _Awakeables(ExternalEventWaiter):
    """Implements Pydantic AI's external events with awakeables.

    The token passed to ``ask`` is the awakeable's ID, so a client can deliver the event with
    ``client.resolve(token, answer)``.
    """

    async def wait(
        self,
        name: str,
        *,
        ask: Callable[[str], Awaitable[JsonValue]],
        timeout: timedelta | None,  # noqa: ASYNC109
    ) -> JsonValue:
        hook = awakeable(object)

        async def hand_over() -> JsonValue:
            return await ask(hook.id)

        answer = await step(hand_over, name=name)()
        if answer is not None:
            return answer
        try:
            async with asyncio.timeout(timeout.total_seconds() if timeout is not None else None):
                return cast("JsonValue", await hook)
        except TimeoutError:
            raise ExternalEventError(f"there was no answer within {timeout}") from None
        except TerminalError as error:
            raise ExternalEventError(error.message) from error


def _is_mcp(operation_id: DurableOperationId) -> bool:
    return isinstance(operation_id, ToolsetCallToolId) and operation_id.toolset_kind == "mcp"


def _choose_policy(operation_id: DurableOperationId) -> CallerPolicy | None:
    if isinstance(operation_id, ModelRequestId):
        return RequestPolicy()
    # An MCP call's exceptions come from the client, not from the tool.
    is_tool = isinstance(operation_id, ToolsetCallToolId) and not _is_mcp(operation_id)
    return caller_policy.get() if is_tool else None


def _settle_error(error: Exception, config: StepOptions, is_request: bool) -> dict[str, Any] | None:
    """Returns an error's recorded form, or None to leave the error to the step's policies.

    Raises:
        StepFailed: The error is non-retryable, and has no recorded form.
        RetryLater: The provider has specified when to retry.
    """
    is_final = isinstance(error, config.final) or _is_final(error, is_request)
    if config.at_most_once and not is_final:
        return None  # only the tool's own policy may permit a retry
    if (is_final or current_step().is_last_attempt) and (recorded := encode_error(error)):
        return recorded  # as the step's result, so that its class survives a replay
    if is_request and is_bad_response(error):
        return None
    text = f"{type(error).__name__}: {error}"
    if is_final:
        raise StepFailed(text) from error
    if not is_request and isinstance(error, ModelAPIError):
        report_subagent()  # the only sign of a subagent that lacks ``Durable``
    delay_s = model_error_retry_after(error, maximum=_LONGEST_WAIT_S)
    if delay_s is not None:
        raise RetryLater(delay_s, text) from error
    return None


def _is_final(error: Exception, is_request: bool) -> bool:
    """Returns whether an error from a model request or a tool is non-retryable."""
    if isinstance(error, FallbackExceptionGroup):
        return all(_is_final(each, is_request) for each in error.exceptions)
    if isinstance(error, UserError | PydanticUserError):
        return False  # a retry succeeds once the code or its settings are fixed
    if isinstance(error, ModelRequestRejectedError | ModelQuotaExceededError):
        return True
    if isinstance(error, _MAY_HEAL):
        return False
    return (is_refused if is_request else has_final_status)(error) or is_non_retryable(error)


@isolating_check()
def _watch_deps(result: Awaitable[Any], inputs: tuple[object, ...]) -> None:
    """Warns if a step is a tool that modifies ``ctx.deps``."""
    match inputs:
        case str(name), _, RunContext() as ctx, tool:
            schema = getattr(getattr(tool, "call_func", None), "__self__", None)
            watch_changes(result, name, getattr(schema, "function", type(tool)), [ctx])
