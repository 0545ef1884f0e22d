"""The components of a running node that operators can inspect or change.

``NodeComponents`` is created after they have all been opened, and never changes. The admin API
therefore doesn't have to check whether a component is ready.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from perdure.access.audit_log import AuditLog
from perdure.access.port_auth import PortAuthenticators
from perdure.admin.problems.worker_watch import WorkerWatch
from perdure.cluster.metadata.register_store import Registers
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.task_supervisor import Supervisor
from perdure.node.config.model import Config
from perdure.node.ingress.application import IngressApplication
from perdure.node.invoker.clients.discovery import Discovery
from perdure.node.partition.activity import Activity
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.base import Runtime
from perdure.node.upkeep.scrubber import Scrubber
from perdure.node.webhooks.endpoints import NodeWebhooks
from perdure.node.workers.connections import WorkerInfo
from perdure.web.connection_pool import HttpClient

if TYPE_CHECKING:
    from perdure.core.processes.kept_versions import StandbyOffer
    from perdure.core.processes.worker_group import WorkerGroup
    from perdure.node.snapshots.scheduler import SnapshotScheduler
    from perdure.node.tracing.export import Tracing


class NodeComponents(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a running node that the admin API and the maintenance service use."""

    config: Config
    supervisor: Supervisor
    # The machine's own clock. Partitions and endpoints use the runtime's clock instead.
    machine_clock: Clock
    entropy: Entropy
    # When the node was created, in monotonic time.
    started_at: float
    runtime: Runtime
    metadata: Registers
    registry: RegistryStore
    # Returns the workers that are connected to this node.
    processes: Callable[[], list[WorkerInfo]]
    # Returns the connected workers that don't respond to pings.
    unresponsive_processes: Callable[[], list[WorkerInfo]]
    # Returns the workers that keep crashing, each with the cause.
    crash_loops: Callable[[], dict[str, str]]
    # Returns the earlier versions that supervisors have offered this node for a rollback.
    standby_offers: "Callable[[], list[StandbyOffer]]" = list
    workers: WorkerWatch
    # Returns the workers that this node supervises, once they have been started.
    worker_group: "Callable[[], WorkerGroup | None]" = lambda: None
    # The admin sockets of the other engine processes behind the same ports.
    sibling_sockets: tuple[Path, ...] = ()
    # Returns why one of those processes is unhealthy, or an empty string.
    find_unhealthy_process: Callable[[], str] = str
    rule_store: RuleStore
    webhooks: NodeWebhooks
    # None for a single node.
    transport: Transport | None
    client: HttpClient
    discovery: Discovery
    authenticators: PortAuthenticators
    ingress: IngressApplication
    ingress_url: str
    snapshotter: "SnapshotScheduler | None"
    scrubber: Scrubber
    activity: Activity
    # Raises an error if the node is rejecting new work.
    check_accepting: Callable[[], None]
    audit: AuditLog | None
    tracing: "Tracing | None"
