"""Joins a node to its cluster at startup, and then watches and edits the cluster's metadata.

The metadata is kept in *registers*, which are versioned values updated by compare-and-swap. This
module uses one for the cluster, one per node and one per partition.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container

import msgspec

from perdure.cluster.control.cluster_register import read_cluster
from perdure.cluster.control.register_cache import RegisterCache
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol import host_edits, membership
from perdure.cluster.protocol.disk_generation import StartDecision
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    CLUSTER_KEY,
    NODES_PREFIX,
    ClusterMeta,
    NodeMeta,
    node_key,
)
from perdure.cluster.protocol.message_codec import Peer, Request
from perdure.cluster.protocol.node_start import DiskMarker, NodeProfile, StartPlan, plan_start
from perdure.cluster.protocol.required_release import check_release
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.transport.interface import Directory, PeerAddress, Transport
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    DataDirectoryForeign,
    MembershipRefused,
    MetadataConflict,
    PerdureError,
    ResponseLost,
)
from perdure.core.limits import FABRIC_CONNECT_MS, REGISTER_EDIT_ROUNDS_MAX
from perdure.core.structured_logging import logger
from perdure.storage.data_directory import (
    DIRECTORY_FORMAT_VERSION,
    Marker,
    check_owner,
    read_marker,
    write_marker,
)
from perdure.storage.disk import Disk

log = logger("membership")

# The initial backoff after losing a race for a node id. It doubles up to five times.
JOIN_PAUSE_MS = 20


PARTITIONS_PREFIX = "p/"

# A probe outlasts both the handshake of a distant node and a session that has gone silent.
_PROBE_S = FABRIC_CONNECT_MS / 1000 + 2

IsRunning = Callable[[NodeId, NodeMeta], Awaitable[bool]]
"""Probes a node's address, and returns whether the process registered for that node answers."""


class Identify(Request[Peer], frozen=True, tag=0x0205):
    """Requests a node's identity. Processes that haven't joined the cluster may send it too."""


async def identify(transport: Transport, address: str) -> Peer:
    """Returns the identity of the process at ``address``.

    Raises:
        Unreachable: No process accepts a connection.
        ResponseLost: A process accepts connections, but doesn't respond.
        PerdureError: The process rejects this one.
    """
    try:
        return await transport.request_at(address, Identify(), _PROBE_S)
    except ResponseLost:  # The request may have used a session that had already broken.
        return await transport.request_at(address, Identify(), _PROBE_S)


def make_running_check(transport: Transport) -> IsRunning:
    """Returns a function that checks whether a node's registered process is still running.

    The check sends ``Identify`` to the node's address, so it works even before this process has
    joined the cluster.
    """

    async def is_running(node: NodeId, known: NodeMeta) -> bool:
        try:
            identity = await identify(transport, known.addresses.fabric)
        except PerdureError:
            return False
        return identity.writer == known.writer(node)

    return is_running


class Joined(msgspec.Struct, frozen=True):
    """The result of ``join``: the cluster's settings, and this node's ID and metadata.

    ``verdict`` is the outcome of checking the data directory, for example that it has lost data.
    """

    cluster: ClusterMeta
    node: NodeId
    value: NodeMeta
    verdict: StartDecision

    def peer(self) -> Peer:
        """Returns the identity that this process presents to other nodes."""
        return self.value.peer(self.node)


async def provision(store: Registers, proposed: ClusterMeta) -> ClusterMeta:
    """Creates a cluster with the ``proposed`` settings, unless one already exists.

    Returns the settings that are in effect.
    """
    created = await edit_register(
        store, CLUSTER_KEY, ClusterMeta, lambda known: proposed if known is None else None
    )
    assert created is not None
    return created.value


async def join(
    store: Registers,
    disk: Disk,
    cluster_name: str,
    profile: NodeProfile,
    is_running: IsRunning,
    entropy: Entropy,
) -> Joined:
    """Registers this process as a node of the cluster, and returns its identity.

    The node's next generation is written to the data directory's marker file first, and then to the
    node's register (I-21).

    The data directory must be locked. Before an empty disk takes over the name of a known node,
    ``is_running`` is used to check that the node has stopped.

    Raises:
        MembershipRefused: There is no such cluster, or another node has this name.
        DataDirectoryForeign, DataDirectoryDamaged: The directory is unusable.
        DataDirectoryTooNew: The directory or the cluster needs a later release.
        MetadataRegressed: The metadata is older than this node's last start.
        MetadataConflict: Other nodes kept joining concurrently.
    """
    marker = read_marker(disk)
    if marker is not None:
        check_owner(marker, cluster_name, profile.name)
    cluster = await _find_cluster(store, cluster_name, marker)
    check_release(profile.software, cluster)
    disk_marker = None
    if marker is not None:
        disk_marker = DiskMarker(NodeId(marker.node_id), marker.generation, marker.storage_uuid)
    for lost in range(REGISTER_EDIT_ROUNDS_MAX):
        registers = await store.scan(NODES_PREFIX)
        nodes = decode_nodes(registers)
        plan = plan_start(nodes, disk_marker, profile)
        if disk_marker is None and not plan.is_new:
            await _check_name_is_free(plan, nodes[plan.node], is_running)
        # In the opposite order, a crash between the writes would look like a rolled-back disk.
        write_marker(disk, _marker(cluster, plan))
        published = await _publish(store, plan, nodes.get(plan.node), registers)
        if published is not None:
            _log_joined(plan)
            return Joined(cluster, plan.node, published, plan.decision)
        # The unpublished generation in the marker is harmless, because no process has used it.
        await asyncio.sleep(entropy.jitter(JOIN_PAUSE_MS << min(lost, 5)) / 1000)
    raise MetadataConflict(
        f"the cluster's membership kept changing while {profile.name!r} was joining: start it again"
    )


async def _find_cluster(store: Registers, name: str, marker: Marker | None) -> ClusterMeta:
    cluster = await read_cluster(store)
    if cluster is None:
        raise MembershipRefused(
            f"there is no cluster {name!r} in this metadata yet: provision it first"
        )
    if cluster.name != name:
        raise MembershipRefused(
            f"this metadata belongs to cluster {cluster.name!r}, not {name!r}: check cluster-name "
            "and the metadata addresses"
        )
    if marker is not None and marker.fingerprint != cluster.fingerprint:
        raise DataDirectoryForeign(
            f"the data directory belongs to cluster {marker.fingerprint}, but this metadata "
            f"belongs to {cluster.fingerprint}: choose another --base-dir, or other metadata "
            "addresses"
        )
    return cluster


async def _check_name_is_free(plan: StartPlan, known: NodeMeta, is_running: IsRunning) -> None:
    """Raises ``MembershipRefused`` if the node that owns this name is still running."""
    if await is_running(plan.node, known):
        raise MembershipRefused(
            f"node {plan.node} is already running as {known.name!r} at {known.addresses.fabric}: "
            "choose another --node-name"
        )


def _marker(cluster: ClusterMeta, plan: StartPlan) -> Marker:
    return Marker(
        format=DIRECTORY_FORMAT_VERSION,
        cluster=cluster.name,
        fingerprint=cluster.fingerprint,
        node_id=plan.node,
        node=plan.value.name,
        storage_uuid=plan.value.storage_uuid,
        generation=plan.value.generation,
    )


async def _publish(
    store: Registers, plan: StartPlan, seen: NodeMeta | None, registers: dict[str, Versioned]
) -> NodeMeta | None:
    """Writes ``plan.value`` to the node's register if the current value is still ``seen``.

    Returns the new value, or None if another process changed the register first.
    """
    edited = await edit_register(
        store,
        node_key(plan.node),
        NodeMeta,
        lambda known: plan.value if known == seen else None,
        registers.get(node_key(plan.node)),
    )
    if edited is None or edited.value.writer(plan.node) != plan.value.writer(plan.node):
        return None
    return edited.value


def _log_joined(plan: StartPlan) -> None:
    if plan.decision is StartDecision.DATA_LOSS:
        log.error(
            "membership.storage.lost",
            node=plan.node,
            node_name=plan.value.name,
            generation=plan.value.generation,
            lost=list(plan.value.lost_uuids),
        )
    else:
        log.info(
            "membership.joined",
            node=plan.node,
            name=plan.value.name,
            generation=plan.value.generation,
            storage=plan.value.storage.value,
        )


def decode_nodes(registers: dict[str, Versioned]) -> dict[NodeId, NodeMeta]:
    """Decodes ``nodes/`` registers into a map from node ID to ``NodeMeta``."""
    return {
        NodeId(int(key.removeprefix(NODES_PREFIX))): msgspec.msgpack.decode(
            value.value, type=NodeMeta
        )
        for key, value in sorted(registers.items())
    }


class Membership(RegisterCache):
    """This node's cached copy of the metadata about the cluster, its nodes and its partitions.

    Edits are written to the metadata store, and then to the cache.
    """

    def __init__(self, store: Registers, me: Peer, entropy: Entropy) -> None:
        super().__init__(store, (CLUSTER_KEY, NODES_PREFIX, PARTITIONS_PREFIX), entropy)
        self.me = me
        self.cluster: ClusterMeta | None = None
        self.nodes: dict[NodeId, NodeMeta] = {}
        self.partitions: dict[int, PartitionMeta] = {}
        self._on_nodes: list[Callable[[], None]] = []
        self._on_partition: list[Callable[[int, PartitionMeta], None]] = []

    def on_nodes(self, callback: Callable[[], None]) -> None:
        """Adds a callback that runs whenever any node's register changes."""
        self._on_nodes.append(callback)

    def on_partition(self, callback: Callable[[int, PartitionMeta], None]) -> None:
        """Adds a callback that runs whenever any partition's register changes."""
        self._on_partition.append(callback)

    def members(self) -> list[NodeId]:
        """Returns the sorted IDs of all nodes that haven't been removed."""
        return [node for node, value in sorted(self.nodes.items()) if not value.is_removed]

    def is_host_leaving(self) -> bool:
        """Returns whether every node on this host is being removed."""
        own = self.nodes[self.me.node]
        return own.is_leaving and host_edits.is_leaving(self.nodes, own.host_name)

    def directory(self, leaving: Container[NodeId] = ()) -> Directory:
        """Returns the transport's address book, with each node's address, identity and zone.

        Removed nodes are omitted unless they are listed in ``leaving``.
        """
        return {
            node: PeerAddress(
                address=value.addresses.fabric, identity=value.peer(node), zone=value.zone
            )
            for node, value in self.nodes.items()
            if (not value.is_removed or node in leaving) and value.addresses.fabric
        }

    def notify_nodes_changed(self) -> None:
        """Schedules a reread of all node registers, and a check for a newly joined node."""
        self.notify_changed(node_key(membership.next_id(self.nodes)))
        for node in self.nodes:
            self.notify_changed(node_key(node))

    def notify_partition_changed(self, partition: int) -> None:
        """Schedules a read of the partition's register, which may have changed."""
        self.notify_changed(f"{PARTITIONS_PREFIX}{partition}")

    def record_partition(self, partition: int, register: Versioned) -> None:
        """Caches a partition register that this process has just read or written."""
        self.record(f"{PARTITIONS_PREFIX}{partition}", register)

    def partition_register(self, partition: int) -> Versioned | None:
        """Returns the last known value of the partition's register. It may be outdated."""
        return self.get(f"{PARTITIONS_PREFIX}{partition}")

    def partition_version(self, partition: int) -> int:
        """Returns the last known version of the partition's register, or 0 if there is none."""
        register = self.partition_register(partition)
        return register.version if register is not None else 0

    async def edit_cluster(self, change: Callable[[ClusterMeta], ClusterMeta]) -> ClusterMeta:
        """Applies ``change`` to the cluster's register, and returns the new value.

        Raises:
            MembershipRefused: The edit is not allowed.
            MetadataConflict, MetadataUnavailable: See ``edit_register``.
        """

        def edit(known: ClusterMeta | None) -> ClusterMeta | None:
            assert known is not None
            changed = change(known)
            return changed if changed != known else None

        edited = await edit_register(self.store, CLUSTER_KEY, ClusterMeta, edit)
        assert edited is not None
        self.record(CLUSTER_KEY, edited.register)
        if edited.is_changed:
            log.info(
                "membership.cluster.changed",
                zone_quorum=edited.value.zone_quorum.value,
                replication=edited.value.replication,
                required_release=edited.value.required_release,
            )
        return edited.value

    async def edit_node(
        self, node: NodeId, change: Callable[[NodeMeta], NodeMeta | None]
    ) -> NodeMeta:
        """Applies ``change`` to a node's register, and returns the new value.

        Raises:
            MembershipRefused: The edit is not allowed, or there is no such node.
            MetadataConflict, MetadataUnavailable: See ``edit_register``.
        """
        edited = await edit_register(
            self.store,
            node_key(node),
            NodeMeta,
            lambda known: change(known) if known is not None else None,
        )
        if edited is None:
            raise MembershipRefused(
                f"there is no node {node}: `perdure cluster status` lists the nodes"
            )
        self.record(node_key(node), edited.register)
        return edited.value

    async def edit_partition(
        self, partition: int, change: Callable[[PartitionMeta | None], PartitionMeta | None]
    ) -> PartitionMeta | None:
        """Applies ``change`` to a partition's register, and returns the new value.

        Returns None if the register doesn't exist and ``change`` doesn't create it.

        Raises:
            MetadataConflict, MetadataUnavailable: See ``edit_register``.
        """
        key = f"{PARTITIONS_PREFIX}{partition}"
        edited = await edit_register(self.store, key, PartitionMeta, change)
        if edited is None:
            return None
        self.record(key, edited.register)
        return edited.value

    def on_register(self, key: str, register: Versioned) -> None:
        if key == CLUSTER_KEY:
            self.cluster = msgspec.msgpack.decode(register.value, type=ClusterMeta)
        elif key.startswith(NODES_PREFIX):
            node = NodeId(int(key.removeprefix(NODES_PREFIX)))
            self.nodes[node] = msgspec.msgpack.decode(register.value, type=NodeMeta)
            for callback in self._on_nodes:
                callback()
        else:
            partition = int(key.removeprefix(PARTITIONS_PREFIX))
            meta = msgspec.msgpack.decode(register.value, type=PartitionMeta)
            self.partitions[partition] = meta
            for on_partition in self._on_partition:
                on_partition(partition, meta)
