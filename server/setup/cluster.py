"""Sets up the partition runtime and other components that only cluster nodes need."""

from perdure.access.store import AccessStore
from perdure.node.registry.registry_store import RegistryStore
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.cluster_runtime import ClusterPorts, ClusterRuntime
from perdure.node.runtime.identity import Identity
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts
from perdure.node.runtime.registry_announcements import RegistryAnnouncements
from perdure.node.workers.relay import Accept, OtherNodes


def make_cluster_runtime(
    identity: Identity,
    ports: RuntimePorts,
    options: RuntimeOptions,
    cluster: ClusterPorts,
    stores: tuple[RegistryStore, AccessStore, RuleStore],
    accept: Accept,
) -> tuple[ClusterRuntime, OtherNodes]:
    """Returns the cluster runtime and the relay for workers connected to other nodes.

    Changes to ``stores`` are announced to all nodes. ``accept`` is called for each worker
    connection that another node relays.
    """
    runtime = ClusterRuntime(identity, ports, options, cluster)
    RegistryAnnouncements(stores, cluster.transport, lambda: runtime.plane.detector.alive())
    others = OtherNodes(cluster.transport, ports.clock, lambda: runtime.plane.membership, accept)
    return runtime, others
