"""Distinguishes the two runtimes, without making a single node import the cluster's code."""

from typing import TYPE_CHECKING, cast

from perdure.node.runtime.base import Runtime
from perdure.node.runtime.single_node_runtime import SingleNodeRuntime

if TYPE_CHECKING:
    from perdure.node.runtime.cluster_runtime import ClusterRuntime


def as_cluster(runtime: Runtime) -> "ClusterRuntime | None":
    """Returns the runtime if the node is part of a cluster, or None on a single node."""
    return None if isinstance(runtime, SingleNodeRuntime) else cast("ClusterRuntime", runtime)
