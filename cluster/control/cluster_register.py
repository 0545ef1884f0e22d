"""Reads the ``cluster`` register: the metadata store's entry for cluster-wide settings."""

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.protocol.membership import CLUSTER_FORMAT_VERSION_MAX, CLUSTER_KEY, ClusterMeta
from perdure.core.errors import DataDirectoryTooNew


async def read_cluster(store: MetadataStore) -> ClusterMeta | None:
    """Reads the ``cluster`` register. Returns None if the cluster hasn't been provisioned.

    Raises:
        DataDirectoryTooNew: The cluster's format is too new for this release.
    """
    register = await store.get(CLUSTER_KEY)
    if register is None:
        return None
    cluster = msgspec.msgpack.decode(register.value, type=ClusterMeta)
    if cluster.format > CLUSTER_FORMAT_VERSION_MAX:
        raise DataDirectoryTooNew(
            f"the cluster has format {cluster.format}, but this release only reads formats up to "
            f"{CLUSTER_FORMAT_VERSION_MAX}: start the release that wrote it, or a later one"
        )
    return cluster
