"""Leader lookup, for requests that must be forwarded to another node."""

from typing import NamedTuple, Protocol

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import PartitionId


class Leaders(Protocol):
    """This node's view of the cluster's nodes and partition leaders."""

    def leader_of(self, partition: PartitionId) -> NodeId | None:
        """Returns the node that leads the partition, or None if no leader is known."""
        ...

    def present_nodes(self) -> list[NodeId]:
        """Returns the nodes that haven't been declared dead."""
        ...

    def older_nodes(self, version: int) -> list[str]:
        """Returns the names of the nodes that aren't known to support this apply version."""
        ...


class LeaderDirectory(NamedTuple):
    """The cluster's partition leaders, and the transport for reaching them."""

    me: NodeId
    leaders: Leaders
    transport: Transport

    def leader_of(self, partition: int) -> NodeId:
        """Returns the remote node that leads a partition.

        Raises:
            PartitionUnavailable: No other node is known to lead the partition.
        """
        node = self.leaders.leader_of(PartitionId(partition))
        if node is None or node == self.me:
            raise PartitionUnavailable(
                f"partition {partition} has no leader, so its rows can't be read: retry "
                "shortly, or exclude it (by id, key or partition_key)"
            )
        return node
