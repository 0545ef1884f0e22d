"""The admin API's interface to the cluster's status, control plane, logs and metadata."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from perdure.admin.maintenance.log_maintenance import LogMaintenance
from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.metadata_inspection import MetadataInspector
from perdure.node.partition.leader_directory import LeaderDirectory

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.control_plane import ControlPlane


class ClusterAccess(msgspec.Struct, frozen=True):
    """The components that the cluster management endpoints use.

    ``control_plane`` and ``leaders`` are None on a single node.
    """

    status: Callable[[], ClusterStatus]
    control_plane: "ControlPlane | None" = None
    logs: LogMaintenance | None = None
    metadata: MetadataInspector | None = None
    # Where the metadata is stored: "local", "members" or "etcd".
    backend: str = "local"
    leaders: LeaderDirectory | None = None
