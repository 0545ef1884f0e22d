"""Keeps an MCP connection open across the steps of one attempt, for servers that have state."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from perdure.sdk.mistakes import warn_of_mistake

_tasks = set[asyncio.Task[None]]()  # the event loop holds only weak references


class Connection:
    """A connection in its own task, because the task that opens one must also close it."""

    def __init__(self, server: Any, *, has_missed_calls: bool) -> None:
        self.server = server
        self.has_missed_calls = has_missed_calls  # true if earlier tool calls went elsewhere
        self.has_responded = False
        self.is_retired = False
        self._users = 0
        self._error: Exception | None = None
        self._is_ready, self._is_unneeded = asyncio.Event(), asyncio.Event()
        self._task = asyncio.create_task(self._hold())
        _tasks.add(self._task)
        self._task.add_done_callback(_tasks.discard)

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Any]:
        """Yields the connected server, which stays open until the block ends."""
        self._users += 1
        try:
            await self._is_ready.wait()
            if self._error is not None:
                raise self._error
            yield self.server
            self.has_responded = True
        finally:
            self._users -= 1
            self._close_if_unneeded()
            if self._is_unneeded.is_set():
                await asyncio.wait([self._task])

    def retire(self) -> None:
        """Closes the connection once its current calls have finished. Any thread may call this."""
        self.is_retired = True
        with suppress(RuntimeError):  # the loop is closed, and has cancelled the task
            self._task.get_loop().call_soon_threadsafe(self._close_if_unneeded)

    def _close_if_unneeded(self) -> None:
        if self.is_retired and not self._users and not self._is_unneeded.is_set():
            self._is_unneeded.set()
            if not self._is_ready.is_set():
                self._task.cancel()

    async def _hold(self) -> None:
        try:
            await self.server.connect()
            self._is_ready.set()
            await self._is_unneeded.wait()
        except Exception as error:  # bulkhead: the waiting calls raise it
            self._error = error
        finally:
            self.is_retired = True
            self._is_ready.set()
            await self.server.cleanup()


class Session:
    """A handler's calls to one server, which share a connection until the session is closed."""

    def __init__(self) -> None:
        self.has_called_tool = False  # includes replayed calls
        self._connection: Connection | None = None
        self._is_closed = False

    def connect(self, server: Any) -> Connection:
        """Returns the open connection if it has the parameters of ``server``, or else a new one.

        The parameters may contain a token or an idempotency key that is valid for only one call.
        """
        connection = self._connection
        if connection is not None and _parameters(connection.server) != _parameters(server):
            connection.retire()
        if connection is None or connection.is_retired:
            connection = Connection(server, has_missed_calls=self.has_called_tool)
            self._connection = connection
        if self._is_closed:
            connection.retire()
        return connection

    def close(self) -> None:
        self._is_closed = True
        if self._connection is not None:
            self._connection.retire()


def warn_of_lost_session(server: str) -> None:
    warn_of_mistake(
        "mcp-reconnected",
        f"the MCP server {server} was reconnected between two tool calls, as happens after "
        "a suspension or a failure, and has lost any state of the earlier session. If its tools "
        "depend on such state, store it outside the session and pass its ID as an argument",
    )


def _parameters(server: Any) -> Any:
    return getattr(server, "params", None)
