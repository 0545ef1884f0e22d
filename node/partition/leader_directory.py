"""Finds the node that leads a partition, for requests that need another node."""

from typing import NamedTuple, Protocol

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import PartitionId


class Leaders(Protocol):
    """Source of the leader of each partition, as far as this node knows."""

    def leader_of(self, partition: PartitionId) -> NodeId | None:
        """Returns the node that leads the partition, or None if no leader is known."""
        ...

    def present_nodes(self) -> list[NodeId]:
        """Returns the nodes of the cluster that aren't dead."""
        ...

    def older_nodes(self, version: int) -> list[str]:
        """Returns the names of the nodes that aren't known to have this apply version."""
        ...


class LeaderDirectory(NamedTuple):
    """The other leaders of a cluster, with the transport to reach them."""

    me: NodeId
    leaders: Leaders
    transport: Transport

    def leader_of(self, partition: int) -> NodeId:
        """Returns the other node that leads a partition.

        Raises:
            PartitionUnavailable: no other node is known to lead it.
        """
        node = self.leaders.leader_of(PartitionId(partition))
        if node is None or node == self.me:
            raise PartitionUnavailable(
                f"partition {partition} has no leader now, so its rows can't be read: retry "
                "shortly, or exclude it (by id, key or partition_key)"
            )
        return node
