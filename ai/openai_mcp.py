"""MCP servers for the OpenAI Agents SDK, with each call running as a step."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Self, TypeVar

from agents import UserError
from agents.mcp import MCPServer
from mcp.types import CallToolResult, GetPromptResult, ListPromptsResult, Tool
from pydantic import TypeAdapter

from perdure.ai.mcp_sessions import Connection, Session, warn_of_lost_session
from perdure.sdk.api.steps import step
from perdure.sdk.errors import StepFailed
from perdure.sdk.retries import UNTIL_IT_WORKS, Retry
from perdure.sdk.runtime.handler_attempt import (
    HandlerAttempt,
    current_if_any,
    is_in_handler,
    running_handler_attempt,
)
from perdure.sdk.source_location import find_user_code
from perdure.sdk.steps.caller_policy import using_policy

R = TypeVar("R")
_WRONG_REQUEST = range(-32700, -32599)  # JSON-RPC error codes
_INVALID_REQUEST = -32600  # also reported for an expired session


class DurableMCPServer(MCPServer):
    """Wraps an MCP server so that each call made from a handler is a step.

        shop = DurableMCPServer(lambda: MCPServerStdio({"command": "shop-tools"}, name="shop"))
        agent = Agent("helper", mcp_servers=[shop])

    You don't need to connect or close the server. Each invocation has its own connection, which
    stays open until the handler finishes or suspends.

    Args:
        make: A function that returns a new, unconnected ``MCPServer``.
        retry: The ``Retry`` policy for calls. By default, they are retried forever. Errors that a
            tool reports in its result are passed to the model instead.
    """

    def __init__(self, make: Callable[[], MCPServer], *, retry: Retry = UNTIL_IT_WORKS) -> None:
        self._make = make
        self._retry = retry
        self._unconnected = make()
        self._location = find_user_code()
        self._sessions = dict[HandlerAttempt, Session]()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.cleanup()

    def __getattr__(self, name: str) -> Any:
        """Delegates to the wrapped server for settings, such as which tools require approval."""
        if name.startswith("__") or name == "_unconnected":
            raise AttributeError(name)
        return getattr(self._unconnected, name)

    @property
    def name(self) -> str:
        return self._unconnected.name

    async def connect(self) -> None:
        """Does nothing, because the first call opens the connection."""

    async def cleanup(self) -> None:
        """Closes the current invocation's connection, if it has one."""
        if is_in_handler():
            self._close_session(running_handler_attempt())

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
        codec, session, is_tool = TypeAdapter(kind), self._find_session(), kind is CallToolResult

        async def attempt() -> Any:
            connection = session.connect(self._make())
            try:
                async with connection.use() as server:
                    # An HTTP server that issues no session ID can't tell connections apart.
                    may_have_state = getattr(server, "session_id", "") is not None
                    if is_tool and connection.has_missed_calls and may_have_state:
                        warn_of_lost_session(f"at {self._location}")
                    return codec.dump_python(await request(server), mode="json", by_alias=True)
            except Exception as error:  # bulkhead: the step decides whether to retry
                if _is_wrong_request(error, connection):
                    raise StepFailed(f"{type(error).__name__}: {error}") from error
                connection.retire()
                raise

        with using_policy(None):  # exceptions come from the client here, not from the tool
            result = step(attempt, name=f"{self.name} {name}", retry=self._retry)()
        recorded = await result
        session.has_called_tool |= is_tool
        return codec.validate_python(recorded)

    def _find_session(self) -> Session:
        attempt = current_if_any()
        if attempt is None:
            session = Session()
            session.close()  # nothing would close it later, so it lasts for one call
            return session
        if attempt not in self._sessions:
            self._sessions[attempt] = Session()
            attempt.cleanups += (partial(self._close_session, attempt),)
        return self._sessions[attempt]

    def _close_session(self, attempt: HandlerAttempt) -> None:
        if (session := self._sessions.pop(attempt, None)) is not None:
            session.close()


def _is_wrong_request(error: Exception, connection: Connection) -> bool:
    if isinstance(error, UserError):  # the client checks arguments against the tools it has listed
        return "missing required parameters" in error.message
    code = getattr(getattr(error, "error", None), "code", None)
    return code in _WRONG_REQUEST and not (code == _INVALID_REQUEST and connection.has_responded)
