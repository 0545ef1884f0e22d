"""The readiness probe of ``perdure run --connect --ready-address``.

The supervisor answers it, so that one port covers all workers, stays open while they are replaced,
and responds even if a step blocks a worker's event loop.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from perdure.core.clock import SystemClock
from perdure.core.processes.worker_group import WorkerGroup
from perdure.core.processes.worker_process import WorkerFailed
from perdure.web.codec_selection import make_server_codec
from perdure.web.exchange import Exchange
from perdure.web.server import HttpServer

_PATH = "/ready"
_PORT_MAX = 65_535


@asynccontextmanager
async def serve_readiness(address: str, group: WorkerGroup) -> AsyncIterator[None]:
    """Answers ``GET /ready`` at ``address``, given as ``HOST:PORT``, until the block ends.

    Raises:
        WorkerFailed: The address is invalid or unavailable.
    """
    server = HttpServer(_Probe(group), partial(make_server_codec, "auto"), SystemClock())
    try:
        await server.listen(*_parse_address(address))
    except (OSError, ValueError) as error:
        raise WorkerFailed(f"--ready-address: can't listen on {address!r}: {error}") from error
    try:
        yield
    finally:
        await server.aclose(0)


class _Probe:
    """Succeeds once all workers have connected, and from then on while at least one is.

    Responses give no details, because the port requires no authentication.
    """

    body_bytes_max = 0

    def __init__(self, group: WorkerGroup) -> None:
        self._group = group

    def on_exchange(self, exchange: Exchange) -> None:
        if exchange.target.partition("?")[0] != _PATH:
            _respond(exchange, 404, f"not found: use GET {_PATH}")
        elif self._group.has_started and any(each.is_connected for each in self._group.serving):
            _respond(exchange, 200, "ready")
        else:
            _respond(exchange, 503, "the workers are not connected to the server: see their log")

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        _respond(exchange, 413, "the request must not have a body")


def _respond(exchange: Exchange, status: int, text: str) -> None:
    exchange.respond(status, [(b"content-type", b"text/plain")], f"{text}\n".encode())


def _parse_address(address: str) -> tuple[str, int]:
    host, colon, port = address.rpartition(":")
    if not (colon and port.isdecimal() and 0 < int(port) <= _PORT_MAX):
        raise ValueError(f"use HOST:PORT or :PORT, with a port from 1 to {_PORT_MAX}")
    return "" if host == "*" else host.strip("[]"), int(port)
