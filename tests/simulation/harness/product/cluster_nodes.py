"""Complete nodes, with their ingress and admin API, on the machines of the simulated cluster.

Each process is the product's own ``Node``. Only the steps of its startup that need a real disk,
network or metadata quorum are replaced.
"""

import asyncio
import random
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any, cast
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.ports import SimStore
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.node.simulated_node import SIZES

from perdure.access.caller import EVERYTHING, Caller
from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.ids import PartitionId
from perdure.engine.commands.apply_version import VERSIONS
from perdure.node.bootstrap.cluster_bootstrap import BootstrapResult
from perdure.node.bootstrap.fencing import Fencing
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts
from perdure.node.runtime.options import runtime_options
from perdure.node.runtime.snapshot_setup import NodeSnapshots, SnapshotContext
from perdure.sdk.runtime.stream_address import local_servers
from perdure.server import node as node_module
from perdure.server.host_process import HostProcess
from perdure.server.listeners import HttpListeners
from perdure.server.node import Node
from perdure.server.shutdown import StopStep
from perdure.server.startup import NodeMetadata, Startup
from perdure.storage.disk import Disk
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Application
from perdure.web.in_process import ClientSide, InProcessServer
from perdure.web.request_stream import RequestStream, StreamListener
from perdure.web.server import HttpServer

_OPERATOR = Caller("operator", [EVERYTHING])


class ProductMachine(Machine):
    """A machine whose processes are complete nodes."""

    life: "NodeProcess | None"

    def __init__(
        self, world: SimulatedCluster, number: int, config: Config, sockets: Sockets
    ) -> None:
        super().__init__(world, number)
        self.sockets = sockets
        self.http_host = f"{self.name}.invalid"
        self.url = f"http://{self.http_host}/"
        ingress = replace(config.ingress, advertised_address=self.url)
        self.config = replace(config, node_name=self.name, ingress=ingress)

    @property
    def is_up(self) -> bool:
        return self.life is not None and self.life.is_up

    async def start(self) -> None:
        self.sockets.reconnect(self.name)
        life = self.life = NodeProcess(self.world, self)
        await life.run_inside(life.boot())
        self.world.monitor.on_boot(life)

    async def end(self, how: str) -> None:
        """Ends the process: gracefully (``stop``), or immediately (``kill`` and ``power``)."""
        life = self.life
        assert life is not None
        life.is_up = False
        if how == "stop":
            await life.run_inside(life.node.stop(is_clean=True))
            for local in life.host.partitions:  # the monitor sees flushes only while a node is up
                self.world.monitor.on_durable(life, local.processor)
        elif how == "power":
            self.sockets.cut.add(self.name)
        self.life = None
        life.die(is_power_lost=how == "power")
        self.world.loop.kill_owner(life)
        self.sockets.reset(self.name)
        for port in life.listeners.ports.values():
            port.close()
        if life.supervisor.failure is not None:
            raise life.supervisor.failure


class NodeProcess(ClusterLife):
    """One run of a node's process."""

    machine: ProductMachine
    node: Node
    listeners: "_Listeners"

    async def boot(self) -> None:
        machine = self.machine
        self.dice = random.Random(self.world.dice.getrandbits(64))
        self.listeners = _Listeners(self)
        host = HostProcess(
            clock=self.clock,
            make_thread=lambda name: self.make_thread(self.dice),
            listeners=self.listeners,
            storage=_Storage(machine),
            wal_sizes=SIZES,
        )
        with patch.object(node_module, "Startup", _SimulatedStartup):
            self.node = Node(machine.config, self.supervisor, host)
        await self.node.start()
        self.host = cast(Any, self.node.components.runtime)
        # Steps publish to this host whenever their attempt has no channel for streams.
        local_servers[machine.http_host] = self.listeners.ports[Listener.INGRESS]
        self.is_up = True


def options_of_release(config: Config) -> RuntimeOptions:
    """Replaces ``runtime_options``, so that a node knows only its machine's apply version."""
    version = _current_process().machine.apply_version
    return replace(runtime_options(config), apply_version=version, software=VERSIONS[version])


def _current_process() -> NodeProcess:
    return cast(NodeProcess, OWNER.get())


class _SimulatedStartup(Startup):
    async def _open_metadata(self, disk: Disk, engine_process: object) -> NodeMetadata:
        life = _current_process()
        joined = await life.join_cluster(self.entropy)
        self._shutdown.add(StopStep.FABRIC, life.fabric.aclose)
        fencing = Fencing(disk, self._clock, life.supervisor)
        cluster = BootstrapResult(cast(Any, life.world.registers), joined, life.fabric, fencing)
        return NodeMetadata(cluster.registers, cluster.identity, cluster)

    async def _open_snapshots(self, disk: Disk, metadata: NodeMetadata) -> NodeSnapshots:
        context = SnapshotContext(
            metadata.identity, disk, self.folder, {}, self._clock, self.entropy
        )
        return NodeSnapshots(self._config, context, None)

    def _runtime_ports(self, *components: Any) -> RuntimePorts:
        # Real CPU time would make the placement of calls differ between runs.
        return replace(super()._runtime_ports(*components), loop_cpu_s=float)


class _Storage:
    """The disk and tables of a machine. Implements ``NodeStorage``."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def open(self) -> Disk:
        return self._machine.disk

    def open_tables(self, partition: PartitionId) -> SimStore:
        return SimStore(self._machine.tables[partition])

    def close(self) -> None:
        """Does nothing, because there is no lock to release."""


class _Listeners(HttpListeners):
    """A node's listeners. Clients use ``ports``, and workers connect to ``worker_server``."""

    worker_server: HttpServer

    def __init__(self, life: NodeProcess) -> None:
        super().__init__(life.machine.config, life.clock)
        self.ports: dict[Listener, _Port] = {}
        self._life = life

    @property
    def urls(self) -> dict[Listener, str]:
        return dict.fromkeys(Listener, self._life.machine.url)

    async def open(
        self,
        name: Listener,
        make_application: Callable[[], Application],
        address: Address,
        advertised_url: str | None,
    ) -> str:
        if name is Listener.NODE:  # The metrics endpoint would read the real process's statistics.
            return ""
        application = make_application()
        self.ports[name] = _Port(application, self._life.context)
        if name is Listener.INGRESS:
            self.worker_server = self._make_server(application, *self._checks(name, application))
        return self.urls[name]


class _Port(InProcessServer):
    """Handles requests in the node's process, and their responses in the client's."""

    def __init__(self, application: Application, context: Context) -> None:
        super().__init__(application, caller=_OPERATOR)
        self._context = context
        self._client_contexts: dict[ClientSide, Context] = {}

    def open(
        self, method: str, target: str, headers: Headers, listener: StreamListener
    ) -> RequestStream:
        if self._is_closed:
            return super().open(method, target, headers, listener)
        context = self._context.copy()
        stream = context.run(super().open, method, target, headers, listener)
        client = self._open[stream]
        client.call_soon = partial(asyncio.get_running_loop().call_soon, context=context)
        self._client_contexts[client] = copy_context()
        return stream

    def pass_on(self, client: ClientSide, event: Callable[[], None], data: bytes = b"") -> None:
        asyncio.get_running_loop().call_soon(event, context=self._client_contexts[client])
