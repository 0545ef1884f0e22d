"""The HTTP client, which maintains a connection pool for each origin.

``HttpClient.open`` returns a stream immediately. If no connection has capacity, the stream is
queued until one does.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, cast

from perdure.core.clock import Clock, SystemClock
from perdure.core.entropy import Entropy
from perdure.core.limits import CONNECT_TIMEOUT_MS
from perdure.web.client_connection import ClientConnection
from perdure.web.client_limits import ClientLimits
from perdure.web.client_tls import ClientTls
from perdure.web.codec_interface import Headers
from perdure.web.in_process import InProcessServer
from perdure.web.name_resolution import Resolve, resolve_host
from perdure.web.origin_pool import ClientStatistics, CodecFactory, Pool, PoolContext
from perdure.web.request_stream import Origin, RequestStream, StreamListener

__all__ = ["ClientLimits", "ClientStatistics", "CodecFactory", "HttpClient"]

if TYPE_CHECKING:  # Imported lazily to speed up startup.
    from perdure.web.reverse_pool import Arrival, ArrivingPool, WorkerPresence


class HttpClient:
    """An asynchronous HTTP/1.1 and HTTP/2 client, with a connection pool for each origin.

    ``in_process`` maps host names to applications in this process, which are called without a
    socket. ``make_tls`` creates TLS contexts, which are cached until ``tls_version`` returns a
    different value, for example because a certificate file has changed. To share that cache between
    clients, pass ``tls`` instead.
    """

    def __init__(
        self,
        make_codec: CodecFactory,
        entropy: Entropy,
        connect_timeout_ms: int = CONNECT_TIMEOUT_MS,
        limits: ClientLimits | None = None,
        make_tls: Callable[[], ssl.SSLContext] = ssl.create_default_context,
        clock: Clock | None = None,
        resolve: Resolve = resolve_host,
        in_process: Mapping[str, InProcessServer] | None = None,
        tls_version: Callable[[], object] = lambda: None,
        tls: ClientTls | None = None,
    ) -> None:
        bounds = limits or ClientLimits()
        self.ping_timeout_ms = bounds.keep_alive_timeout_ms
        self._in_process = in_process or {}
        self._context = PoolContext(
            make_codec,
            entropy,
            connect_timeout_ms,
            bounds,
            tls or ClientTls(make_tls, tls_version),
            clock or SystemClock(),
            resolve,
        )
        self._pools: dict[Origin, Pool] = {}
        self.on_workers_changed: Callable[[Origin, WorkerPresence], None] = _ignore
        """Called when an origin's connected workers change. See ``ArrivingPool``."""

    def open(
        self,
        origin: Origin,
        method: str,
        target: str,
        headers: Headers,
        listener: StreamListener,
        may_resume: Callable[[], bool] | None = None,
        worker_id: str = "",
    ) -> RequestStream:
        """Starts a request, and returns a stream to write its body to.

        The response is delivered to ``listener``. If ``worker_id`` is given, only that connected
        worker may receive the request. ``may_resume`` is called before sending data that flow
        control has held back, and can return False to delay it further.
        """
        server = self._in_process.get(origin.host)
        if server is not None:
            return server.open(method, target, headers, listener)
        pool = self._pools.get(origin)
        if pool is None:
            pool = self._add_pool(origin)
        stream = RequestStream((method.encode(), target.encode(), headers), listener, may_resume)
        if worker_id:
            cast("ArrivingPool", pool).submit_to(worker_id, stream)
        else:
            pool.submit(stream)
        return stream

    def is_in_process(self, origin: Origin) -> bool:
        """Returns whether an origin is served inside this process."""
        return origin.host in self._in_process

    def take(
        self, origin: Origin, arrival: "Arrival", transport: asyncio.Transport
    ) -> ClientConnection:
        """Adds a worker-initiated connection to the pool for ``origin``."""
        from perdure.web.reverse_pool import ArrivingPool  # deferred to speed up startup

        pool = self._pools.get(origin) or self._add_pool(origin)
        assert isinstance(pool, ArrivingPool)
        return pool.take(arrival, transport)

    def _add_pool(self, origin: Origin) -> Pool:
        pool: Pool
        if origin.is_connected:
            from perdure.web.reverse_pool import ArrivingPool

            pool = ArrivingPool(origin, self._context, lambda *args: self.on_workers_changed(*args))
        else:
            pool = Pool(origin, self._context)
        self._pools[origin] = pool
        return pool

    def unsent_bytes(self, origin: Origin) -> int:
        """Returns the number of outgoing bytes still buffered for the given origin."""
        pool = self._pools.get(origin)
        return pool.unsent_bytes() if pool is not None else 0

    def statistics(self) -> ClientStatistics:
        return sum((pool.statistics() for pool in self._pools.values()), ClientStatistics())

    def close(self) -> None:
        """Closes all connections, and fails their open and queued streams.

        In-process requests aren't affected.
        """
        for pool in self._pools.values():
            pool.close()


def _ignore(origin: Origin, now: "WorkerPresence") -> None:
    """The default ``on_workers_changed`` callback, which does nothing."""
