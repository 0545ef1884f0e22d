"""Starts and stops a node: its storage, partitions, ingress and admin API.

Each step of ``Node.start`` needs the ones before it: data directory, metadata, registry,
partitions, ingress, admin API. ``Node.stop`` answers the callers first, then closes the log.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, TypeVar

from perdure.admin.metrics.listener_statistics import Listener
from perdure.cluster.control.register_cache import retry_until_available
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import MetadataStore, Registers
from perdure.core import structured_logging
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import DiskFull, Draining
from perdure.core.executor import Executor, run_in_executor
from perdure.core.limits import CALLS_END_MS, SENDS_END_MS
from perdure.core.task_supervisor import Supervisor, run_together
from perdure.node.bootstrap.node_identity import establish_identity
from perdure.node.builtin.services import BuiltinServices
from perdure.node.config.model import Config
from perdure.node.config.service_defaults import to_defaults
from perdure.node.connected.workers import Workers
from perdure.node.ingress.application import IngressApplication, IngressOptions
from perdure.node.invoker.service_clients import ServiceClients, open_service_clients
from perdure.node.node_storage import FolderStorage, open_metadata
from perdure.node.partition.activity import Activity
from perdure.node.partition.gateway import LocalPartition
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.runtime.compactor import CompactionPorts
from perdure.node.runtime.door_setup import make_doors
from perdure.node.runtime.identity import Identity
from perdure.node.runtime.interfaces import RuntimePorts
from perdure.node.runtime.options import runtime_options
from perdure.node.runtime.rule_setup import NodeWebhooks, open_rules
from perdure.node.runtime.scrubber import Scrubber
from perdure.node.runtime.single_node_runtime import SingleNodeRuntime
from perdure.node.runtime.stream_setup import NodeStreams
from perdure.node.tracing.tracer_type import Tracer
from perdure.server.first_start import needs_restore, restore_single_node
from perdure.server.host_process import HostProcess
from perdure.server.listeners import HttpListeners
from perdure.server.preloading import ADMIN_MODULES, preload
from perdure.server.ready_info import ReadyInfo, report_ready
from perdure.storage.disk import Disk
from perdure.web.exchange import Application

if TYPE_CHECKING:  # These are imported only by nodes that use them.
    from perdure.admin.metrics.http_endpoint import MetricsEndpoint
    from perdure.cluster.transport.interface import Transport
    from perdure.core.worker_group import WorkerGroup
    from perdure.node.access.audit_log import AuditLog
    from perdure.node.bootstrap.cluster_bootstrap import BootstrapResult
    from perdure.node.connected.other_nodes import OtherNodes
    from perdure.node.connected.processes import Process
    from perdure.node.runtime.cluster_runtime import ClusterRuntime
    from perdure.node.runtime.connected_setup import ConnectedPrograms
    from perdure.node.runtime.snapshot_setup import NodeSnapshots
    from perdure.node.tracing.export import Tracing
    from perdure.server.administration import Administration
    from perdure.server.engine_process import EngineProcess

    AnyRuntime = SingleNodeRuntime | ClusterRuntime

log = structured_logging.logger("node")

T = TypeVar("T")


class Node:
    """The long-lived parts of a node. ``stop`` works after any part of ``start``."""

    def __init__(
        self, config: Config, supervisor: Supervisor, host_process: HostProcess | None = None
    ) -> None:
        self._host_process = host_process or HostProcess()
        self.config = config
        self._supervisor = supervisor
        self._clock = self._host_process.clock
        self._entropy = SystemEntropy()
        self._folder = config.base_dir / config.node_name
        self._started_at = self._clock.monotonic()
        self._storage = self._host_process.storage or FolderStorage(self._folder)
        self._runtime: AnyRuntime | None = None
        self._cluster_waits: list[asyncio.Future[Any]] = []
        self._metadata: FileMetadata | None = None
        self._bootstrapped: BootstrapResult | None = None
        self._outbound: ServiceClients | None = None
        self.workers: Workers | None = None
        self._listeners = self._host_process.listeners or HttpListeners(config, self._clock)
        self._metrics_thread: Executor | None = None
        self._tracing: Tracing | None = None
        self._tracer: Tracer | None = None
        self.builtin = BuiltinServices()
        self.metrics: MetricsEndpoint | None = None
        self.find_missing_handlers: Callable[[], str] = str
        """Returns why the program beside this node isn't connected, or nothing."""
        self.worker_group: WorkerGroup | None = None
        """The workers that this node supervises, if it was started with a program."""
        self._administration: Administration | None = None
        self._scrubber: Scrubber | None = None
        self._audit: AuditLog | None = None
        self._is_stopping = False
        self._snapshots: NodeSnapshots | None = None
        self._webhooks: NodeWebhooks | None = None
        self._others: OtherNodes | None = None
        self._engine_process: EngineProcess | None = None

    async def start(self) -> ReadyInfo:
        """Starts all parts, each after those that it needs.

        Raises:
            PerdureError: the node can't start. Call ``stop`` to close the parts that were opened.
        """
        disk = await self._open_storage()
        metadata, identity = await self._open_metadata(disk)
        # Each read of the metadata may take two round trips between zones.
        await run_together(
            self._open_doors(metadata),
            self._open_registry(metadata),
            self._open_snapshots(disk, metadata, identity),
        )
        self._open_tracing(identity)
        outbound = self._open_outbound()
        runtime = await self._open_runtime(disk, metadata, identity, outbound)
        if self._bootstrapped is not None:
            self._supervisor.start("registry", self.registry.follow())
        if self._snapshots is not None:
            self._snapshots.start(runtime, metadata, self._supervisor)
        scheduler = self._snapshots.scheduler if self._snapshots is not None else None
        self._scrubber = Scrubber(runtime, scheduler, self._supervisor)
        self._scrubber.start()

        # An embedded node has no metrics thread, and loads the admin API on first use.
        loading_thread = self._metrics_thread
        if loading_thread is not None:
            # Clients that find the ingress healthy expect the admin port to accept connections.
            await self._listeners.hold(Listener.ADMIN, self.config.admin.bind_address)
        if self._bootstrapped is not None:
            # Registrations don't wait for a node that is still joining, so it may have missed one.
            await self._load_registry()
        ingress_url = await self._serve_ingress(runtime)

        self.discovery = outbound.make_discovery(self._clock, identity.cluster)
        self._audit = await self._open_audit_log(metadata)
        if loading_thread is not None:  # The ingress serves calls in the meantime.
            await run_in_executor(loading_thread, partial(preload, ADMIN_MODULES))
        await self._serve_admin(partial(self._administer, runtime, metadata, ingress_url))
        assert self.workers is not None
        self.workers.on_listening()
        took_ms = round((self._clock.monotonic() - self._started_at) * 1000)
        if self.config.read_only:
            log.warning("node.read_only", advice="restart without `read-only` to resume")
        fixed = self._fixed_settings(identity)
        return report_ready(self._listeners.urls, self._folder, took_ms, runtime, self.doors, fixed)

    def _fixed_settings(self, identity: Identity) -> dict[str, str]:
        """Returns the actual values of the settings that are read only when data is created."""
        fixed = {"worker.partition-count": str(identity.partition_count)}
        if self._bootstrapped is not None and self._snapshots is not None:
            cluster, origin = self._bootstrapped.joined.cluster, self._snapshots.origin
            fixed["cluster.replication"] = str(cluster.replication)
            fixed["cluster.partition-replicas"] = str(cluster.partition_replicas)
            fixed["cluster.restore-from"] = origin.destination if origin else "none"
            fixed["cluster.restore-set"] = origin.document.name if origin else "none"
        return fixed

    # --- Steps of the start -----------------------------------------------------------------------

    async def _open_storage(self) -> Disk:
        """Locks the data directory, restoring it first if necessary, and opens the health port."""
        if not needs_restore(self.config):
            disk = self._storage.open()
            self._join_machine()
            await self._serve_metrics()
            return disk
        await self._serve_metrics()  # a liveness probe must not interrupt a long restore
        await self._wait_for_cluster(restore_single_node(self.config, self._show_progress))
        self._show_progress("")
        return self._storage.open()

    def _show_progress(self, text: str) -> None:
        if self.metrics is not None:
            self.metrics.start_progress = text

    def _join_machine(self) -> None:
        """Starts to publish this node's status, if it is one of a machine's engine processes."""
        host = self._host_process
        if host.machine is not None:
            from perdure.server.engine_process import EngineProcess

            self._engine_process = EngineProcess(self.config, host.machine, host.sibling_sockets)
            self._supervisor.start("machine.status", self._engine_process.run())

    async def _open_registry(self, metadata: Registers) -> None:
        """Loads the deployments and cluster rules, and sets up the built-in services."""
        self._activity = Activity(self._clock.now_ms())
        self._streams = NodeStreams(self.config, self.builtin, self._listeners.ingress_url)
        self.registry = RegistryStore(
            metadata, to_defaults(self.config), self.builtin.services, self._clock
        )
        await self._load_registry()
        opening = open_rules(
            self.config,
            metadata,
            process=(self._clock, self._entropy, self._supervisor),
            registry=self.registry,
            services=self.builtin,
            partitions=lambda: self.partitions,
        )
        self.rule_store, self._webhooks = await self._wait_for_cluster(opening)

    async def _load_registry(self) -> None:
        await self._wait_until_read(self.registry.load, "the registry")

    async def _wait_until_read(self, load: Callable[[], Awaitable[None]], what: str) -> None:
        await self._wait_for_cluster(retry_until_available(load, what, self._clock, self._entropy))

    def _open_tracing(self, identity: Identity) -> None:
        if self.config.tracing_endpoint is None:
            return
        from perdure.node.runtime.tracing_setup import open_tracing

        self._tracing, self._tracer = open_tracing(
            self.config, identity, self._clock, self._entropy
        )

    def _open_outbound(self) -> ServiceClients:
        self._outbound = open_service_clients(
            self.config, self._clock, self._entropy, self.builtin, self._host_process.services
        )
        return self._outbound

    async def _serve_metrics(self) -> None:
        """Opens the node's own port first: /health has to answer while the start waits."""

        def make_endpoint() -> Application:
            from perdure.admin.metrics.http_endpoint import MetricsEndpoint

            self._metrics_thread = self._host_process.make_thread("metrics")
            self.metrics = MetricsEndpoint(
                self.config.cluster_name, self.config.node_name, self._metrics_thread
            )
            self.metrics.find_missing_handlers = lambda: self.find_missing_handlers()
            if self._engine_process is not None:
                self._engine_process.attach_metrics(self.metrics)
            return self.metrics

        await self._listeners.open(Listener.NODE, make_endpoint, self.config.bind_address, None)

    async def _open_metadata(self, disk: Disk) -> tuple[Registers, Identity]:
        """Returns the store of the cluster's metadata, and this node's identity in it.

        In a cluster this waits until the metadata can be reached.
        """
        config = self.config
        if not config.is_clustered:
            metadata = self._metadata = open_metadata(self._storage, disk)
            names = (config.cluster_name, config.node_name)
            count = config.initial_partition_count
            return metadata, await establish_identity(disk, metadata, self._entropy, names, count)
        from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap

        bootstrap = ClusterBootstrap(
            config, disk, self._folder, self._clock, self._entropy, self._supervisor
        )
        if self._engine_process is not None:
            bootstrap.roles = self._engine_process.roles
        self._bootstrapped = result = await self._wait_for_cluster(bootstrap.run())
        return result.registers, result.identity

    async def _open_doors(self, metadata: Registers) -> None:
        """Reads the doors and API keys, and follows them if other processes can change them."""
        doors = self.doors = make_doors(
            self.config,
            metadata,
            self._clock,
            self._entropy,
            partial(self._supervisor.start, "access.issuers"),
        )
        await self._wait_until_read(doors.store.load, "the API keys")
        if self._bootstrapped is not None or self.config.auth.access_file is not None:
            self._supervisor.start("access", doors.store.follow())

    async def _wait_for_cluster(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs a step that may wait for other systems indefinitely; ``cancel_start`` ends it."""
        self._cluster_waits.append(task := asyncio.ensure_future(work))
        if self._is_stopping:
            task.cancel()
        return await task

    async def _open_snapshots(
        self, disk: Disk, metadata: MetadataStore, identity: Identity
    ) -> None:
        """Prepares snapshots, if the node takes or reads any."""
        config = self.config
        has_snapshots = config.snapshots.destination is not None or config.is_clustered
        if not has_snapshots or not isinstance(self._storage, FolderStorage):
            return
        from perdure.node.runtime.snapshot_setup import SnapshotContext, open_snapshots

        context = SnapshotContext(
            identity, disk, self._folder, self._storage.tables, self._clock, self._entropy
        )
        opening = open_snapshots(config, metadata, context)
        self._snapshots = await self._wait_for_cluster(opening)

    async def _open_runtime(
        self, disk: Disk, metadata: Registers, identity: Identity, outbound: ServiceClients
    ) -> "AnyRuntime":
        registry = self.registry
        host = self._host_process
        self.workers = Workers(
            outbound.client, lambda: registry.catalogue, self._clock, identity.node_id
        )
        ports = RuntimePorts(
            disk=disk,
            open_env=self._storage.open_tables,
            metadata=metadata,
            clock=self._clock,
            entropy=self._entropy,
            log_thread=host.make_thread("log"),
            housekeeping_thread=host.make_thread("housekeeping"),
            storage_thread=host.make_thread("storage"),
            on_failure=self._supervisor.fail,
            wal_sizes=host.wal_sizes,
            compaction=self._compaction_ports(),
            caller=outbound.caller,
            unsent_bytes=outbound.services.unsent_bytes,
            catalogue=lambda: registry.catalogue,
            workers=self.workers,
            tracer=self._tracer,
            streams_url=self._streams.url,
            observe=self._activity.observe if self._listeners.is_wanted(Listener.ADMIN) else None,
            rule_source=self.rule_store,
        )
        options = runtime_options(self.config)
        if self._bootstrapped is None:
            runtime: AnyRuntime = SingleNodeRuntime(identity, ports, options)
        else:
            from perdure.node.runtime.cluster_setup import make_cluster_runtime

            assert self._snapshots is not None
            cluster = self._snapshots.add_snapshot_ports(self._bootstrapped.ports(self._supervisor))
            stores = (registry, self.doors.store, self.rule_store)
            runtime, self._others = make_cluster_runtime(
                identity,
                ports,
                options,
                cluster,
                stores,
                accept=lambda process, is_local: self.programs.accept(process, is_local),
            )
        self._runtime = runtime
        # Subscribe before opening, because a leader starts its schedules and sources immediately.
        registry.on_change(runtime.on_catalogue_change)
        if self._bootstrapped is None:
            await runtime.open()
        else:
            await self._wait_for_cluster(runtime.open())
        return runtime

    def _compaction_ports(self) -> CompactionPorts | None:
        if not isinstance(self._storage, FolderStorage):
            return None
        return CompactionPorts(self._storage.tables, self._host_process.make_thread("compaction"))

    async def _serve_ingress(self, runtime: "AnyRuntime") -> str:
        config = self.config.ingress
        doors = self.doors
        registry = self.registry
        options = IngressOptions(
            body_bytes_max=config.request_bytes_max,
            concurrent_requests_max=config.concurrent_requests_max,
            cors=config.cors,
            streams=self._streams.options,
        )
        ingress = self.ingress = IngressApplication(
            runtime.gateway,
            lambda: registry.catalogue,
            runtime.clock,
            self._entropy,
            options,
            doors.ingress,
            doors.headers,
            self._tracer,
            self._streams.open(runtime, self._transport, self._webhooks, registry, self.rule_store),
            webhooks=self._webhooks.receiver if self._webhooks is not None else None,
            connect=lambda: self.programs.endpoint,
            audit=lambda: self._audit,
        )
        ingress.find_missing_handlers = lambda: self.find_missing_handlers()
        if self.metrics is not None:
            ingress.has_started = self.metrics.has_been_ready
            self.metrics.is_stopping = ingress.is_stopping
        if self._engine_process is not None:
            self._engine_process.attach_ingress(ingress)
        self._listeners.gates = {Listener.INGRESS: doors.ingress, Listener.ADMIN: doors.admin}
        return await self._listeners.open(
            Listener.INGRESS, lambda: ingress, config.bind_address, config.advertised_address
        )

    @property
    def _transport(self) -> "Transport | None":
        return self._bootstrapped.fabric if self._bootstrapped is not None else None

    async def _open_audit_log(self, metadata: MetadataStore) -> "AuditLog | None":
        """Returns the audit log, if people operate the node."""
        if not self._host_process.has_operators:
            return None
        from perdure.node.runtime.audit_setup import open_audit_log

        return await self._wait_for_cluster(
            open_audit_log(self.config, metadata, self._host_process, self._entropy)
        )

    async def _serve_admin(self, administer: "Callable[[], Administration]") -> None:
        config = self.config.admin
        await self._listeners.open(
            Listener.ADMIN,
            lambda: administer().application,
            config.bind_address,
            config.advertised_address,
        )
        if self._administration is None:
            return  # it is made with its first request
        if self._host_process.has_operators:
            from perdure.server.admin_socket import SocketApplication

            admin = self._administration.application
            application = SocketApplication(
                admin, admin.on_head, lambda: self.programs.endpoint, self.doors.admin
            )
            if self._engine_process is not None and self.metrics is not None:
                application.scrape = self.metrics.scrape_alone
            await self._listeners.open_socket(application, self._folder)
        if self.metrics is not None:
            self.metrics.gate = self.doors.metrics
            self.metrics.statistics = self._administration.statistics
        if self._engine_process is not None:
            self._engine_process.context = self._administration.context

    def _administer(
        self, runtime: "AnyRuntime", metadata: Registers, ingress_url: str
    ) -> "Administration":
        from perdure.admin.maintenance.started_node import StartedNode
        from perdure.admin.maintenance.worker_watch import WorkerWatch
        from perdure.server.administration import Administration

        assert self._outbound is not None and self._webhooks is not None and self._scrubber

        def processes() -> "list[Process]":
            return self.programs.processes.all() if "programs" in vars(self) else []

        def unresponsive() -> "list[Process]":
            return self.programs.processes.unresponsive() if "programs" in vars(self) else []

        def crash_loops() -> dict[str, str]:
            now_ms = self._clock.now_ms()
            return (
                self.programs.processes.crash_loops.find(now_ms) if "programs" in vars(self) else {}
            )

        engine, client = self._engine_process, self._outbound.client
        zone = self.config.cluster.zone or ""
        self._administration = Administration(
            StartedNode(
                config=self.config,
                supervisor=self._supervisor,
                machine_clock=self._clock,
                entropy=self._entropy,
                started_at=self._started_at,
                runtime=runtime,
                metadata=metadata,
                registry=self.registry,
                processes=processes,
                crash_loops=crash_loops,
                workers=WorkerWatch(
                    processes, unresponsive, self.registry, client, self._clock, zone
                ),
                unresponsive_processes=unresponsive,
                worker_group=lambda: self.worker_group,
                sibling_sockets=self._host_process.sibling_sockets,
                find_unhealthy_process=engine.find_unhealthy if engine is not None else str,
                rule_store=self.rule_store,
                transport=self._transport,
                webhooks=self._webhooks,
                client=client,
                discovery=self.discovery,
                doors=self.doors,
                ingress=self.ingress,
                ingress_url=ingress_url,
                snapshotter=self._snapshots.scheduler if self._snapshots is not None else None,
                scrubber=self._scrubber,
                activity=self._activity,
                check_accepting=partial(self._check_accepting, runtime),
                audit=self._audit,
                tracing=self._tracing,
            ),
            self._listeners,
        )
        return self._administration

    # --- Stopping ---------------------------------------------------------------------------------

    def cancel_start(self) -> None:
        """Ends a ``start`` that waits for other nodes."""
        self._is_stopping = True
        for task in self._cluster_waits:
            task.cancel()

    def end_drain(self) -> None:
        """Makes ``stop`` answer all waiting requests now, with an error that asks to retry."""
        self._supervisor.start("ingress.drain", self.ingress.drain(0))

    def end_grace(self) -> None:
        """Like ``end_drain``, and kills the workers instead of waiting for their steps."""
        self.end_drain()
        if self.worker_group is not None:
            self.worker_group.kill_all()

    async def stop(self, *, is_clean: bool) -> None:
        """Closes all parts that were opened.

        A clean stop lets clients move to another node and waiting requests finish
        (``shutdown-timeout`` at most), hands over leadership and flushes the tables. After a
        failure the parts are only closed. The node's own workers stop first, with the ports open.
        """
        self._is_stopping = True
        if is_clean and self._listeners.urls:
            log.info("node.draining")
        wait_ms = await self._stop_workers(is_clean=is_clean)
        self._listeners.stop_accepting()
        if self._runtime is not None:
            self._activity.hints.close()
        if is_clean and self._listeners.urls:
            await self._listeners.retire()
            await self.ingress.drain(wait_ms)
            await self._listeners.aclose()
        if self._scrubber is not None:
            await self._scrubber.aclose()
        if self._snapshots is not None:
            await self._snapshots.stop()
        if self._engine_process is not None:
            self._engine_process.close()
        if self._administration is not None:
            await self._administration.aclose()
        if self._metrics_thread is not None:
            self._metrics_thread.close()
        if self._tracing is not None:
            await self._tracing.aclose(is_clean=is_clean)
        if self._runtime is not None:
            await self._streams.subscriptions.aclose()
            if is_clean:
                await self._runtime.close()
            else:
                await self._runtime.abandon()
        if self._snapshots is not None:
            self._snapshots.close()
        if self._bootstrapped is not None:
            await self._bootstrapped.fabric.aclose()
            await self._bootstrapped.registers.aclose()
        if self._outbound is not None:
            self._outbound.close()
        if self.workers is not None:
            self.workers.close()
        if self._webhooks is not None:
            self._webhooks.delivery.close()
        if self._metadata is not None:
            await self._metadata.aclose()
        self._storage.close()

    async def _stop_workers(self, *, is_clean: bool) -> int:
        """Stops the node's own workers. Returns how long the remaining requests may then take."""
        if self.worker_group is None:
            # In read-only mode, no invocation that a client waits for can finish.
            return SENDS_END_MS if self.config.read_only else self.config.shutdown_timeout_ms
        # Without workers no call can finish, unless other nodes of a cluster still have some.
        host = self._host_process
        is_only_machine = bool(host.sibling_sockets) and host.machine is None
        has_others = self.config.is_clustered and not is_only_machine
        if is_clean:
            await self.ingress.begin_shutdown(CALLS_END_MS, accepts_calls=has_others)
        else:
            await self.ingress.finish_calls(CALLS_END_MS)
        await self.worker_group.stop()
        return CALLS_END_MS if has_others else SENDS_END_MS

    # --- While the node runs ----------------------------------------------------------------------

    @cached_property
    def programs(self) -> "ConnectedPrograms":
        """The programs whose processes connect to this node; made when the first one comes."""
        from perdure.node.runtime.connected_setup import ConnectedPrograms

        assert self._runtime is not None and self._outbound is not None
        assert self.workers is not None
        return ConnectedPrograms(
            self.registry,
            self.rule_store,
            self._runtime,
            self._outbound.client,
            process=(self._clock, self._entropy),
            socket=self._listeners.socket_address,
            audit=lambda: self._audit,
            cluster=(self._others, self.doors.ingress),
            workers=self.workers,
            zone=self.config.cluster.zone or "",
        )

    def socket_path(self) -> str:
        """Returns the Unix socket that programs of this machine connect to, or nothing."""
        return self._listeners.socket_path()

    @property
    def partitions(self) -> Sequence[LocalPartition]:
        """The partitions on this node; empty until it has opened them."""
        return self._runtime.partitions if self._runtime is not None else ()

    def _check_accepting(self, runtime: "AnyRuntime") -> None:
        """Checks whether the node accepts changes.

        Raises:
            Draining, DiskFull: it doesn't.
        """
        if self._is_stopping:
            raise Draining("this node is stopping: retry later, or use another node")
        if runtime.is_unwritable:
            raise DiskFull(
                "the disk is full, so this node is rejecting new work: free some space. No "
                "acknowledged data has been lost"
            )
