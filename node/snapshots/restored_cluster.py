"""Forms a cluster from a set of snapshots of another cluster or node (``cluster.restore-from``).

Only the state is taken over. The new cluster has its own fingerprint, so that remains of the old
one can't join it. Its logs begin after the snapshots. All its registers are written in one entry,
including the set. Each replica then finds that its log begins after its empty tables, and gets the
tables from the set. So no node has to hold all partitions.
"""

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta
from perdure.node.snapshots.restore import partition_registers
from perdure.node.snapshots.saved_registers import ORIGIN_KEY, TAKEOVER_KEY, registers_to_restore
from perdure.node.snapshots.snapshot_format import SnapshotSet
from perdure.node.snapshots.takeover import Takeover


class RestoredFrom(msgspec.Struct, frozen=True):
    """Value of the register ``origin``. ``document``: the set without its registers.

    ``folder`` is where the set's generation is stored in ``destination``.
    """

    destination: str
    document: SnapshotSet
    folder: str = ""


async def read_origin(metadata: MetadataStore) -> RestoredFrom | None:
    """Returns the set that the cluster was formed from, or None."""
    stored = await metadata.get(ORIGIN_KEY)
    return msgspec.msgpack.decode(stored.value, type=RestoredFrom) if stored is not None else None


def restored_registers(
    destination: str,
    document: SnapshotSet,
    settings: ClusterMeta,
    folder: str = "",
    takeover: Takeover | None = None,
) -> dict[str, Versioned]:
    """Returns the registers of a new cluster with the state of a set.

    ``settings``: the cluster's settings. The number of partitions comes from the set.
    """
    bare: SnapshotSet = msgspec.structs.replace(document, registry=b"", registers=None)
    cluster: ClusterMeta = msgspec.structs.replace(settings, partition_count=len(document.members))
    values = {
        **registers_to_restore(document),
        CLUSTER_KEY: msgspec.msgpack.encode(cluster),
        ORIGIN_KEY: msgspec.msgpack.encode(RestoredFrom(destination, bare, folder)),
        TAKEOVER_KEY: msgspec.msgpack.encode(takeover),
        **partition_registers(document),
    }
    return {key: Versioned(1, value) for key, value in values.items()}
