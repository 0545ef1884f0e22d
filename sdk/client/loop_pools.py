"""A connection pool for each event loop that uses a client.

A connection works only on the loop that opened it, but a client may outlive many loops. Flask, for
example, creates one for every request to an async view. Each pool therefore belongs to its loop,
and the client refers to it only weakly.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from perdure.core.entropy import SystemEntropy
from perdure.sdk.errors import OutsideStep
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.web.ack_timeout import ACK_TIMEOUT_MS
from perdure.web.client_limits import (
    CONNECTION_LIFETIME_MS,
    CONNECTIONS_PER_ORIGIN_MAX,
    ClientLimits,
)
from perdure.web.client_tls import ClientTls
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient

if TYPE_CHECKING:
    from perdure.sdk.client.tls import TlsFiles

# How often a pool checks whether it is still needed. An empty one costs only a little memory.
_CHECK_INTERVAL_S = 300
_ENTROPY = SystemEntropy()


class LoopPools:
    """A client's connection pools. Any thread may use this class."""

    def __init__(self, files: "TlsFiles | None") -> None:
        self._files = files
        # The pools share this, because loading the system's CAs takes longer than most requests.
        self._tls = (
            ClientTls(files.make_context, files.version)
            if files
            else ClientTls(ssl.create_default_context, lambda: None)
        )
        # Keyed by the loop's ID, because the loop itself would keep its pool alive.
        self._pools: WeakValueDictionary[tuple[int, bool], LoopPool] = WeakValueDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._files,)  # a copy opens its own connections

    def current(self, may_queue: bool = True) -> "LoopPool":
        """Returns the running loop's pool, creating it if necessary.

        If that pool is full and ``may_queue`` is false, a spare one is returned instead.
        """
        pool = self._open(is_spare=False)
        return pool if may_queue or not pool.is_full else self._open(is_spare=True)

    def _open(self, is_spare: bool) -> "LoopPool":
        key = id(asyncio.get_running_loop()), is_spare
        pool = self._pools.get(key)
        if pool is None or pool.is_retired:
            check_outside_handler("Client")
            make_codec = partial(make_client_codec, "auto")
            limits = ClientLimits(ack_timeout_ms=ACK_TIMEOUT_MS, lifetime_ms=CONNECTION_LIFETIME_MS)
            http = HttpClient(make_codec, _ENTROPY, limits=limits, tls=self._tls)
            pool = self._pools[key] = LoopPool(http)
        return pool

    def close(self) -> None:
        """Closes the running loop's pool now, and the others once their requests have finished."""
        for reference in self._pools.valuerefs():  # a copy, which other threads can't change
            if (pool := reference()) is None:
                continue
            if pool.loop is asyncio._get_running_loop():
                pool.close()
            else:
                with suppress(RuntimeError):  # the loop is closed
                    pool.loop.call_soon_threadsafe(pool.retire)


class LoopPool:
    """Ties an ``HttpClient`` to the running loop. Make each request inside a ``with`` block."""

    def __init__(self, http: HttpClient) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_retired = False
        self._http = http
        self._request_count = 0
        self._schedule_check()
        self._shutdown_hook = self._retire_at_shutdown()
        with suppress(StopIteration):
            self._shutdown_hook.asend(None).send(None)

    def __enter__(self) -> HttpClient:
        self._request_count += 1
        return self._http

    def __exit__(self, *_: object) -> None:
        self._request_count -= 1
        if self.is_retired:
            self.retire()

    @property
    def is_full(self) -> bool:
        """Whether another request may have to wait for a connection."""
        return self._request_count >= CONNECTIONS_PER_ORIGIN_MAX

    def retire(self) -> None:
        """Closes the pool as soon as no request is using it."""
        self.is_retired = True
        if not self._request_count:
            self.close()

    def close(self) -> None:
        """Closes the connections, and fails the requests that are using them."""
        self.is_retired = True
        self._timer.cancel()
        self._http.close()
        with suppress(StopIteration):  # otherwise, the loop would start a task to finalize it
            self._shutdown_hook.aclose().send(None)

    async def _retire_at_shutdown(self) -> AsyncGenerator[None]:
        """Stays suspended until the loop closes its async generators.

        That is the only notice that asyncio gives of a shutdown, apart from cancelling tasks. A
        task would block programs that wait for ``asyncio.all_tasks()``.
        """
        try:
            yield
        finally:
            if not self.is_retired:
                self.loop.call_soon(self.retire)  # a generator can't close itself

    def _schedule_check(self) -> None:
        # Between requests, only this timer keeps the pool alive. If a loop is dropped without a
        # shutdown, the garbage collector can therefore free both.
        self._timer = self.loop.call_later(_CHECK_INTERVAL_S, self._check, context=Context())

    def _check(self) -> None:
        if self._request_count or self._http.statistics().connections:
            self._schedule_check()
        else:
            self.close()


def check_outside_handler(client_name: str) -> None:
    """Raises ``OutsideStep`` if the running loop is a handler's, which can't have connections."""
    if is_in_handler():
        raise OutsideStep(
            f"a handler can't make requests with {client_name}, because a replay would repeat "
            "them. Call the other handler directly, or move this into a function with @step"
        )
