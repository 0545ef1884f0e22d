"""Keeps the session of a stateful MCP server open between the steps of a pydantic-ai run.

A session can't survive a crash or a suspension. Each call therefore records a random label for its
session, which lets the next call report that the server's state is gone.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from perdure.ai.mcp_labels import Labels, label_session, watching_sessions
from perdure.ai.mcp_sessions import Session, warn_of_lost_session
from perdure.sdk.runtime.handler_attempt import current

_METHOD_NOT_FOUND = -32601  # a JSON-RPC error code
_sessions = ContextVar[dict[str, "ToolsetSession"]]("mcp_sessions")


class ToolsetSession(Session):
    """One run's calls to an ``MCPToolset``."""

    label: int | None = None  # the session of the last call, even if that call was replayed

    def __init__(self, toolset: Any, location: str) -> None:
        super().__init__()
        self._toolset = toolset
        self._location = location

    async def call(self, request: Callable[[], Awaitable[object]]) -> dict[str, Any]:
        """Calls a tool from a step, and returns its result with the session's label."""
        connection, client = self.connect(_Entry(self._toolset)), self._toolset.client
        try:
            async with connection.use():
                if client.is_connected() and client.transport.get_session_id():
                    await _check_session(client)
                value = await request()
                label = label_session(client)
                if label is None or getattr(client.transport, "keep_alive", False):
                    connection.retire()  # no state depends on it
        except BaseException:
            connection.retire()
            raise
        if self.label not in (None, label):
            warn_of_lost_session(f"{self._toolset.id} of the agent at {self._location}")
        return {"value": value, "session": label}


@contextmanager
def keeping_sessions() -> Iterator[None]:
    """Keeps MCP sessions open until the block ends."""
    sessions = dict[str, ToolsetSession]()
    token = _sessions.set(sessions)
    try:
        yield
    finally:
        for session in sessions.values():
            session.close()
        with suppress(ValueError):  # the garbage collector closes coroutines in any context
            _sessions.reset(token)


def find_session(tool: Any, location: str) -> ToolsetSession:
    """Returns the current run's session for a tool of the agent defined at ``location``."""
    sessions, toolset = _sessions.get({}), tool.toolset
    if toolset.id not in sessions:
        session = sessions[toolset.id] = ToolsetSession(toolset, location)
        current().cleanups += (session.close,)
    return sessions[toolset.id]


async def call_unmanaged(
    request: Callable[[], Awaitable[object]], earlier: Labels, location: str
) -> dict[str, Any]:
    """Calls a tool of a dynamic toolset, which opens its own sessions, and adds their labels."""
    with watching_sessions(earlier, f"a dynamic toolset of the agent at {location}") as labels:
        value = await request()
    return {"value": value, "sessions": labels} if labels else {"value": value}


class _Entry:
    """Enters a toolset, which stays connected until all its users have exited."""

    def __init__(self, toolset: Any) -> None:
        self._toolset = toolset
        self._stack = AsyncExitStack()

    async def connect(self) -> None:
        await self._stack.enter_async_context(self._toolset)

    async def cleanup(self) -> None:
        await self._stack.aclose()


async def _check_session(client: Any) -> None:
    """Fails the attempt if a session has expired, which a tool call would report to the model."""
    try:
        await client.ping()
    except Exception as error:  # bulkhead: the step reconnects and retries
        if getattr(getattr(error, "error", None), "code", None) != _METHOD_NOT_FOUND:
            raise ConnectionError(f"the MCP session has ended: {error}") from error
