"""The registers of the cluster and its nodes, ``cluster`` and ``nodes/<id>``, and their changes.

The functions are pure: they take values and return changed ones, or refuse. Node ids are dense,
start at 1 and are never used again. A removed node keeps its register, marked as removed. A reader
therefore knows all nodes once it has read ``nodes/1``, ``nodes/2``, … up to the first missing one.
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
# A cluster gets this format with the zone quorum. Releases before 0.6.0 refuse it: they would
# recover a segment by the wrong rule, and drop its zones when they change the chain.
ZONE_QUORUM_FORMAT_VERSION = 2
CLUSTER_FORMAT_VERSION_MAX = ZONE_QUORUM_FORMAT_VERSION
NODES_PREFIX = "nodes/"


class NodeRole(StrEnum):
    """A service that a node offers to the cluster."""

    WORKER = "worker"
    LOG_SERVER = "log_server"
    METADATA = "metadata"
    ADMIN = "admin"
    INGRESS = "ingress"


class StorageState(StrEnum):
    """The state of a node's log. Only read-write and read-only storage is authoritative."""

    PROVISIONING = "provisioning"
    READ_WRITE = "read_write"
    READ_ONLY = "read_only"
    DATA_LOSS = "data_loss"
    DISABLED = "disabled"


class WorkerState(StrEnum):
    """The state of a node as a place for partitions."""

    ACTIVE = "active"
    DRAINING = "draining"
    DISABLED = "disabled"


class MemberState(StrEnum):
    """A node's part in the metadata quorum."""

    STANDBY = "standby"
    VOTER = "voter"


class ZoneQuorum(StrEnum):
    """Whether new segments commit a record only when it is in two zones.

    ``AUTO``: not yet, but as soon as the cluster is ready for it. ``OFF``: an operator disabled it.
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
    """The value of the register ``cluster``.

    ``replication`` is the number of copies that commit a record, ``partition_replicas`` the number
    of nodes that hold a partition's tables. The promotion of a single node to a cluster changes
    these two.

    ``continued_in`` is the zone in which an operator continued after the loss of the other one,
    until the zone quorum is on again. If that zone has too few nodes, ``replication`` is lowered
    and ``full_replication`` has the value to return to; otherwise it is 0.
    """

    format: int
    name: str
    fingerprint: str
    partition_count: int
    replication: int = 1
    partition_replicas: int = 1
    zone_quorum: ZoneQuorum = ZoneQuorum.AUTO
    continued_in: str = ""
    full_replication: int = 0


class Addresses(msgspec.Struct, frozen=True):
    """Addresses of a node: ``fabric`` is ``host:port``, the others are URLs."""

    fabric: str = ""
    ingress: str = ""
    admin: str = ""


class NodeMeta(msgspec.Struct, frozen=True):
    """The value of a register ``nodes/<id>``. ``lost_uuids`` are disks that never count again.

    A single node writes the value without the later fields. Nodes with the same ``host`` run on
    one machine and fail together. If ``host`` is empty, the node is its own host.
    ``may_be_outdated``: the register was restored from a copy that may lack the node's last starts.
    ``removed_at_ms``: when the node was removed by force; 0 after a planned removal.
    ``leaving_at_ms``: when the drain for the node's removal began; 0 if there is none.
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
    lost_uuids: tuple[str, ...] = ()
    is_removed: bool = False
    host: str = ""
    may_be_outdated: bool = False
    leader_zones: tuple[str, ...] = ()
    removed_at_ms: int = 0
    leaving_at_ms: int = 0

    @property
    def is_leaving(self) -> bool:
        """True if the node is being drained in order to be removed."""
        return self.leaving_at_ms > 0

    def peer(self, node: NodeId) -> Peer:
        """Returns the identity that the node's latest published run shows to other nodes."""
        disk = bytes.fromhex(self.storage_uuid)
        return Peer(node, self.generation, self.incarnation, disk)

    def writer(self, node: NodeId) -> Writer:
        """Returns the node's latest published run."""
        return Writer(node, self.generation, self.incarnation)

    def member(self, node: NodeId) -> Member:
        """Returns the node with its current disk."""
        return Member(node, bytes.fromhex(self.storage_uuid))

    @property
    def host_name(self) -> str:
        """The failure domain below the zone: ``host``, or else the node's own name."""
        return self.host or self.name

    @property
    def is_disk_lost(self) -> bool:
        """True if the node's disk was marked lost (I-22). An empty disk may replace it."""
        return self.storage_uuid in self.lost_uuids

    @property
    def has_log(self) -> bool:
        """True if the node's disk may hold log records that count."""
        return self.storage in (StorageState.READ_WRITE, StorageState.READ_ONLY)

    @property
    def is_drained(self) -> bool:
        """True if a drain has moved all of the node's partitions and log records elsewhere."""
        return self.worker is WorkerState.DISABLED and self.storage is StorageState.DISABLED

    @property
    def may_store(self) -> bool:
        """True if new segments may use this node."""
        return (
            not self.is_removed
            and NodeRole.LOG_SERVER in self.roles
            and self.storage is StorageState.READ_WRITE
        )

    @property
    def may_work(self) -> bool:
        """True if the node may get partitions."""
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
    """Returns the node with this name, unless it was removed."""
    for node, value in nodes.items():
        if value.name == name and not value.is_removed:
            return node
    return None


def lose_storage(value: NodeMeta, storage_uuid: str) -> NodeMeta:
    """Returns the value with a disk marked lost."""
    lost = tuple(sorted({*value.lost_uuids, storage_uuid}))
    return msgspec.structs.replace(value, storage=StorageState.DATA_LOSS, lost_uuids=lost)


# --- State changes ------------------------------------------------------------------------------


def serve_storage(node: NodeMeta) -> NodeMeta:
    """Lets new segments use the node, because its log is open and its disk has a marker."""
    _check_disk(node)
    return _to_storage(node, StorageState.READ_WRITE)


def restore_dropped(node: NodeMeta, published: NodeMeta) -> NodeMeta | None:
    """Restores the host and leader zones of a process. Returns None if none is missing.

    Release 0.5.0 doesn't know these fields, so it drops them when it edits another node's register.
    """
    is_same_run = node.incarnation == published.incarnation
    if not is_same_run or node.is_removed or node.host or node.leader_zones:
        return None
    restored = msgspec.structs.replace(
        node, host=published.host, leader_zones=published.leader_zones
    )
    return restored if restored != node else None


def resume(node: NodeMeta) -> NodeMeta:
    """Lets a node offer storage again after its disk was lost or its storage disabled.

    May be repeated, also after the node offers storage again.

    Raises:
        MembershipRefused: the node still has the lost disk, or is being drained.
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
    """Marks the node's disk as lost for good, on behalf of an operator. May be repeated."""
    _to_storage(node, StorageState.DATA_LOSS)
    return lose_storage(node, node.storage_uuid)


def drain(nodes: Nodes, node: NodeId, replication: int) -> NodeMeta:
    """Starts to move all partitions and log segments off a node. May be repeated.

    Raises:
        MembershipRefused: the node can't be drained, or the others can't keep ``replication``
            copies.
    """
    value = _existing(nodes, node)
    if value.worker is not WorkerState.ACTIVE:
        return value
    check_remaining(nodes, node, replication if value.may_store else 0)
    return _to_worker(value, WorkerState.DRAINING)


def begin_drain(node: NodeMeta) -> NodeMeta:
    """Like ``drain``, for a caller that has checked the remaining nodes."""
    return _to_worker(node, WorkerState.DRAINING) if node.worker is WorkerState.ACTIVE else node


def begin_leave(node: NodeMeta, now_ms: int) -> NodeMeta:
    """Like ``begin_drain``, for a node that will be removed afterwards."""
    return msgspec.structs.replace(begin_drain(node), leaving_at_ms=now_ms)


def check_remaining(
    nodes: Nodes, node: NodeId, replication: int, along_with: Collection[NodeId] = ()
) -> None:
    """Checks that the cluster can work without a node and the nodes in ``along_with``.

    Raises:
        MembershipRefused: no other node accepts partitions, or the others can't keep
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
        if other.may_store and other.worker is WorkerState.ACTIVE  # not leaving itself
    ]
    if len(hosts) < replication:
        raise MembershipRefused(
            f"without {name}, {len(hosts)} nodes have writable storage, and each "
            f"record is stored {replication} times: add a node first"
        )
    if len(set(hosts)) < replication and value.host_name not in hosts:
        raise MembershipRefused(
            f"without {name}, only {', '.join(sorted(set(hosts)))} would have writable storage, "
            f"and each record is stored on {replication} hosts: add a machine first"
        )


def undrain(node: NodeMeta) -> NodeMeta:
    """Ends a drain at any point: the node may get partitions and segments again.

    If its storage is disabled already, the node itself offers it again (``serve_storage``).
    """
    if node.storage is StorageState.READ_ONLY:
        node = _to_storage(node, StorageState.READ_WRITE)
    elif node.storage is StorageState.DISABLED:
        target = StorageState.DATA_LOSS if node.is_disk_lost else StorageState.PROVISIONING
        node = _to_storage(node, target)
    return msgspec.structs.replace(_to_worker(node, WorkerState.ACTIVE), leaving_at_ms=0)


def advance_drain(nodes: Nodes, node: NodeId, partitions: Partitions) -> NodeMeta | None:
    """Returns the next step of a drain, or None while it isn't possible yet.

    First the partitions move away. Then the node's storage becomes read-only, and it is disabled
    when no chain lists the node.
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
    """Returns all reasons why a node can't be removed yet, for operators."""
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
        MembershipRefused: the node is still in use.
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
            f"the {what} state of node {node.name!r} is {present.value}: it can become {ways}, "
            f"not {target.value}"
        )


def _worker_blockers(node: NodeId, partitions: Partitions) -> list[str]:
    led = [
        partition
        for partition, meta in partitions.items()
        if meta.chain and meta.chain[-1].writer.node == node and meta.chain[-1].tail_lsn is None
    ]
    held = [partition for partition, meta in partitions.items() if node in meta.replicas.all_nodes]
    return [*_partition_list("it leads", led), *_partition_list("it holds tables of", held)]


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
    what = "it stores log of"
    return [
        *(f"{each}, and gets new records" for each in _partition_list(what, growing)),
        *(f"{each}, until it is copied" for each in _partition_list(what, closed)),
    ]


def _partition_list(what: str, partitions: list[int]) -> list[str]:
    """Returns one line that lists the partitions, or none."""
    if not partitions:
        return []
    numbers = ", ".join(str(partition) for partition in sorted(partitions))
    return [f"{what} partition{'s' * (len(partitions) > 1)} {numbers}"]
