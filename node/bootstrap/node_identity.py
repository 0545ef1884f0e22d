"""Establishes a standalone node's identity: its node ID, storage ID and generation.

The generation is a counter that increases at every startup. It is written first to the marker file
in the data directory, and then to the metadata. Comparing the two at startup detects a disk that
was swapped, cloned or rolled back (see ``cluster/protocol/disk_generation.py``).
"""

import msgspec

from perdure.access.store import create_access
from perdure.cluster.control.cluster_register import read_cluster
from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol.disk_generation import StartDecision, check_generation
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    CLUSTER_FORMAT_VERSION,
    CLUSTER_KEY,
    ClusterMeta,
    NodeMeta,
    node_key,
)
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryDamaged, MetadataConflict, MetadataRegressed
from perdure.node.runtime.identity import Identity
from perdure.storage.data_directory import (
    DIRECTORY_FORMAT_VERSION,
    Marker,
    check_not_clustered,
    check_owner,
    read_marker,
    write_marker,
)
from perdure.storage.disk import Disk

_SINGLE_NODE_ID = 1


async def establish_identity(
    disk: Disk,
    metadata: MetadataStore,
    entropy: Entropy,
    names: tuple[str, str],
    partition_count: int,
) -> Identity:
    """Increments the node's generation at startup, and returns the node's identity.

    A new data directory is initialized with ``partition_count`` partitions. ``names`` is the pair
    ``(cluster name, node name)``. The caller must hold the lock on the data directory.

    Raises:
        DataDirectoryForeign: The directory belongs to another node or cluster.
        DataDirectoryDamaged: Files are missing or inconsistent with each other.
        DataDirectoryTooNew: A newer release wrote the directory.
        MetadataRegressed: The metadata is older than the directory's marker file.
    """
    cluster_name, node_name = names
    marker, cluster = await _read(disk, metadata, names)
    key = node_key(NodeId(_SINGLE_NODE_ID))
    stored = await metadata.get(key)
    known = msgspec.msgpack.decode(stored.value, type=NodeMeta) if stored is not None else None
    _check(marker, known)
    generation = (known.generation if known is not None else 0) + 1
    marker = Marker(
        format=DIRECTORY_FORMAT_VERSION,
        cluster=cluster_name,
        fingerprint=marker.fingerprint if marker is not None else _random_hex(entropy),
        node_id=_SINGLE_NODE_ID,
        node=node_name,
        storage_uuid=marker.storage_uuid if marker is not None else _random_hex(entropy),
        generation=generation,
    )
    write_marker(disk, marker)
    if cluster is None:
        await create_access(metadata)
        cluster = ClusterMeta(
            CLUSTER_FORMAT_VERSION, cluster_name, marker.fingerprint, partition_count
        )
        await _put(metadata, CLUSTER_KEY, None, cluster)
    elif cluster.fingerprint != marker.fingerprint:
        raise DataDirectoryDamaged(
            f"the marker file belongs to cluster {marker.fingerprint}, but the metadata/ folder "
            f"belongs to {cluster.fingerprint}: restore whichever is wrong from a backup"
        )
    incarnation = entropy.bits(64)
    node = NodeMeta(node_name, generation, incarnation, marker.storage_uuid)
    await _put(metadata, key, stored.version if stored is not None else None, node)
    return Identity(
        cluster=cluster_name,
        fingerprint=bytes.fromhex(marker.fingerprint),
        node=node_name,
        node_id=_SINGLE_NODE_ID,
        storage_uuid=bytes.fromhex(marker.storage_uuid),
        generation=generation,
        incarnation=incarnation,
        partition_count=cluster.partition_count,
        installation=cluster.installation,
    )


async def _read(
    disk: Disk, metadata: MetadataStore, names: tuple[str, str]
) -> tuple[Marker | None, ClusterMeta | None]:
    check_not_clustered(disk)
    marker = read_marker(disk)
    if marker is not None:
        check_owner(marker, *names)
    cluster = await read_cluster(metadata)
    if cluster is None and marker is not None and disk.exists("wal"):
        raise DataDirectoryDamaged(
            "the data directory has a log but no metadata: restore the folder metadata/ from a "
            "backup, or wipe the data directory (which deletes its data)"
        )
    return marker, cluster


def _check(marker: Marker | None, known: NodeMeta | None) -> None:
    published = known.generation if known is not None else 0
    match check_generation(marker.generation if marker is not None else None, published):
        case StartDecision.JOIN | StartDecision.START:
            return
        case StartDecision.DATA_LOSS:
            at = f"generation {marker.generation}" if marker is not None else "no marker"
            raise DataDirectoryDamaged(
                f"the data directory has {at}, but the node has already run with generation "
                f"{published}: the disk was swapped, cloned or "
                "rolled back. Restore the newest data directory, or wipe it"
            )
        case StartDecision.METADATA_REGRESSED:
            assert marker is not None
            raise MetadataRegressed(
                f"the metadata was rolled back: it records generation {published}, but the node "
                f"has already run with generation {marker.generation}. Restore the newest copy of "
                "the metadata/ folder"
            )


async def _put(
    metadata: MetadataStore, key: str, expected: int | None, value: ClusterMeta | NodeMeta
) -> None:
    outcome = await metadata.cas(key, expected, msgspec.msgpack.encode(value))
    if not isinstance(outcome, Versioned):
        raise MetadataConflict(f"metadata key {key} changed while this node wrote it: {outcome}")


def _random_hex(entropy: Entropy) -> str:
    return f"{entropy.bits(128):032x}"
