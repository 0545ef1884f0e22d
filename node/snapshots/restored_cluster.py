"""Bootstraps a new cluster from a snapshot set (``cluster.restore-from``).

The new cluster inherits the state but gets a new ID, or *fingerprint*. This keeps out any surviving
nodes of the old cluster.

Bootstrapping writes only metadata, in a single entry. The metadata describes the set, and makes
each partition's log start where the snapshot ends. Each replica then finds a gap between its empty
tables and the log, and downloads the tables from the set. As a result, no node has to hold every
partition.
"""

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta
from perdure.node.snapshots.restore import partition_registers
from perdure.node.snapshots.saved_registers import (
    ORIGIN_KEY,
    TAKEOVER_KEY,
    installation_of,
    registers_to_restore,
)
from perdure.node.snapshots.snapshot_format import SnapshotSet
from perdure.node.snapshots.takeover import Takeover


class RestoredFrom(msgspec.Struct, frozen=True):
    """Identifies the snapshot set that a cluster was restored from.

    This is stored in the ``origin`` register.
    """

    destination: str
    # The set, without its registers.
    document: SnapshotSet
    # The folder of the set's generation within ``destination``.
    folder: str = ""


async def read_origin(metadata: MetadataStore) -> RestoredFrom | None:
    """Returns which snapshot set the cluster came from, or None if the cluster wasn't restored."""
    stored = await metadata.get(ORIGIN_KEY)
    return msgspec.msgpack.decode(stored.value, type=RestoredFrom) if stored is not None else None


def restored_registers(
    destination: str,
    document: SnapshotSet,
    settings: ClusterMeta,
    folder: str = "",
    takeover: Takeover | None = None,
) -> dict[str, Versioned]:
    """Returns the initial registers for a restored cluster.

    The partition count comes from the snapshot set ``document``. The other cluster settings come
    from ``settings``.
    """
    bare: SnapshotSet = msgspec.structs.replace(document, registry=b"", registers=None)
    cluster: ClusterMeta = msgspec.structs.replace(
        settings, partition_count=len(document.members), first_fingerprint=installation_of(document)
    )
    values = {
        **registers_to_restore(document),
        CLUSTER_KEY: msgspec.msgpack.encode(cluster),
        ORIGIN_KEY: msgspec.msgpack.encode(RestoredFrom(destination, bare, folder)),
        TAKEOVER_KEY: msgspec.msgpack.encode(takeover),
        **partition_registers(document),
    }
    return {key: Versioned(1, value) for key, value in values.items()}
