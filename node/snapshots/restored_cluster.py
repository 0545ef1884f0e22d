"""Forms a cluster from a set of snapshots of another cluster or node (``cluster.restore-from``).

Only the state is taken over. The new cluster has its own fingerprint, so that remains of the old
one can't join it. Its logs begin after the snapshots. All its registers are written in one entry,
including the set. Each replica then finds that its log begins after its empty tables, and gets the
tables from the set. So no node has to hold all partitions.
"""

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta
from perdure.core.errors import InvalidConfiguration
from perdure.core.structured_logging import logger
from perdure.node.snapshots.restore import check_members, find_set, partition_registers
from perdure.node.snapshots.saved_registers import ORIGIN_KEY, PORTS_CLOSED, registers_to_restore
from perdure.node.snapshots.snapshot_format import SnapshotSet
from perdure.storage.object_store import ObjectStore

log = logger("cluster")


class RestoredFrom(msgspec.Struct, frozen=True):
    """Value of the register ``origin``. ``document``: the set without its registers."""

    destination: str
    document: SnapshotSet


async def read_origin(metadata: MetadataStore) -> RestoredFrom | None:
    """Returns the set that the cluster was formed from, or None."""
    stored = await metadata.get(ORIGIN_KEY)
    return msgspec.msgpack.decode(stored.value, type=RestoredFrom) if stored is not None else None


def find_document(store: ObjectStore, name: str | None) -> SnapshotSet:
    """Returns the set of this name, or the newest one, after checking that it has all partitions.

    This call blocks.

    Raises:
        SnapshotNotFound: there is none.
        SnapshotDamaged, SnapshotForeign: it can't be used.
    """
    document = find_set(store, name)
    check_members(document)
    if document.registers is None:
        log.warning("cluster.restored.closed", reason=PORTS_CLOSED)
    return document


def check_destinations(restore_from: str, destination: str | None) -> None:
    """Checks that the new cluster's snapshots don't go to the destination of the old one.

    Raises:
        InvalidConfiguration: both are the same.
    """
    if restore_from == destination:
        raise InvalidConfiguration(
            "snapshots.destination and cluster.restore-from are the same: restoring creates a new "
            "cluster, which needs a separate snapshot destination"
        )


def restored_registers(
    destination: str, document: SnapshotSet, settings: ClusterMeta
) -> dict[str, Versioned]:
    """Returns the registers of a new cluster with the state of a set.

    ``settings``: the cluster's settings. The number of partitions comes from the set.
    """
    bare: SnapshotSet = msgspec.structs.replace(document, registry=b"", registers=None)
    cluster: ClusterMeta = msgspec.structs.replace(settings, partition_count=len(document.members))
    values = {
        **registers_to_restore(document),
        CLUSTER_KEY: msgspec.msgpack.encode(cluster),
        ORIGIN_KEY: msgspec.msgpack.encode(RestoredFrom(destination, bare)),
        **partition_registers(document),
    }
    return {key: Versioned(1, value) for key, value in values.items()}
