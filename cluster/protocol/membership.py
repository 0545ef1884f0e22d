"""Cluster membership: the cluster's and nodes' metadata, and their state transitions.

The metadata is stored in *registers* (entries in the metadata store) named ``cluster`` and
``nodes/<id>``. Each transition takes the current value and either returns the new one, for the
caller to store, or raises ``MembershipRefused``.

Node ids are consecutive, start at 1 and are never reused, and a removed node's register remains as
a tombstone. A reader can therefore find all nodes by reading ``nodes/1``, ``nodes/2`` and so on
until one is missing.
"""

from collections.abc import Collection, Mapping
from enum import StrEnum

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core.errors import MembershipRefused

CLUSTER_KEY = "cluster"
CLUSTER_FORMAT_VERSION = 1
# Enabling the zone quorum upgrades a cluster to this format, which locks out releases before 0.6.0.
# They would recover segments by the wrong rule, and drop the zones when rewriting a chain.
ZONE_QUORUM_FORMAT_VERSION = 2
# This format locks out releases before 0.10.0, once they can no longer apply the records.
REQUIRED_RELEASE_FORMAT_VERSION = 3
CLUSTER_FORMAT_VERSION_MAX = REQUIRED_RELEASE_FORMAT_VERSION
NODES_PREFIX = "nodes/"


class NodeRole(StrEnum):
    """A service that a node offers to the cluster."""

    WORKER = "worker"
    LOG_SERVER = "log_server"
    METADATA = "metadata"
    ADMIN = "admin"
    INGRESS = "ingress"


class StorageState(StrEnum):
    """The state of a node's log storage.

    Only ``READ_WRITE`` and ``READ_ONLY`` storage is trusted to have the records it acknowledged.
    """

    PROVISIONING = "provisioning"
    READ_WRITE = "read_write"
    READ_ONLY = "read_only"
    DATA_LOSS = "data_loss"
    DISABLED = "disabled"


class WorkerState(StrEnum):
    """Whether a node accepts partitions."""

    ACTIVE = "active"
    DRAINING = "draining"
    DISABLED = "disabled"


class MemberState(StrEnum):
    """A node's role in the metadata quorum."""

    STANDBY = "standby"
    VOTER = "voter"


class ZoneQuorum(StrEnum):
    """Whether new segments require a record to be in two zones before it commits.

    ``AUTO`` means that the zone quorum is off, but will be enabled once the cluster is ready.
    ``OFF`` means that an operator has disabled it.
    """

    AUTO = "auto"
    ON = "on"
    OFF = "off"


_STORAGE_STEPS = {
    StorageState.PROVISIONING: (
        StorageState.READ_WRITE,
        StorageState.DATA_LOSS,
        StorageState.DISABLED,
    ),
    StorageState.READ_WRITE: (StorageState.READ_ONLY, StorageState.DATA_LOSS),
    StorageState.READ_ONLY: (
        StorageState.READ_WRITE,
        StorageState.DATA_LOSS,
        StorageState.DISABLED,
    ),
    StorageState.DATA_LOSS: (
        StorageState.PROVISIONING,
        StorageState.DATA_LOSS,  # the replacement is lost as well
        StorageState.DISABLED,
    ),
    StorageState.DISABLED: (StorageState.PROVISIONING, StorageState.DATA_LOSS),
}
_WORKER_STEPS = {
    WorkerState.ACTIVE: (WorkerState.ACTIVE, WorkerState.DRAINING),
    WorkerState.DRAINING: (WorkerState.ACTIVE, WorkerState.DISABLED),
    WorkerState.DISABLED: (WorkerState.ACTIVE,),
}


class ClusterMeta(msgspec.Struct, frozen=True):
    """The cluster's identity and replication settings, as stored in the ``cluster`` register."""

    format: int
    name: str
    fingerprint: str
    partition_count: int
    # The number of copies needed to commit a record.
    replication: int = 1
    # The number of nodes that hold each partition's tables.
    partition_replicas: int = 1
    zone_quorum: ZoneQuorum = ZoneQuorum.AUTO
    # The surviving zone after ``continue-in-zone``, until the zone quorum is enabled again.
    continued_in: str = ""
    # The value to restore if ``replication`` was lowered for lack of nodes, and otherwise 0.
    full_replication: int = 0
    # In a restored cluster, the fingerprint of the cluster that first held its data.
    first_fingerprint: str = ""
    # The oldest release that can apply the partitions' records. Empty until a node records it.
    required_release: str = ""

    @property
    def installation(self) -> str:
        """An ID that a cluster shares with all clusters that are restored from its snapshots."""
        return self.first_fingerprint or self.fingerprint


class Addresses(msgspec.Struct, frozen=True):
    """A node's addresses. ``fabric`` has the form ``host:port``, and the others are URLs."""

    fabric: str = ""
    ingress: str = ""
    admin: str = ""


class NodeMeta(msgspec.Struct, frozen=True):
    """A node's identity, addresses and state, as stored in its ``nodes/<id>`` register.

    A standalone server leaves the optional fields at their defaults.
    """

    name: str
    generation: int
    incarnation: int
    storage_uuid: str
    addresses: Addresses = Addresses()
    zone: str = ""
    roles: tuple[NodeRole, ...] = tuple(NodeRole)
    storage: StorageState = StorageState.READ_WRITE
    worker: WorkerState = WorkerState.ACTIVE
    metadata: MemberState = MemberState.STANDBY
    software: str = ""
    # Disks that must never count towards a quorum again (I-22).
    lost_uuids: tuple[str, ...] = ()
    is_removed: bool = False
    # Nodes with the same host share a machine and fail together. If empty, the node is its own
    # host.
    host: str = ""
    # True if the register was restored from a copy that may lack the node's latest generations.
    may_be_outdated: bool = False
    leader_zones: tuple[str, ...] = ()
    # When the node was removed by force. It stays 0 for a planned removal.
    removed_at_ms: int = 0
    # When the node started draining in order to be removed, or 0.
    leaving_at_ms: int = 0

    @property
    def is_leaving(self) -> bool:
        """True if the node is being drained in order to be removed."""
        return self.leaving_at_ms > 0

    def peer(self, node: NodeId) -> Peer:
        """Returns the ``Peer`` that identifies the node's latest process in a handshake."""
        disk = bytes.fromhex(self.storage_uuid)
        return Peer(node, self.generation, self.incarnation, disk)

    def writer(self, node: NodeId) -> Writer:
        """Returns the ``Writer`` that identifies the node's latest process in the log protocol."""
        return Writer(node, self.generation, self.incarnation)

    def member(self, node: NodeId) -> Member:
        """Returns the replica identity formed by the node and its current disk."""
        return Member(node, bytes.fromhex(self.storage_uuid))

    def has_had(self, storage_uuid: str) -> bool:
        """Returns whether the disk is the node's current one, or one that it has lost."""
        return storage_uuid == self.storage_uuid or storage_uuid in self.lost_uuids

    @property
    def host_name(self) -> str:
        """The name of the node's host, which defaults to the node's own name."""
        return self.host or self.name

    @property
    def is_disk_lost(self) -> bool:
        """True if the node's disk was marked lost (I-22). An empty disk may replace it."""
        return self.storage_uuid in self.lost_uuids

    @property
    def has_log(self) -> bool:
        """True if the node's disk may hold log records that count towards quorums."""
        return self.storage in (StorageState.READ_WRITE, StorageState.READ_ONLY)

    @property
    def is_drained(self) -> bool:
        """True if a drain has moved all of the node's partitions and log records elsewhere."""
        return self.worker is WorkerState.DISABLED and self.storage is StorageState.DISABLED

    @property
    def may_store(self) -> bool:
        """True if new log segments may be stored on the node."""
        return (
            not self.is_removed
            and NodeRole.LOG_SERVER in self.roles
            and self.storage is StorageState.READ_WRITE
        )

    @property
    def may_work(self) -> bool:
        """True if partitions may be placed on the node."""
        return (
            not self.is_removed
            and NodeRole.WORKER in self.roles
            and self.worker is WorkerState.ACTIVE
        )


Nodes = Mapping[NodeId, NodeMeta]
Partitions = Mapping[int, PartitionMeta]


def node_key(node: NodeId) -> str:
    """Returns the metadata key of a node's register."""
    return f"{NODES_PREFIX}{node}"


def next_id(nodes: Nodes) -> NodeId:
    """Returns the id for the next node that joins."""
    return NodeId(max(nodes, default=0) + 1)


def find(nodes: Nodes, name: str) -> NodeId | None:
    """Returns the id of the node called ``name``, or None. Removed nodes are ignored."""
    for node, value in nodes.items():
        if value.name == name and not value.is_removed:
            return node
    return None


def lose_storage(value: NodeMeta, storage_uuid: str) -> NodeMeta:
    """Returns the node's register with the given disk marked as lost."""
    lost = tuple(sorted({*value.lost_uuids, storage_uuid}))
    return msgspec.structs.replace(value, storage=StorageState.DATA_LOSS, lost_uuids=lost)


# --- State changes ------------------------------------------------------------------------------


def serve_storage(node: NodeMeta) -> NodeMeta:
    """Marks the node's storage as ``READ_WRITE``.

    Call this once the node has opened its log and written its generation marker.
    """
    _check_disk(node)
    return _to_storage(node, StorageState.READ_WRITE)


def resume(node: NodeMeta) -> NodeMeta:
    """Returns the node's metadata, updated to let lost or disabled storage be used again.

    The storage becomes ``PROVISIONING`` until the node calls ``serve_storage``. This is idempotent.

    Raises:
        MembershipRefused: The node still has the lost disk, is being drained or was removed.
    """
    if node.storage is StorageState.READ_ONLY and not node.is_removed:
        raise MembershipRefused(
            f"node {node.name!r} is being drained: to cancel that, run `perdure nodes undrain "
            f"{node.name}`"
        )
    if node.storage not in (StorageState.PROVISIONING, StorageState.READ_WRITE):
        node = _to_storage(node, StorageState.PROVISIONING)
    _check_exists(node)
    _check_disk(node)
    return node


def mark_lost(node: NodeMeta) -> NodeMeta:
    """Marks the node's disk as permanently lost, at an operator's request. This is idempotent."""
    # This call only validates the transition.
    _to_storage(node, StorageState.DATA_LOSS)
    return lose_storage(node, node.storage_uuid)


def drain(nodes: Nodes, node: NodeId, replication: int) -> NodeMeta:
    """Returns the node's metadata, marked as draining. This is idempotent.

    Draining moves all partitions and log segments off the node (see ``advance_drain``).

    Raises:
        MembershipRefused: The node can't be drained, or the remaining nodes can't store
            ``replication`` copies.
    """
    value = _existing(nodes, node)
    if value.worker is not WorkerState.ACTIVE:
        return value
    check_remaining(nodes, node, replication if value.may_store else 0)
    return _to_worker(value, WorkerState.DRAINING)


def begin_drain(node: NodeMeta) -> NodeMeta:
    """Like ``drain``, but the caller must check that enough nodes remain."""
    return _to_worker(node, WorkerState.DRAINING) if node.worker is WorkerState.ACTIVE else node


def begin_leave(node: NodeMeta, now_ms: int) -> NodeMeta:
    """Like ``begin_drain``, but also marks the node for removal by setting ``leaving_at_ms``."""
    return msgspec.structs.replace(begin_drain(node), leaving_at_ms=now_ms)


def check_remaining(
    nodes: Nodes, node: NodeId, replication: int, along_with: Collection[NodeId] = ()
) -> None:
    """Checks that enough nodes would remain after draining ``node`` and those in ``along_with``.

    Raises:
        MembershipRefused: No other node accepts partitions, or the others can't keep
            ``replication`` copies on different hosts.
    """
    value = _existing(nodes, node)
    name = f"host {value.host_name!r}" if along_with else f"node {value.name!r}"
    others = [each for other, each in nodes.items() if other != node and other not in along_with]
    if not any(each.may_work for each in others):
        raise MembershipRefused(f"{name} is the only one that accepts partitions")
    hosts = [
        other.host_name
        for other in others
        if other.may_store and other.worker is WorkerState.ACTIVE  # not draining too
    ]
    if len(hosts) < replication:
        raise MembershipRefused(
            f"without {name}, {len(hosts)} nodes have writable storage, but each record needs "
            f"{replication} copies: add a node first"
        )
    if len(set(hosts)) < replication and value.host_name not in hosts:
        raise MembershipRefused(
            f"without {name}, only {', '.join(sorted(set(hosts)))} would have writable storage, "
            f"but each record must be stored on {replication} hosts: add a machine first"
        )


def undrain(node: NodeMeta) -> NodeMeta:
    """Cancels a drain at any stage, so that the node accepts partitions and segments again.

    If its storage is already disabled, the node re-enables it through ``serve_storage``.
    """
    if node.storage is StorageState.READ_ONLY:
        node = _to_storage(node, StorageState.READ_WRITE)
    elif node.storage is StorageState.DISABLED:
        target = StorageState.DATA_LOSS if node.is_disk_lost else StorageState.PROVISIONING
        node = _to_storage(node, target)
    return msgspec.structs.replace(_to_worker(node, WorkerState.ACTIVE), leaving_at_ms=0)


def advance_drain(nodes: Nodes, node: NodeId, partitions: Partitions) -> NodeMeta | None:
    """Returns a draining node's metadata for the next stage, or None if it can't advance yet.

    The partitions move away first. The node's log storage then becomes read-only, and is disabled
    once no log segment has a replica on it.
    """
    value = nodes[node]
    if value.is_removed or value.worker is WorkerState.ACTIVE:
        return None
    if value.worker is WorkerState.DRAINING:
        if _worker_blockers(node, partitions):
            return None
        return _to_worker(value, WorkerState.DISABLED)
    if value.storage is StorageState.READ_WRITE:
        return _to_storage(value, StorageState.READ_ONLY)
    can_end = StorageState.DISABLED in _STORAGE_STEPS[value.storage]
    if can_end and not _log_blockers(node, partitions):
        return _to_storage(value, StorageState.DISABLED)
    return None


def removal_blockers(nodes: Nodes, node: NodeId, partitions: Partitions) -> list[str]:
    """Returns human-readable reasons why a node can't be removed yet."""
    value = _existing(nodes, node)
    blockers: list[str] = []
    if value.worker is WorkerState.ACTIVE:
        blockers.append("it accepts partitions: add --drain")
    elif value.worker is WorkerState.DRAINING:
        blockers.append("it is being drained")
    blockers.extend(_worker_blockers(node, partitions))
    blockers.extend(_log_blockers(node, partitions))
    if value.storage is not StorageState.DISABLED and not _log_blockers(node, partitions):
        blockers.append(f"its storage is {value.storage.value}, not disabled yet")
    if value.metadata is not MemberState.STANDBY:
        blockers.append("it holds metadata: add --drain to move that too")
    return blockers


def remove(nodes: Nodes, node: NodeId, partitions: Partitions) -> NodeMeta:
    """Marks a node as removed.

    Raises:
        MembershipRefused: The node is still in use.
    """
    value = _existing(nodes, node)
    if blockers := removal_blockers(nodes, node, partitions):
        raise MembershipRefused(f"node {value.name!r} can't be removed: {'; '.join(blockers)}")
    return msgspec.structs.replace(value, is_removed=True)


def _existing(nodes: Nodes, node: NodeId) -> NodeMeta:
    value = nodes.get(node)
    if value is None or value.is_removed:
        raise MembershipRefused(f"there is no node {node}")
    return value


def _check_disk(node: NodeMeta) -> None:
    if node.is_disk_lost:
        raise MembershipRefused(
            f"node {node.name!r} still has disk {node.storage_uuid}, which was marked lost: stop "
            "the node, wipe its data directory and start it again"
        )


def _to_storage(node: NodeMeta, state: StorageState) -> NodeMeta:
    _check_step(node, "storage", state, _STORAGE_STEPS[node.storage], node.storage)
    return msgspec.structs.replace(node, storage=state)


def _to_worker(node: NodeMeta, state: WorkerState) -> NodeMeta:
    _check_step(node, "worker", state, _WORKER_STEPS[node.worker], node.worker)
    return msgspec.structs.replace(node, worker=state)


def _check_exists(node: NodeMeta) -> None:
    if node.is_removed:
        raise MembershipRefused(f"node {node.name!r} was removed")


def _check_step(
    node: NodeMeta, what: str, target: StrEnum, allowed: Collection[StrEnum], present: StrEnum
) -> None:
    _check_exists(node)
    if target not in allowed:
        ways = " or ".join(state.value for state in allowed)
        raise MembershipRefused(
            f"the {what} state of node {node.name!r} can't change from {present.value} to "
            f"{target.value}, only to {ways}"
        )


def _worker_blockers(node: NodeId, partitions: Partitions) -> list[str]:
    led = [
        partition
        for partition, meta in partitions.items()
        if meta.chain and meta.chain[-1].writer.node == node and meta.chain[-1].tail_lsn is None
    ]
    held = [partition for partition, meta in partitions.items() if node in meta.replicas.all_nodes]
    return [*_partition_list("it leads", led), *_partition_list("it has a replica of", held)]


def _log_blockers(node: NodeId, partitions: Partitions) -> list[str]:
    growing: list[int] = []
    closed: list[int] = []
    for partition, meta in partitions.items():
        stored = [
            segment
            for segment in meta.chain
            if any(member.node == node for member in segment.nodeset)
        ]
        if stored:
            (growing if stored[-1].tail_lsn is None else closed).append(partition)
    what = "it stores the log of"
    return [
        *(f"{each}, and still receives records" for each in _partition_list(what, growing)),
        *(f"{each}, until it is copied" for each in _partition_list(what, closed)),
    ]


def _partition_list(what: str, partitions: list[int]) -> list[str]:
    """Returns a list such as ``["it leads partitions 1, 2"]``, or ``[]`` for no partitions."""
    if not partitions:
        return []
    numbers = ", ".join(str(partition) for partition in sorted(partitions))
    return [f"{what} partition{'s' * (len(partitions) > 1)} {numbers}"]
