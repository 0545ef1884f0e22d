"""MCP servers for the OpenAI Agents SDK, with each call running as a step."""

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from agents.mcp import MCPServer
from mcp.types import CallToolResult, GetPromptResult, ListPromptsResult, Tool
from pydantic import TypeAdapter

from perdure.sdk.api.steps import step
from perdure.sdk.errors import StepFailed
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry

R = TypeVar("R")
_WRONG_REQUEST = range(-32700, -32599)  # JSON-RPC error codes


class DurableMCPServer(MCPServer):
    """Wraps an MCP server so that each call made from a handler is a step.

        shop = DurableMCPServer(lambda: MCPServerStdio({"command": "shop-tools"}, name="shop"))
        agent = Agent("helper", mcp_servers=[shop])

    Each call opens its own connection, so you don't need to connect or close the server.

    Args:
        make: A function that returns a new, unconnected ``MCPServer``.
        retry: The ``Retry`` policy for calls. By default, they are retried forever. Errors that a
            tool reports in its result are passed to the model instead.
    """

    def __init__(self, make: Callable[[], MCPServer], *, retry: Retry = UNTIL_IT_WORKS) -> None:
        self._make = make
        self._retry = retry
        self._unconnected = make()

    def __getattr__(self, name: str) -> Any:
        """Delegates to the wrapped server for settings, such as which tools require approval."""
        if name.startswith("__") or name == "_unconnected":
            raise AttributeError(name)
        return getattr(self._unconnected, name)

    @property
    def name(self) -> str:
        return self._unconnected.name

    async def connect(self) -> None:
        """Does nothing, because each call opens its own connection."""

    async def cleanup(self) -> None:
        """Does nothing, because each call closes its own connection."""

    async def list_tools(self, run_context: Any = None, agent: Any = None) -> list[Tool]:
        return await self._record(
            "tools", list[Tool], lambda server: server.list_tools(run_context, agent)
        )

    async def call_tool(
        self, tool_name: str, arguments: dict[str, Any] | None, meta: dict[str, Any] | None = None
    ) -> CallToolResult:
        options = {"meta": meta} if meta is not None else {}
        return await self._record(
            tool_name,
            CallToolResult,
            lambda server: server.call_tool(tool_name, arguments, **options),
        )

    async def list_prompts(self) -> ListPromptsResult:
        return await self._record(
            "prompts", ListPromptsResult, lambda server: server.list_prompts()
        )

    async def get_prompt(
        self, name: str, arguments: dict[str, Any] | None = None
    ) -> GetPromptResult:
        return await self._record(
            name, GetPromptResult, lambda server: server.get_prompt(name, arguments)
        )

    async def _record(
        self, name: str, kind: type[R], request: Callable[[MCPServer], Awaitable[R]]
    ) -> R:
        codec = TypeAdapter(kind)

        async def attempt() -> Any:
            server: Any = self._make()
            try:
                await server.connect()
                return codec.dump_python(await request(server), mode="json", by_alias=True)
            except Exception as error:  # bulkhead: the step decides whether to retry
                if getattr(getattr(error, "error", None), "code", None) in _WRONG_REQUEST:
                    raise StepFailed(f"{type(error).__name__}: {error}") from error
                raise
            finally:
                await server.cleanup()

        recorded = await step(attempt, name=f"{self.name} {name}", retry=self._retry)()
        return codec.validate_python(recorded)
