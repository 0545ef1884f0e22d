"""Restores a cluster's metadata from a backup.

All nodes must be stopped. The destination is either etcd or one node's disk. A restore to etcd
imports the registers unchanged.

Nodes and replicas remember which register versions they have seen, and a node rejects metadata
older than its own state. A restore to disk therefore checks that the backup is recent enough for
this node. It also raises the versions of the partition registers.

On disk, the backup seeds a new quorum with this node as the only member. Other nodes find the new
quorum through the ``quorum`` register, as after any change of voters (see ``metadata_quorum.py``).
Members of the old quorum have no record of the replacement. Before voting again, they therefore ask
the running nodes which quorum is current.
"""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import msgspec

from perdure.cluster.control.membership import PARTITIONS_PREFIX, decode_nodes
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.raft.configuration import (
    QUORUM_KEY,
    Quorum,
    Quorums,
    decode_quorums,
    make_restored_quorum,
)
from perdure.cluster.metadata.raft.member_process import folder_of
from perdure.cluster.metadata.raft.member_storage import decode_backup, draw_storages, read_identity
from perdure.cluster.metadata.raft.state_machine import encode_registers
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import CLUSTER_KEY, NODES_PREFIX, Addresses, NodeMeta
from perdure.cluster.protocol.node_start import DiskMarker, NodeProfile, plan_start
from perdure.core.clock import Clock, SystemClock
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    DataDirectoryDamaged,
    DataDirectoryForeign,
    InvalidConfiguration,
    MembershipRefused,
    MetadataNotEmpty,
    MetadataRegressed,
    UnreadableConfiguration,
)
from perdure.core.failpoint import failpoint
from perdure.core.ids import PartitionId
from perdure.core.limits import METADATA_MESSAGE_BYTES_MAX
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.bootstrap.metadata_quorum import create_only_member, with_member_state
from perdure.node.bootstrap.promotion import find_data_directory
from perdure.node.bootstrap.quorum_file import read_quorums, write_quorums
from perdure.node.config.model import Config
from perdure.node.config.values import parse_address
from perdure.storage.data_directory import (
    PARTITIONS_FOLDER,
    Marker,
    check_owner,
    check_promoted,
    lock_folder,
    open_disk,
    read_marker,
)
from perdure.storage.disk import FolderLock, OsDisk
from perdure.storage.lmdb_store import LmdbStore
from perdure.web.happy_eyeballs import connect
from perdure.web.name_resolution import resolve_host

_CONNECT_S = 2.0
# Log replicas remember the last version of a partition's register that they used. This margin
# covers the writes that a single leader may have made since the backup.
_VERSIONS_SINCE = 1_000_000


class Backup(msgspec.Struct, frozen=True):
    """A decoded metadata backup: the registers, and the ID of the cluster that they came from."""

    fingerprint: str
    registers: dict[str, Versioned]


def read_backup(file: Path) -> Backup:
    """Reads and decodes a metadata backup.

    Raises:
        UnreadableConfiguration: The file can't be read.
        DataDirectoryDamaged: The file isn't a backup, or is incomplete.
    """
    try:
        with file.open("rb") as source:
            content = source.read(METADATA_MESSAGE_BYTES_MAX)
    except OSError as error:
        raise UnreadableConfiguration(f"{file} can't be read: {error.strerror}") from error
    return Backup(*decode_backup(content))


# --- Into etcd ------------------------------------------------------------------------------------


def restore_to_etcd(config: Config, backup: Backup) -> None:
    """Imports the registers into an empty etcd prefix.

    Raises:
        MetadataNotEmpty: The prefix already contains registers.
        MetadataUnavailable: etcd isn't responding.
    """

    async def fill() -> None:
        from perdure.node.bootstrap.etcd_metadata import open_etcd

        store = open_etcd(config, SystemClock())
        try:
            await store.import_registers(backup.registers)
        finally:
            await store.aclose()

    asyncio.run(fill())


# --- On this node's disk --------------------------------------------------------------------------


def check_metadata_location(config: Config) -> None:
    """Checks that other nodes will be able to find the restored metadata.

    Raises:
        InvalidConfiguration: etcd isn't configured, and this node isn't in ``cluster.members``.
    """
    members = dict(config.cluster.members)
    if not config.etcd.endpoints and config.node_name not in members:
        named = f"it lists {', '.join(members)}" if members else "it is empty"
        raise InvalidConfiguration(
            f"{config.node_name} is not in cluster.members, where nodes look for the metadata "
            f"({named}): add it there on all nodes, or set etcd.endpoints"
        )


def restore_to_node(
    config: Config,
    backup: Backup,
    clock: Clock,
    entropy: Entropy,
    *,
    is_replacing: bool,
    fenced: tuple[str, ...] = (),
) -> Quorum:
    """Restores a backup onto a stopped node, making it the only voter when it next starts.

    The restore is atomic, so a crash leaves the previous state intact.

    Args:
        is_replacing: Whether to discard any metadata that the node already stores.
        fenced: The names of nodes removed by this restore, which may still be running an older
            quorum.

    Raises:
        DataDirectoryForeign: The backup or the data directory belongs to another cluster or node.
        DataDirectoryDamaged: The backup is incomplete.
        DataDirectoryLocked: The node is running.
        MembershipRefused: Another node is running.
        MetadataNotEmpty: The node stores metadata, and ``is_replacing`` is False.
        MetadataRegressed: The node has restarted or a leader has changed since the backup.
    """
    folder = find_data_directory(config)
    lock = lock_folder(folder)
    try:
        disk = open_disk(folder)
        members = [name for name, _ in config.cluster.members]
        check_promoted(disk, members.index(config.node_name) + 1)
        marker = _check_directory(config, disk, backup)
        nodes = _check_start(backup, marker)
        _check_tables(folder / PARTITIONS_FOLDER, backup)
        asyncio.run(check_nodes_stopped(config, nodes))
        _check_members(folder, read_quorums(disk), is_replacing=is_replacing)
        return _create_quorum(config, folder, marker, backup, clock, entropy, fenced)
    finally:
        lock.release()


def _check_directory(config: Config, disk: OsDisk, backup: Backup) -> Marker:
    marker = read_marker(disk)
    if marker is None:
        raise DataDirectoryForeign(
            f"{disk.root} was never used by a node: choose a node of the cluster that still has "
            "its disk"
        )
    check_owner(marker, config.cluster_name, config.node_name)
    if marker.fingerprint != backup.fingerprint:
        raise DataDirectoryForeign(
            f"the data directory belongs to cluster {marker.fingerprint}, but the backup belongs "
            f"to {backup.fingerprint}: choose another file, or another --base-dir"
        )
    return marker


def _check_start(backup: Backup, marker: Marker) -> Iterable[NodeMeta]:
    """Checks that this node could start from the backup.

    Returns all nodes listed in the backup.
    """
    if CLUSTER_KEY not in backup.registers:
        raise DataDirectoryDamaged(
            "the backup is missing the register `cluster`: choose another file"
        )
    nodes = decode_nodes(_with_prefix(backup.registers, NODES_PREFIX))
    profile = NodeProfile(
        name=marker.node,
        addresses=Addresses(),
        zone="",
        roles=(),
        software="",
        incarnation=0,
        new_disk_uuid="",
    )
    mark = DiskMarker(NodeId(marker.node_id), marker.generation, marker.storage_uuid)
    plan_start(nodes, mark, profile)
    return nodes.values()


def _check_tables(folder: Path, backup: Backup) -> None:
    """Checks that no local partition has changed leader since the backup.

    After a leader change, the restored registers would be too old for the partition to elect a
    leader. Without this check, the problem would surface only after other partitions had resumed.
    """
    for path in sorted(folder.glob("*/data.mdb")):
        partition = int(path.parent.name)
        known = decode_meta(backup.registers.get(partition_key(partition))).epoch
        env = LmdbStore(path.parent)
        store = PartitionStore(env, bytes.fromhex(backup.fingerprint), PartitionId(partition))
        try:
            applied = store.applied_epoch
        finally:
            store.close()
        if applied > known:
            raise MetadataRegressed(
                f"partition {partition} has leader epoch {applied} on this node, but {known} in "
                "the backup: its leader has changed since. Restore a newer backup"
            )


async def check_nodes_stopped(config: Config, nodes: Iterable[NodeMeta]) -> None:
    """Checks that all other nodes are stopped, since a running node would use the old metadata.

    Raises:
        MembershipRefused: Another node accepts connections on its cluster port.
    """
    known = {node.name: node.addresses.fabric for node in nodes if not node.is_removed}
    addresses = {**known, **dict(config.cluster.members)}
    del addresses[config.node_name]
    names = [name for name, address in addresses.items() if address]
    results = await asyncio.gather(*(_is_reachable(addresses[name]) for name in names))
    running = [name for name, is_running in zip(names, results, strict=True) if is_running]
    if running:
        listed = ", ".join(f"{name} at {addresses[name]}" for name in running)
        raise MembershipRefused(f"these nodes are still running: {listed}. Stop all nodes first")


async def _is_reachable(address: str) -> bool:
    at = parse_address(address)
    try:
        async with asyncio.timeout(_CONNECT_S):
            addresses = await resolve_host(at.reachable_host, at.port)
            (await connect([(address, at.port) for address in addresses])).close()
    except (OSError, TimeoutError):
        return False
    return True


def _check_members(folder: Path, known: Quorums, *, is_replacing: bool) -> None:
    """Checks that a restore may replace the Raft storage of the current and next quorum."""
    numbers = [known.number, *([known.following.number] if known.following is not None else [])]
    for number in numbers:
        check_member(folder / folder_of(number), is_replacing=is_replacing)


def check_member(folder: Path, *, is_replacing: bool) -> None:
    """Checks that a restore may replace the Raft storage in ``folder``, if there is any.

    Raises:
        MembershipRefused: A process is still using the storage.
        MetadataNotEmpty: The storage exists, and ``is_replacing`` is False.
    """
    if not folder.is_dir() or read_identity(OsDisk(folder)) is None:
        return
    lock = FolderLock(folder)
    if not lock.try_acquire():
        raise MembershipRefused(
            f"process {lock.holder()} is still using {folder}: wait for it to exit"
        )
    lock.release()
    if not is_replacing:
        raise MetadataNotEmpty(
            f"{folder} holds metadata. If a majority of the metadata members can be started, "
            "start them: nothing is lost. If the others are permanently lost, add --replace"
        )


def _create_quorum(
    config: Config,
    folder: Path,
    marker: Marker,
    backup: Backup,
    clock: Clock,
    entropy: Entropy,
    fenced: tuple[str, ...],
) -> Quorum:
    """Creates and returns a quorum with this node as the only voter.

    The Raft storage is filled from the backup first. The node then switches quorums atomically.
    """
    disk = open_disk(folder)
    name = config.node_name
    voter = name, dict(config.cluster.members)[name], marker.storage_uuid
    quorum, base = plan_restored_quorum(backup, voter, [read_quorums(disk)], clock, entropy, fenced)
    create_only_member(disk, folder, quorum, base, entropy)
    failpoint("metadata.restored")
    write_quorums(disk, Quorums(quorum))
    return quorum


def plan_restored_quorum(
    backup: Backup,
    voter: tuple[str, str, str],
    seen: Iterable[Quorums],
    clock: Clock,
    entropy: Entropy,
    fenced: tuple[str, ...],
) -> tuple[Quorum, bytes]:
    """Plans the single-voter quorum that will serve a restored backup, without writing anything.

    Args:
        voter: The voter's name, address and disk ID.
        seen: The known quorums, all of which the new one supersedes.
        fenced: The names of the nodes removed by this restore.

    Returns:
        The new quorum and its encoded initial registers.
    """
    name, address, disk = voter
    proposed = Quorum(
        number=0,
        cluster=backup.fingerprint,
        members={name: address},
        storages=draw_storages([1], entropy),
        disks={1: disk},
        fenced=fenced,
    )
    stored = backup.registers.get(QUORUM_KEY)
    copied = decode_quorums(stored.value) if stored is not None else Quorums()
    nodes = decode_nodes(_with_prefix(backup.registers, NODES_PREFIX)).values()
    names = [value.name for value in nodes if not value.is_removed]
    quorum = make_restored_quorum(proposed, (copied, *seen), clock.now_ms(), names)
    return quorum, encode_registers(_with_quorum(backup.registers, quorum))


def _with_quorum(registers: dict[str, Versioned], quorum: Quorum) -> dict[str, Versioned]:
    """Returns a copy of ``registers`` adapted to the new quorum.

    The ``quorum`` register and each node's role are updated. The versions of partition registers
    are raised by a wide margin, because log replicas may have seen versions newer than the backup.
    """
    before = registers.get(QUORUM_KEY)
    version = before.version if before is not None else 0
    changed = {QUORUM_KEY: Versioned(version + 1, msgspec.msgpack.encode(Quorums(quorum)))}
    for key, stored in _with_prefix(registers, PARTITIONS_PREFIX).items():
        changed[key] = Versioned(stored.version + _VERSIONS_SINCE, stored.value)
    for key, stored in _with_prefix(registers, NODES_PREFIX).items():
        node = with_member_state(
            msgspec.msgpack.decode(stored.value, type=NodeMeta), quorum.members
        )
        if node is not None:
            changed[key] = Versioned(stored.version + 1, msgspec.msgpack.encode(node))
    return {**registers, **changed}


def _with_prefix(registers: dict[str, Versioned], prefix: str) -> dict[str, Versioned]:
    return {key: stored for key, stored in registers.items() if key.startswith(prefix)}
