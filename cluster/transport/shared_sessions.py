"""Sessions for requests to an address, which a node sends when it has no session to a member there.

Connecting takes several round trips, which on a slow link or a busy machine is longer than most
requests wait. All requests to an address therefore share one session, and its handshake continues
when they give up, so that their retries find it open.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar

from perdure.cluster.protocol.message_codec import Request
from perdure.cluster.transport.session import Session
from perdure.core.errors import PerdureError, Unreachable

# An unused session stays open for at least this long, which exceeds the delay between retries.
SHARED_SESSION_IDLE_MS = 3_000

R = TypeVar("R")


class SharedSessions:
    """Opens a session to an address on demand, and closes it when it is no longer used.

    Args:
        connect: Opens a session to an address, or raises ``PerdureError``.
        start: Runs a task until the fabric is closed.
    """

    def __init__(
        self,
        connect: Callable[[str], AbstractAsyncContextManager[Session]],
        start: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self._connect = connect
        self._start = start
        self._shared: dict[str, _Shared] = {}

    async def request(self, address: str, request: Request[R], timeout_s: float) -> R:
        """Implements ``Transport.request_at``. The timeout includes the wait for the handshake."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        shared = self._shared.get(address)
        if shared is None or shared.has_ended:
            shared = self._shared[address] = _Shared()
            task = self._start(self._keep_open(address, shared))
            task.add_done_callback(lambda _: self._forget(address, shared))
        shared.requests += 1
        try:
            if not shared.opened.done():
                await asyncio.wait([shared.opened], timeout=timeout_s)
            if not shared.opened.done():
                raise no_answer(address, "no response in time")
            if isinstance(session := shared.opened.result(), PerdureError):
                raise session
            response: R = await session.request(request, max(deadline - loop.time(), 0.0))
            return response
        finally:
            shared.requests -= 1
            shared.used_at = loop.time()

    async def _keep_open(self, address: str, shared: "_Shared") -> None:
        loop, idle_s = asyncio.get_running_loop(), SHARED_SESSION_IDLE_MS / 1000
        try:
            async with self._connect(address) as session:
                shared.opened.set_result(session)
                while True:
                    since = loop.time()
                    await asyncio.sleep(idle_s)
                    if not session.is_open or (not shared.requests and shared.used_at < since):
                        return
        except PerdureError as failure:
            shared.opened.set_result(failure)

    def _forget(self, address: str, shared: "_Shared") -> None:
        if self._shared.get(address) is shared:
            del self._shared[address]
        if not shared.opened.done():  # The task was cancelled.
            shared.opened.set_result(Unreachable("this node is stopping"))


def no_answer(address: str, reason: str) -> Unreachable:
    return Unreachable(
        f"no node answers at {address} ({reason}): check the address, and that the node is running"
    )


class _Shared:
    """The session to one address, from the start of its handshake."""

    def __init__(self) -> None:
        self.opened: asyncio.Future[Session | PerdureError] = asyncio.Future()
        self.requests = 0  # in progress
        self.used_at = 0.0  # when the last request ended

    @property
    def has_ended(self) -> bool:
        if not self.opened.done():
            return False
        session = self.opened.result()
        return isinstance(session, PerdureError) or not session.is_open
