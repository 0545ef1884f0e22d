"""HTTP listeners for an embedded node, which can serve requests without opening any ports."""

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from perdure.access.caller import EVERYTHING, Caller
from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.clock import Clock
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.server.listeners import HttpListeners
from perdure.web.exchange import Application, Exchange
from perdure.web.in_process import InProcessServer

if TYPE_CHECKING:
    from perdure.web.prebound_socket import HeldPort
    from perdure.web.server import HttpServer

_OWN_PROCESS = Caller("process", [EVERYTHING])
"""The identity of in-process requests. The host application has full access without an API key."""


class EmbeddedListeners(HttpListeners):
    """Serves the ingress and the admin API in-process, and optionally on network ports.

    Clients of the ports wait until ``start_accepting``, so that none of them reaches the node
    before its services are registered.
    """

    last_request_ms = 50

    def __init__(
        self, config: Config, clock: Clock, enabled: frozenset[Listener], host: str
    ) -> None:
        super().__init__(config, clock)
        # The ingress host name in the URLs that this process's services receive.
        self._host = host
        self.servers: dict[Listener, InProcessServer] = {}
        self._wanted = enabled
        self._waiting: dict[HttpServer, HeldPort] = {}

    def is_wanted(self, name: Listener) -> bool:
        return name in self._wanted

    @property
    def urls(self) -> dict[Listener, str]:
        """The URL of each port, or an empty string if the port isn't open."""
        return {**dict.fromkeys(self.servers, ""), **super().urls}

    def ingress_url(self) -> str:
        if self.is_wanted(Listener.INGRESS):
            return super().ingress_url()
        return f"http://{self._host}/"

    async def open(
        self,
        name: Listener,
        make_application: Callable[[], Application],
        address: Address,
        advertised_url: str | None,
    ) -> str:
        """Starts serving an HTTP application to in-process clients.

        If the port ``name`` is enabled, this also listens on ``address`` and returns the URL.
        Otherwise, the result is an empty string, and the application is created on first use.

        Raises:
            AddressInUse: Another process is listening on the address.
        """
        application = _MadeWhenNeeded(make_application)
        self.servers[name] = InProcessServer(application, caller=_OWN_PROCESS)
        if not self.is_wanted(name):
            return ""
        if name not in self._held:
            await self.hold(name, address)
        return await super().open(name, lambda: application.made, address, advertised_url)

    async def _serve_held(self, server: "HttpServer", held: "HeldPort") -> int:
        held.open_backlog()
        self._waiting[server] = held
        return held.port

    async def start_accepting(self) -> None:
        """Starts serving the ports, beginning with the clients that are already waiting."""
        while self._waiting:
            await super()._serve_held(*self._waiting.popitem())

    def stop_accepting(self) -> None:
        for held in self._waiting.values():
            held.close()
        self._waiting.clear()
        super().stop_accepting()

    async def aclose(self) -> None:
        """Aborts all in-process calls and closes the ports."""
        for server in self.servers.values():
            server.close()
        await super().aclose()


class _MadeWhenNeeded:
    """A proxy that defers creating an HTTP application until it is first used."""

    def __init__(self, make: Callable[[], Application]) -> None:
        self._make = make

    @cached_property
    def made(self) -> Application:
        return self._make()

    @cached_property
    def body_bytes_max(self) -> int:
        return self.made.body_bytes_max

    def on_exchange(self, exchange: Exchange) -> None:
        self.made.on_exchange(exchange)

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        self.made.on_oversize(exchange, is_declared)
