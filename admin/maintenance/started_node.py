"""The parts of a node that its operators see, or change."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.admin.maintenance.worker_watch import WorkerWatch
from perdure.cluster.metadata.register_store import Registers
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.task_supervisor import Supervisor
from perdure.node.access.audit_log import AuditLog
from perdure.node.access.doors import Doors
from perdure.node.config.model import Config
from perdure.node.connected.processes import Process
from perdure.node.ingress.application import IngressApplication
from perdure.node.invoker.discovery import Discovery
from perdure.node.partition.activity import Activity
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.rule_setup import NodeWebhooks
from perdure.node.runtime.scrubber import Scrubber
from perdure.node.snapshots.scheduler import SnapshotScheduler
from perdure.web.connection_pool import HttpClient

if TYPE_CHECKING:
    from perdure.core.worker_group import WorkerGroup
    from perdure.node.runtime.cluster_runtime import ClusterRuntime
    from perdure.node.runtime.single_node_runtime import SingleNodeRuntime
    from perdure.node.tracing.export import Tracing


class StartedNode(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a node.

    ``machine_clock``: partitions and endpoints go by the clock of ``runtime`` instead.
    ``started_at``: in monotonic time. ``transport``: None for a single node. ``check_accepting``
    raises an error if the node accepts nothing new. ``processes`` returns those that have connected
    by themselves, and ``unresponsive_processes`` those of them that don't answer pings.
    ``crash_loops`` returns the workers that keep crashing, each with the cause.
    ``worker_group`` returns the workers that the node supervises. ``sibling_sockets`` are the admin
    sockets of the other engine processes behind the same ports. ``find_unhealthy_process`` returns
    why one of those is unhealthy, or nothing.
    """

    config: Config
    supervisor: Supervisor
    machine_clock: Clock
    entropy: Entropy
    started_at: float
    runtime: "SingleNodeRuntime | ClusterRuntime"
    metadata: Registers
    registry: RegistryStore
    processes: Callable[[], list[Process]]
    unresponsive_processes: Callable[[], list[Process]]
    crash_loops: Callable[[], dict[str, str]]
    workers: WorkerWatch
    worker_group: "Callable[[], WorkerGroup | None]" = lambda: None
    sibling_sockets: tuple[Path, ...] = ()
    find_unhealthy_process: Callable[[], str] = str
    rule_store: RuleStore
    webhooks: NodeWebhooks
    transport: Transport | None
    client: HttpClient
    discovery: Discovery
    doors: Doors
    ingress: IngressApplication
    ingress_url: str
    snapshotter: SnapshotScheduler | None
    scrubber: Scrubber
    activity: Activity
    check_accepting: Callable[[], None]
    audit: AuditLog | None
    tracing: "Tracing | None"
