"""Reports whether a simulated cluster has formed, and which apply versions it uses."""

from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.node.simulated_node import PARTITIONS


def is_fully_replicated(cluster: SimulatedCluster) -> bool:
    holders = [len(cluster._holders(partition)) for partition in range(PARTITIONS)]
    return cluster._has_leaders() and holders == [3] * PARTITIONS


def apply_versions(cluster: SimulatedCluster) -> set[int]:
    return {
        local.processor.store.apply_version
        for life in cluster.lives()
        for local in life.host.partitions
    }
