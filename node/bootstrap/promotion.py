"""Promotes a standalone node to be the first node of a cluster.

1. ``promote`` writes a plan to the stopped node's data directory. The plan contains each metadata
   member's storage ID, and the LSN up to which each partition's tables are complete.
2. At the next startup, ``cluster_bootstrap`` creates the other members' storage, starts the quorum
   and imports the node's registers. It retries until this succeeds.

A crash at any point leaves either a standalone node or a cluster, because the plan is a single file
and the import is a single Raft entry. The node's ID, fingerprint, tables and log are unchanged.
Existing log segments remain unreplicated, and are trimmed once every replica's tables contain them.
"""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from perdure.cluster.control.membership import PARTITIONS_PREFIX
from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft.member_storage import draw_storages, read_identity
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryDamaged, DataDirectoryForeign, InvalidConfiguration
from perdure.core.failpoint import failpoint
from perdure.core.ids import PartitionId
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.config.model import Config
from perdure.storage.data_directory import (
    MEMBER_FOLDER,
    PARTITIONS_FOLDER,
    PROMOTION_PLAN,
    SINGLE_NODE_REGISTER,
    check_owner,
    lock_folder,
    open_disk,
    read_marker,
)
from perdure.storage.disk import Disk, OsDisk
from perdure.storage.lmdb_store import LmdbStore


class SingleNodeData(msgspec.Struct, frozen=True):
    """The values needed to convert a standalone node's metadata into cluster metadata."""

    # For each partition, the first LSN that other nodes read from the log. They receive everything
    # before it as a copy of the tables.
    begins: dict[int, int]
    # These two fields are copied to ``ClusterMeta``.
    replication: int
    partition_replicas: int


class PromotionPlan(msgspec.Struct, frozen=True):
    """The plan for creating a cluster: its fingerprint and each member's storage ID."""

    cluster: str
    storages: dict[int, str]
    # None if the cluster starts empty.
    promoted: SingleNodeData | None = None


def read_plan(disk: Disk) -> PromotionPlan | None:
    """Reads the promotion plan from the data directory. Returns None if there is no plan."""
    if not disk.exists(PROMOTION_PLAN):
        return None
    return msgspec.json.decode(disk.read_file(PROMOTION_PLAN), type=PromotionPlan)


def write_plan(disk: Disk, plan: PromotionPlan) -> None:
    disk.replace(PROMOTION_PLAN, msgspec.json.encode(plan))


async def promote(config: Config, entropy: Entropy) -> PromotionPlan:
    """Prepares a stopped node to form a cluster when it next starts. This is idempotent.

    Raises:
        InvalidConfiguration: The node isn't listed first in ``cluster.members``.
        DataDirectoryForeign: The data directory doesn't belong to this standalone node.
        DataDirectoryDamaged: A partition has never had a leader.
        DataDirectoryLocked: The node is running.
    """
    members = [name for name, _ in config.cluster.members]
    if not members or members[0] != config.node_name:
        raise InvalidConfiguration(
            "the promoted node must be listed first in cluster.members: run this command with the "
            "settings that the node will start with, such as "
            f"cluster.members='{config.node_name}=10.0.0.1:5123, …'"
        )
    folder = find_data_directory(config)
    lock = lock_folder(folder)
    try:
        disk = open_disk(folder)
        known = read_plan(disk)
        if known is None:
            known = await _plan(config, folder, disk, entropy)
            failpoint("promotion.planned")
            write_plan(disk, known)
        elif len(known.storages) != len(members):
            raise DataDirectoryForeign(
                f"the node was promoted with {len(known.storages)} nodes in cluster.members, and "
                f"now there are {len(members)}: undo it first with `perdure cluster promote --undo`"
            )
        return known
    finally:
        lock.release()


def undo(config: Config) -> None:
    """Undoes a promotion, provided that the cluster hasn't been formed yet.

    Raises:
        DataDirectoryForeign: The node was not promoted, or its cluster exists already.
    """
    folder = find_data_directory(config)
    lock = lock_folder(folder)
    try:
        disk = open_disk(folder)
        plan = read_plan(disk)
        if plan is None or plan.promoted is None:
            raise DataDirectoryForeign(f"{folder} was not promoted")
        if disk.exists(MEMBER_FOLDER) and read_identity(OsDisk(folder / MEMBER_FOLDER)) is not None:
            raise DataDirectoryForeign(
                f"{folder} is already part of a cluster, which may have changed its data: to get "
                "a single node again, restore a snapshot"
            )
        disk.remove(PROMOTION_PLAN)
        disk.sync_folder("")
    finally:
        lock.release()


async def promoted_registers(disk: Disk, promoted: SingleNodeData) -> dict[str, Versioned]:
    """Returns a standalone node's registers, converted for import into the new cluster.

    The conversion applies the cluster's replication settings. It also records where other nodes
    should start reading each partition's log.
    """
    registers = await FileMetadata(disk).scan("")
    return {key: _promote(key, known, promoted) for key, known in registers.items()}


def _promote(key: str, known: Versioned, promoted: SingleNodeData) -> Versioned:
    if key == CLUSTER_KEY:
        cluster = msgspec.msgpack.decode(known.value, type=ClusterMeta)
        value: ClusterMeta | PartitionMeta = msgspec.structs.replace(
            cluster,
            replication=promoted.replication,
            partition_replicas=promoted.partition_replicas,
        )
    elif key.startswith(PARTITIONS_PREFIX):
        partition = int(key.removeprefix(PARTITIONS_PREFIX))
        meta = msgspec.msgpack.decode(known.value, type=PartitionMeta)
        # A standalone node deletes records once they are in its tables, without updating the chain.
        begins = promoted.begins[partition]
        meta = segment_chain.trim_prefix(meta, begins)
        value = msgspec.structs.replace(meta, trim_lsn=max(meta.trim_lsn, begins))
    else:
        return known
    return Versioned(known.version + 1, msgspec.msgpack.encode(value))


# --- The single node's data directory -------------------------------------------------------------


def find_data_directory(config: Config) -> Path:
    """Returns the path of the node's data directory.

    Raises:
        DataDirectoryForeign: The directory doesn't exist.
    """
    folder = config.base_dir / config.node_name
    if not folder.is_dir():
        raise DataDirectoryForeign(
            f"there is no data directory {folder}: specify the correct one with --base-dir and "
            "--node-name"
        )
    return folder


async def _plan(config: Config, folder: Path, disk: Disk, entropy: Entropy) -> PromotionPlan:
    marker = read_marker(disk)
    if marker is None or not disk.exists(SINGLE_NODE_REGISTER):
        raise DataDirectoryForeign(f"{folder} is not the data directory of a single node")
    check_owner(marker, config.cluster_name, config.node_name)
    registers = await FileMetadata(disk).scan("")
    cluster = msgspec.msgpack.decode(registers[CLUSTER_KEY].value, type=ClusterMeta)
    begins: dict[int, int] = {}
    for partition in range(cluster.partition_count):
        _check_has_leader(partition, registers)
        begins[partition] = _durable_lsn(folder, cluster, partition) + 1
    numbers = range(1, len(config.cluster.members) + 1)
    copies = (config.cluster.replication, config.cluster.partition_replicas)
    return PromotionPlan(
        marker.fingerprint, draw_storages(numbers, entropy), SingleNodeData(begins, *copies)
    )


def _check_has_leader(partition: int, registers: Mapping[str, Versioned]) -> None:
    """Checks that a partition has had a leader at least once.

    Until then, its log has no open segment, and the tables' position in the log is unknown.
    """
    stored = registers.get(partition_key(partition))
    meta = (
        msgspec.msgpack.decode(stored.value, type=PartitionMeta)
        if stored
        else segment_chain.empty()
    )
    if segment_chain.open_segment(meta) is None:
        raise DataDirectoryDamaged(
            f"partition {partition} has never had a leader: start the single node, wait until it "
            "is ready, stop it, and then promote it"
        )


def _durable_lsn(folder: Path, cluster: ClusterMeta, partition: int) -> int:
    env = LmdbStore(folder / PARTITIONS_FOLDER / str(partition))
    store = PartitionStore(env, bytes.fromhex(cluster.fingerprint), PartitionId(partition))
    try:
        return store.durable_lsn
    finally:
        store.close()
