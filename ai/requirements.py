"""What each adapter needs from its framework, including every private name that it relies on."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from perdure.core.private_names import IncompatibleLibrary, Library, find_version, require_names


class Adapter(NamedTuple):
    module: str
    extra: str
    oldest: str
    """The oldest supported version of the framework, which is the first of the libraries."""
    libraries: tuple[Library, ...]


_CHAT_MODEL = "langchain_core.language_models:BaseChatModel"
_DURABILITY = "pydantic_ai.durable_exec:BaseDurabilityCapability"

_LANGGRAPH_NAMES = (
    "langgraph._internal._constants#__pregel_runtime",
    "langgraph._internal._constants#__pregel_scratchpad",
    "langgraph._internal._constants#__pregel_send",
    "langgraph._internal._constants#__pregel_stream",
    "langgraph._internal._scratchpad#get_null_resume",
    "langgraph._internal._scratchpad#interrupt_counter",
    "langgraph._internal._scratchpad#resume",
    "langgraph._internal._scratchpad#subgraph_counter",
    "langgraph.errors#_langgraph_invalid_resume",
    "langgraph.graph.message:_coerce_to_messages",
    "langgraph.graph.ui:uuid4",
    "langgraph.pregel._messages#seen",
    "langgraph.pregel._messages#stream",
    "langgraph.pregel._messages:StreamMessagesHandler._emit",
    "langgraph.pregel._messages:_dict_with_id",
    "langgraph.pregel._messages:_map_messages",
    "langgraph.pregel._messages:_stamped",
    "langgraph.pregel._loop#checkpoint_config",
    "langgraph.pregel._loop:AsyncPregelLoop.amatch_cached_writes",
    "langgraph.pregel._runner:arun_with_retry",
)
_PREBUILT_NAMES = (
    "langgraph.prebuilt.tool_node#_awrap_tool_call",
    "langgraph.prebuilt.tool_node#_handle_tool_errors",
    "langgraph.prebuilt.tool_node:ToolNode._arun_one",
    "langgraph.prebuilt.tool_node:_default_handle_tool_errors",
    "langgraph.prebuilt.tool_node:_infer_handled_types",
)
_LANGCHAIN_NAMES = (
    f"{_CHAT_MODEL}._agenerate",
    f"{_CHAT_MODEL}._astream",
    f"{_CHAT_MODEL}._generate",
    f"{_CHAT_MODEL}._get_ls_params",
    f"{_CHAT_MODEL}._llm_type",
    f"{_CHAT_MODEL}._serialized",
    f"{_CHAT_MODEL}._should_stream",
    f"{_CHAT_MODEL}._should_use_protocol_streaming",
    f"{_CHAT_MODEL}._stream",
    f"{_CHAT_MODEL}._streaming_disabled",
    "langchain_core.callbacks.manager:_ahandle_event_for_handler",
    "langchain_core.language_models.chat_models:achunks_to_events",
    "langchain_core.runnables.config:run_in_executor",
    "langchain_core.runnables.configurable:DynamicRunnable._prepare",
    "langchain_core.tools:BaseTool._parse_input",
    "langchain_core.tracers.context:_configure_hooks",
    "langchain_core.tracers.event_stream#send_stream",
    "langchain_core.tracers.memory_stream#_queue",
)
_AGENTS_NAMES = (
    "agents.models._retry_runtime:provider_managed_retries_disabled",
    "agents.run_internal.prompt_cache_key#_supports_default_prompt_cache_key",
    "agents.run_internal.prompt_cache_key#run_state",
    "agents.run_internal.prompt_cache_key:PromptCacheKeyResolver.resolve",
    "agents.run_internal.tool_execution:_invoke_function_tool_with_metadata",
    "agents.tool#_function_tool",
    "agents.tool:_FailureHandlingFunctionToolInvoker",
    "agents.tool:_invoke_function_tool_with_metadata",
    "agents.usage#_agents_sdk_raw_usage",
    "agents.usage#_agents_sdk_request_completed_without_usage",
    "agents:Model._get_request_settings",
)
_DECISION_NAMES = ("agents.items:_StreamResponseControl", "agents.models.interface#_agents_control")
_OPENAI_NAMES = ("openai._models#_request_id", "openai._models:construct_type")
_PYDANTIC_NAMES = (
    f"{_DURABILITY}._find_model_id",
    f"{_DURABILITY}._model_request_stream_operation",
    f"{_DURABILITY}._model_stream_event_handler",
    "pydantic_ai._utils:group_by_temporal",
    "pydantic_ai.capabilities:Hooks._get",
    "pydantic_ai.durable_exec._utils:StreamedActivityResult",
)
_ADK_NAMES = (
    "google.adk.agents.readonly_context#_invocation_context",
    "google.adk.models:BaseLlm._supports_dynamic_instruction_routing",
    "google.adk.plugins:PluginManager.run_after_tool_callback",
    "google.adk.plugins:PluginManager.run_before_tool_callback",
    "google.adk.plugins:PluginManager.run_on_tool_error_callback",
)

LANGGRAPH = Adapter(
    "perdure.ai.langgraph",
    "langgraph",
    "1.3",
    (
        Library("langgraph", "1.3.5", _LANGGRAPH_NAMES),
        Library("langgraph-prebuilt", "1.2.0", _PREBUILT_NAMES),
        Library("langchain-core", "1.9.6", _LANGCHAIN_NAMES),
    ),
)
OPENAI_AGENTS = Adapter(
    "perdure.ai.openai_agents",
    "openai-agents",
    "0.28",
    (
        Library("openai-agents", "0.30.0", _AGENTS_NAMES),
        Library("openai-agents", "0.30.0", _DECISION_NAMES, since=(0, 30)),
        Library("openai", "3.74.1", _OPENAI_NAMES),
    ),
)
PYDANTIC_AI = Adapter(
    "perdure.ai.pydantic_ai",
    "pydantic-ai",
    "2.81",
    (
        Library("pydantic-ai-slim", "2.82.0", _PYDANTIC_NAMES),
        Library("pydantic-ai-slim", "2.82.0", (f"{_DURABILITY}._patched",), since=(2, 82)),
    ),
)
GOOGLE_ADK = Adapter(
    "perdure.ai.google_adk", "google-adk", "2.17", (Library("google-adk", "2.17.1", _ADK_NAMES),)
)


@contextmanager
def importing(adapter: Adapter) -> Iterator[None]:
    """Checks an adapter's framework, and explains why the imports in the block fail, if they do."""
    try:
        require_names(adapter.module, *adapter.libraries, extra=adapter.extra)
        yield
    except IncompatibleLibrary:
        raise
    except ImportError as failure:
        framework, command = adapter.libraries[0], f"pip install 'perdure[{adapter.extra}]'"
        if (version := find_version(framework.name)) is None:
            raise ImportError(
                f"{adapter.module} needs {framework.name} {adapter.oldest} or newer: {command}"
            ) from failure
        raise IncompatibleLibrary(
            f"{adapter.module} can't import {framework.name} {version}: {failure}. Upgrade "
            "perdure, or install a version that is known to work: "
            f"{command} {framework.name}=={framework.tested}"
        ) from failure
