"""Recovers a cluster that has lost a majority of its metadata voters.

The metadata is read from a surviving voter's disk, and restored like a backup (see the
``metadata_restore`` module). This copy may lack recent node restarts and log segments, so it is
marked as stale. Each partition then searches for newer segments (see
``cluster/protocol/stale_chain.py``).

The ``quorum_recovery`` module uses this code while the surviving nodes are running. The
``continue-in-zone --offline`` command uses the same code while the nodes are stopped.
"""

import asyncio

import msgspec

from perdure.cluster.control.membership import decode_nodes
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.raft.member_process import folder_of
from perdure.cluster.metadata.raft.member_storage import read_identity
from perdure.cluster.metadata.raft.stored_registers import read_stored_registers
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.membership import (
    CLUSTER_KEY,
    NODES_PREFIX,
    ClusterMeta,
    Nodes,
    StorageState,
    node_key,
)
from perdure.cluster.protocol.recovery import (
    could_commit_alone,
    may_lose_records,
    partitions_at_risk,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.stale_chain import mark_stale
from perdure.cluster.protocol.zone_quorum import (
    check_zone_has_log,
    continue_in_zone,
    give_up,
    shrink_to,
)
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import InvalidConfiguration, MembershipRefused
from perdure.node.bootstrap import metadata_restore
from perdure.node.bootstrap.fencing import check_not_removed
from perdure.node.bootstrap.metadata_restore import Backup
from perdure.node.bootstrap.promotion import find_data_directory
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.config.model import Config
from perdure.storage.data_directory import lock_folder, open_disk
from perdure.storage.disk import OsDisk

_AUTHORITATIVE = (StorageState.READ_WRITE, StorageState.READ_ONLY)


class Continued(msgspec.Struct, frozen=True):
    """The result of removing lost nodes from the cluster's metadata."""

    registers: dict[str, Versioned]
    removed: tuple[str, ...]
    replication: int
    # The partitions that may lose records.
    at_risk: tuple[int, ...]


def continue_on_node(config: Config, zone: str, clock: Clock, entropy: Entropy) -> Continued:
    """Shrinks the cluster to the nodes in ``zone``.

    All nodes must be stopped. This node becomes the only metadata voter.

    Raises:
        InvalidConfiguration: The metadata is in etcd, or this node isn't in ``cluster.members``.
        MembershipRefused: This node is in another zone or stores no metadata. Also raised if any
            node is running, no node is outside the zone, or the zone may lack acknowledged records.
        PerdureError: See ``restore_to_node``.
    """
    if config.etcd.endpoints:
        raise InvalidConfiguration(
            "the metadata is in etcd: make etcd available, then run this command without --offline"
        )
    stored = _read_own_copy(config, entropy)
    metadata_restore.check_metadata_location(config)
    continued = continue_registers(stored.registers, zone, clock.now_ms())
    if config.node_name in continued.removed:
        raise MembershipRefused(
            f"{config.node_name} is not in zone {zone!r}: run this command on a node in that zone"
        )
    if not continued.removed:
        raise MembershipRefused(f"the cluster has no nodes outside zone {zone!r}: start its nodes")
    asyncio.run(metadata_restore.check_nodes_stopped(config, nodes_in(stored.registers).values()))
    backup = Backup(stored.fingerprint, continued.registers)
    metadata_restore.restore_to_node(
        config, backup, clock, entropy, is_replacing=True, fenced=continued.removed
    )
    return continued


def continue_registers(registers: dict[str, Versioned], zone: str, now_ms: int = 0) -> Continued:
    """Returns the metadata that the cluster needs to continue with only the nodes in ``zone``.

    ``registers`` is a survivor's copy of the metadata, which may be outdated.

    Raises:
        MembershipRefused: Some acknowledged log records may exist only outside the zone.
    """
    cluster, nodes = _cluster_in(registers), nodes_in(registers)
    plan = continue_in_zone(cluster, nodes, zone)
    check_zone_has_log(nodes, _partitions_in(registers), zone)
    return recover_registers(registers, {node: nodes[node] for node in plan.removed}, now_ms)


def recover_registers(registers: dict[str, Versioned], lost: Nodes, now_ms: int) -> Continued:
    """Returns the metadata that the cluster needs to continue without the ``lost`` nodes.

    ``registers`` is a survivor's copy of the metadata, and may be outdated. The entries for all
    partitions and surviving nodes are therefore marked as stale.

    Raises:
        MembershipRefused: A partition's tables were stored only on lost nodes.
    """
    before = _cluster_in(registers)
    nodes = {**nodes_in(registers), **{node: give_up(each, now_ms) for node, each in lost.items()}}
    cluster = shrink_to(before, nodes)
    values: dict[str, object] = {CLUSTER_KEY: cluster}
    surviving: list[Member] = []
    for node, value in nodes.items():
        if node in lost:
            values[node_key(node)] = value
        elif not value.is_removed:
            values[node_key(node)] = msgspec.structs.replace(value, may_be_outdated=True)
            if value.storage in _AUTHORITATIVE:
                surviving.append(value.member(node))
    disks = [value.member(node) for node, value in lost.items()]
    partitions: dict[int, PartitionMeta] = {}
    for partition, meta in _partitions_in(registers).items():
        # Listing a lost disk as a witness makes the takeover wait for an unsafe close. Earlier
        # witnesses are retained, so that this still holds after another recovery.
        is_at_risk = could_commit_alone(before, lost) or may_lose_records(nodes, meta)
        witnesses = dict.fromkeys([*surviving, *((*meta.witnesses, *disks) if is_at_risk else ())])
        unpermitted = msgspec.structs.replace(meta, allowed=None)
        values[partition_key(partition)] = partitions[partition] = mark_stale(
            unpermitted, witnesses
        )
    changed = dict(registers)
    for key, register in values.items():
        version = registers[key].version if key in registers else 0
        changed[key] = Versioned(version + 1, msgspec.msgpack.encode(register))
    removed = tuple(sorted(value.name for value in lost.values()))
    at_risk = tuple(partitions_at_risk(nodes, partitions))
    return Continued(changed, removed, cluster.replication, at_risk)


def _cluster_in(registers: dict[str, Versioned]) -> ClusterMeta:
    return msgspec.msgpack.decode(registers[CLUSTER_KEY].value, type=ClusterMeta)


def _partitions_in(registers: dict[str, Versioned]) -> dict[int, PartitionMeta]:
    count = _cluster_in(registers).partition_count
    return {number: decode_meta(registers.get(partition_key(number))) for number in range(count)}


def nodes_in(registers: dict[str, Versioned]) -> Nodes:
    """Returns the nodes listed in a copy of the cluster metadata, keyed by node ID."""
    return decode_nodes(
        {k: stored for k, stored in registers.items() if k.startswith(NODES_PREFIX)}
    )


def _read_own_copy(config: Config, entropy: Entropy) -> Backup:
    folder = find_data_directory(config)
    lock = lock_folder(folder)
    try:
        check_not_removed(open_disk(folder))
        storage = folder / folder_of(read_quorums(open_disk(folder)).number)
        metadata_restore.check_member(storage, is_replacing=True)
        identity = read_identity(OsDisk(storage)) if storage.is_dir() else None
        registers = read_stored_registers(OsDisk(storage), entropy) if identity is not None else {}
    finally:
        lock.release()
    if identity is None or CLUSTER_KEY not in registers:
        raise MembershipRefused(
            f"{config.node_name} holds no metadata: run this command on a metadata voter in this "
            "zone"
        )
    return Backup(identity.cluster, registers)
