"""Makes the partitions of a node in a cluster, and what else only such nodes have."""

from perdure.node.access.store import AccessStore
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
    """Returns the partitions, and the programs that are connected to other nodes.

    ``stores``: those whose changes all nodes hear of. ``accept`` gets connections that others pass
    on.
    """
    runtime = ClusterRuntime(identity, ports, options, cluster)
    RegistryAnnouncements(stores, cluster.transport, lambda: runtime.plane.detector.alive())
    others = OtherNodes(cluster.transport, ports.clock, lambda: runtime.plane.membership, accept)
    return runtime, others
