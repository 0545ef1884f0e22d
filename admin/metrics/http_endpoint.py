"""The HTTP application on the node port: ``/health``, ``/ready`` and ``/metrics``.

A starting node may wait hours for its cluster. The port therefore opens at the very beginning of
startup, so that a process supervisor sees that the node is alive and doesn't restart it.

A scrape reads all statistics in one event loop iteration. It then renders them in a thread, to
avoid delaying other requests.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.access.authenticator import Authenticator, check_permission, rejection_headers
from perdure.access.permissions import Permission
from perdure.core.errors import BodyTooLarge, MethodNotAllowed, NotFound, PerdureError
from perdure.core.executor import Executor
from perdure.core.limits import ADMIN_BODY_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import spawn_critical
from perdure.node.ingress.node_health import NodeHealth
from perdure.web.server import Exchange

if TYPE_CHECKING:  # This pulls in half of the node's modules, which early startup doesn't need.
    from perdure.admin.metrics.node_statistics import NodeStatistics

log = logger("metrics")

_JSON = (b"content-type", b"application/json")


class MetricsEndpoint:
    """Serves the node's liveness probe, readiness probe and metrics over HTTP.

    The probes work while the node is still starting. Metrics are available once it has started.

    Args:
        thread: The executor in which metrics are rendered.
        covers_machine: Whether probes and scrapes include the machine's other engine processes.
        sibling_sockets: The admin sockets of those processes.
    """

    def __init__(
        self,
        cluster_name: str,
        node_name: str,
        health: NodeHealth,
        thread: Executor,
        *,
        covers_machine: bool = False,
        sibling_sockets: Sequence[Path] = (),
    ) -> None:
        self.body_bytes_max = ADMIN_BODY_BYTES_MAX
        self.thread = thread
        self._health = health
        self._covers_machine = covers_machine
        self._scraped_sockets = sibling_sockets if covers_machine else ()
        self._statistics: Callable[[], NodeStatistics] | None = None
        self._gate: Authenticator | None = None
        self._scrapes: set[asyncio.Task[None]] = set()
        self._starting: dict[str, object] = {
            "status": "StartingUp",
            "node_name": node_name,
            "cluster_name": cluster_name,
        }

    def serve_metrics(
        self, statistics: "Callable[[], NodeStatistics]", gate: Authenticator | None
    ) -> None:
        """Enables ``/metrics``. If ``gate`` is None, scrapes don't require authentication."""
        self._statistics, self._gate = statistics, gate

    def on_exchange(self, exchange: Exchange) -> None:
        """Dispatches a fully received request to ``/health``, ``/ready`` or ``/metrics``."""
        path = exchange.target.partition("?")[0]
        if path not in ("/health", "/ready", "/metrics"):
            self._reject(
                exchange,
                NotFound(f"{path} was not found: this port serves /health, /ready and /metrics"),
            )
        elif exchange.method not in ("GET", "HEAD"):
            self._reject(
                exchange,
                MethodNotAllowed(f"{path} only supports GET, not {exchange.method}", "GET, HEAD"),
            )
        elif path == "/health":
            self._respond_health(exchange)
        elif path == "/ready":
            self._respond_readiness(exchange)
        elif self._statistics is None:
            exchange.respond(503, [_JSON], msgspec.json.encode(self._starting))
        elif self._may_scrape(exchange):
            if self._scraped_sockets:
                task = spawn_critical(self._scrape_machine(exchange), "metrics.scrape")
                self._scrapes.add(task)
                task.add_done_callback(self._scrapes.discard)
            else:
                self._scrape(exchange, self._statistics())

    def scrape_alone(self, exchange: Exchange) -> None:
        """Responds to a scrape with this process's metrics, omitting other engine processes."""
        if self._statistics is None:
            exchange.respond(503, [_JSON], msgspec.json.encode(self._starting))
        elif self._may_scrape(exchange):
            self._scrape(exchange, self._statistics())

    def cancel_scrapes(self) -> None:
        """Stops scraping the other engine processes, in preparation for shutdown.

        Scrapes that are waiting for them are cancelled, and later ones cover only this process.
        """
        self._scraped_sockets = ()
        for task in self._scrapes:
            task.cancel()

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Rejects a request whose body exceeds the size limit."""
        self._reject(exchange, BodyTooLarge("requests to this port must not have a body"))

    def _may_scrape(self, exchange: Exchange) -> bool:
        """Returns whether the caller may read metrics, and sends an error response if not."""
        try:
            if self._gate is not None:
                check_permission(self._gate.admit(exchange), Permission.LOOK)
        except PerdureError as error:
            self._reject(exchange, error)
            return False
        return True

    def _respond_health(self, exchange: Exchange) -> None:
        """Responds to ``GET /health``.

        If this endpoint covers the whole machine and another engine process is unresponsive, the
        status is 503, so that a liveness probe triggers a restart.
        """
        document = self._read_health()
        unresponsive = self._health.unresponsive_siblings() if self._covers_machine else []
        if unresponsive:
            document = {**document, "unresponsive_processes": unresponsive}
        exchange.respond(503 if unresponsive else 200, [_JSON], msgspec.json.encode(document))

    def _read_health(self) -> dict[str, object]:
        if self._statistics is None:
            return self._starting
        from perdure.admin.metrics.health import health_document

        return health_document(self._statistics())

    def _respond_readiness(self, exchange: Exchange) -> None:
        waits_for = self._health.readiness_blockers()
        if self._covers_machine and (reason := self._health.sibling_not_ready_reason()):
            waits_for.append(reason)
        document = {"is_ready": not waits_for, "waits_for": waits_for}
        exchange.respond(503 if waits_for else 200, [_JSON], msgspec.json.encode(document))

    async def _scrape_machine(self, exchange: Exchange) -> None:
        from perdure.admin.metrics.machine_metrics import scrape_processes

        others = await scrape_processes(self._scraped_sockets)
        assert self._statistics is not None
        self._scrape(exchange, self._statistics(), others)

    def _scrape(
        self, exchange: Exchange, node: "NodeStatistics", others: Sequence[bytes] = ()
    ) -> None:
        def failed(error: BaseException) -> None:
            log.error("metrics.scrape.failed", cause=error)
            self._reject(exchange, PerdureError("internal error during the scrape: see the log"))

        def done(response: tuple[bytes, bytes]) -> None:
            content_type, body = response
            exchange.respond(200, [(b"content-type", content_type)], body)

        self.thread.submit(lambda: _render(node, others), done, failed)

    def _reject(self, exchange: Exchange, error: PerdureError) -> None:
        document = {"message": str(error), "restate_code": error.code}
        headers = [_JSON, *rejection_headers(error)]
        if isinstance(error, MethodNotAllowed):
            headers.append((b"allow", error.allowed.encode()))
        exchange.respond(error.http_status, headers, msgspec.json.encode(document))


def _render(node: "NodeStatistics", others: Sequence[bytes]) -> tuple[bytes, bytes]:
    from perdure.admin.metrics import exposition  # only a scrape loads the Prometheus library
    from perdure.admin.metrics.collector import collect

    text = exposition.render(collect(node), node.cluster_name, node.node_name)
    if others:
        from perdure.admin.metrics.machine_metrics import merge

        text = merge([text, *others])
    return exposition.CONTENT_TYPE, text
