"""Keeps work away from nodes whose release is too old to apply the cluster's records.

Once any tables have reached an apply version, its first release is recorded in the ``cluster``
register, and older nodes refuse to join. One that has joined anyway loses its roles, because every
release respects those when it places replicas. A node publishes its roles at each start, so an
upgrade restores them.
"""

from msgspec.structs import replace

from perdure.cluster.protocol.membership import (
    REQUIRED_RELEASE_FORMAT_VERSION,
    ClusterMeta,
    NodeMeta,
    NodeRole,
)
from perdure.core.errors import DataDirectoryTooNew
from perdure.core.releases import is_older, parse_release

# Earlier releases ignore ``required_release``, and only a newer format keeps them from joining.
_FIRST_CHECKING_RELEASE = "0.10.0"


def is_too_old(release: str, cluster: ClusterMeta) -> bool:
    """Returns whether a release is known to be older than the cluster requires."""
    return is_older(release, cluster.required_release)


def check_release(release: str, cluster: ClusterMeta) -> None:
    """Raises ``DataDirectoryTooNew`` if a node with this release must not join."""
    if is_too_old(release, cluster):
        raise DataDirectoryTooNew(
            f"the cluster needs release {cluster.required_release} or later, but this is release "
            f"{release}: upgrade this node. Nothing was changed"
        )


def require(cluster: ClusterMeta, release: str) -> ClusterMeta:
    """Returns the cluster's register with its requirement raised to at least ``release``."""
    if parse_release(release) <= parse_release(cluster.required_release):
        return cluster
    if not is_older(release, _FIRST_CHECKING_RELEASE):
        cluster = replace(cluster, format=max(cluster.format, REQUIRED_RELEASE_FORMAT_VERSION))
    return replace(cluster, required_release=release)


def withdraw_roles(node: NodeMeta) -> NodeMeta:
    """Returns the register of a node that may only forward calls."""
    return replace(node, roles=tuple(role for role in node.roles if role is NodeRole.INGRESS))
