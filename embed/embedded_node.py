"""A node that runs in the same process as its services.

It is the same node that a server runs, with the same data directory. Calls follow the usual HTTP
code path over in-process connections, so the ingress, invoker and SDK need no special cases.
"""

import asyncio
from functools import partial
from itertools import count
from socket import socket

import msgspec

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.processes.own_server import ServerAddresses
from perdure.core.task_supervisor import Supervisor
from perdure.embed.listeners import EmbeddedListeners
from perdure.embed.manifest_reader import ManifestReader
from perdure.node.config.model import Config
from perdure.node.registry.catalogue import EMBEDDED_HOST
from perdure.node.registry.discovery_protocol import Endpoint
from perdure.node.registry.edits import normalize_uri
from perdure.node.registry.registration import make_candidate, store_deployment
from perdure.node.registry.versions import SOURCE
from perdure.node.runtime.service_registration import prepare_hooks
from perdure.sdk.client.async_client import Client
from perdure.sdk.runtime.stream_address import local_servers
from perdure.server.host_process import HostProcess
from perdure.server.node import Node
from perdure.server.ready_info import ReadyInfo
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.in_process import InProcessServer

HOST = EMBEDDED_HOST
"""The host name of an embedded deployment. Names under ``.invalid`` never resolve."""

URL = f"http://{HOST}"
_NUMBERS = count(1)  # numbers the engines in this process


class EmbeddedNode:
    """Runs a node that calls this process's services without using the network.

    ``enabled`` lists the ports to open, ``has_schedules`` enables the schedules that handlers
    declare, and ``allows_private`` lets tests call private handlers through the ingress.
    ``source`` is the file or module of the program.
    """

    def __init__(
        self,
        config: Config,
        services: InProcessServer,
        enabled: frozenset[Listener] = frozenset(),
        host_process: HostProcess | None = None,
        *,
        has_schedules: bool = True,
        allows_private: bool = False,
        source: str = "",
    ) -> None:
        parts = host_process or HostProcess(SystemClock())
        self.supervisor = Supervisor()
        self._services = services
        self._has_schedules = has_schedules
        self._allows_private = allows_private
        self._source = source
        self._clock = parts.clock
        self._host = f"{next(_NUMBERS)}.{HOST}"
        self._listeners = EmbeddedListeners(config, parts.clock, enabled, self._host)
        parts = msgspec.structs.replace(
            parts,
            listeners=self._listeners,
            services={HOST: services},
            is_embedded=True,
        )
        self.node = Node(config, self.supervisor, parts)

    @property
    def addresses(self) -> ServerAddresses:
        """The addresses of the node's ports."""
        return self._listeners.addresses

    async def start(self, *, has_new_services: bool = True) -> ReadyInfo:
        """Starts the node and registers its services, replacing any earlier registration.

        Args:
            has_new_services: Pass False to skip registration if the services haven't changed since
                the last start.

        Raises:
            PerdureError: The node can't start. Nothing is left running.
        """
        try:
            ready = await self.node.start()
            local_servers[self._host] = self._listeners.servers[Listener.INGRESS]
            if has_new_services:
                await self._register_services()
            await self._listeners.start_accepting()
        except BaseException:
            await self.node.stop(is_clean=False)
            raise
        return ready

    async def share(self, name: Listener, bound: socket) -> None:
        """Makes the listener ``name`` use an already bound socket instead of opening its own.

        ``perdure dev`` passes sockets from its parent process, so ports stay open across reloads.
        """
        await self._listeners.share(name, bound)

    async def _register_services(self) -> None:
        is_in_turns = self._services.on_head is None
        endpoint = Endpoint(uri=normalize_uri(URL), use_http_11=is_in_turns)
        registry, rule_store = self.node.components.registry, self.node.components.rule_store
        reader = ManifestReader(registry.registry, self._has_schedules, self._allows_private)
        discovery = await self.node.components.discovery.discover(endpoint, reader.read)
        candidate = make_candidate(
            endpoint,
            discovery,
            self._clock.now_ms(),
            SystemEntropy(),
            overwrites=True,
            allows_breaking=True,
            metadata={SOURCE: self._source} if self._source else None,
        )
        await prepare_hooks(rule_store, registry.catalogue, discovery.discovered.services)
        await store_deployment(registry, candidate)

    def connect(self, name: Listener) -> Client:
        """Returns a client for the ingress or the admin API of the node."""
        return Client(URL, http=self.open_http(name))

    def open_http(self, name: Listener) -> HttpClient:
        """Returns an in-process HTTP client for the ingress or the admin API.

        Address requests to this module's ``URL`` constant.
        """
        make_codec = partial(make_client_codec, "auto")
        return HttpClient(
            make_codec, SystemEntropy(), in_process={HOST: self._listeners.servers[name]}
        )

    async def suspend_idle(self) -> None:
        """Suspends waiting handlers, which stores their waits for the next version of the code."""
        await asyncio.gather(*(each.leader.invoker.suspend_idle() for each in self.node.partitions))

    async def stop(self) -> None:
        """Stops the node. In-flight invocations resume the next time it starts."""
        local_servers.pop(self._host, None)
        await self.node.stop(is_clean=True)
        await self.supervisor.aclose()

    async def abandon(self) -> None:
        """Tears down the node after a fatal error, aborting any calls in progress.

        Skipping the clean shutdown is safe, because all acknowledged writes are already stored.
        """
        local_servers.pop(self._host, None)
        await self._listeners.aclose()
        await self.node.stop(is_clean=False)
